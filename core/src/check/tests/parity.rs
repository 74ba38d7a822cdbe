//! Tests of runs with a parity block.

use super::*;
use crate::format::bad_block::{BadBlock, Cause};
use crate::mkfs::tests::made as redundant;

/// Checks a new volume after a change to its run: an item, a filter and a parity block.
fn after(change: impl FnOnce(&mut Disk, [BlockNo; 3])) -> (Vec<(Id, Option<BadBlock>)>, Counts) {
    let mut disk = redundant();
    let volume = found(&disk).unwrap();
    change(&mut disk, blocks());
    let (findings, counts) = check(&mut disk, &volume);
    (findings.iter().map(|finding| (finding.id, finding.bad_block())).collect(), counts)
}

fn blocks() -> [BlockNo; 3] {
    let entry = run(&redundant()).2;
    assert_eq!((entry.index_blocks.get(), entry.parity_blocks.get(), entry.blocks()), (0, 1, 3));
    [0, 1, 2].map(|index| entry.extent().start().plus(index))
}

fn bad(index: usize, what: Corruption, is_recovered: bool) -> Option<BadBlock> {
    let kind = [Magic::RunItems, Magic::RunFilter, Magic::RunParity][index];
    Some(BadBlock {
        blkno: blocks()[index],
        kind,
        seq: 1,
        cause: Cause::Corrupt(what),
        is_recovered,
    })
}

#[test]
fn one_bad_block_of_a_run_is_reported_and_skips_no_check() {
    let (findings, clean) = after(|_, _| ());
    assert_eq!((findings.len(), clean.inodes), (0, 1));
    for (index, id) in [Id::RunRecovered, Id::RunFilter, Id::RunParity].into_iter().enumerate() {
        let (findings, counts) = after(|disk, at| flip(disk, at[index], 50));
        assert_eq!(findings, [(id, bad(index, Corruption::Checksum, true))]);
        assert_eq!(counts, Counts { findings: 1, ..clean });
    }
}

#[test]
fn bad_item_and_parity_blocks_are_a_loss() {
    let (findings, _) = after(|disk, at| [0, 2].into_iter().for_each(|n| flip(disk, at[n], 50)));
    let parity = (Id::RunParity, bad(2, Corruption::Checksum, true));
    assert_eq!(findings, [parity, (Id::RunItems, bad(0, Corruption::Checksum, false))]);
}

#[test]
fn wrong_parity_with_a_valid_checksum_is_found() {
    for byte in [36, 40, 4095] {
        let (findings, _) =
            after(|disk, at| forge(disk, at[2], Magic::RunParity, |block| block.0[byte] ^= 1));
        assert_eq!(findings, [(Id::RunParity, bad(2, Corruption::Mismatch, true))], "{byte}");
    }
}
