//! Tests of entry selection for replay and of invalid entries.

extern crate std;

use super::*;
use crate::format::Ino;
use crate::format::key::Key;
use crate::format::records::{ManifestEntry, Pool};
use crate::format::wire::message::PoolPart;
use crate::mutant::{Mutant, activate};
use std::vec::Vec;

const VOLUME: Volume = Volume { fsid: 7, crc_seed: 9, is_redundant: false };
const START: BlockNo = BlockNo(1000);
const AUTHOR: JournalOwner = JournalOwner { client: ClientId(3), nonce: [5; 16] };

/// Builds an entry of maximum size.
fn sealed(at: usize, (base, number): (u64, u64), author: &JournalOwner) -> Block {
    let mut run = ManifestEntry::new_zeroed();
    (run.run, run.blkno, run.items) = (1.into(), 1004.into(), 1.into());
    (run.item_blocks, run.index_blocks) = (1.into(), 1.into());
    run.zones[2].append(&Key::inode(Ino(1)).into());
    let runs = &[RunRecord::new(&run); RUNS_MAX];
    let part = PoolPartRecord::new(PoolPart::new(Pool::Data, 2000, 1));
    let parts = [part; ENTRY_EXTENTS_MAX];
    let [used, freed] = [&parts[..3], &parts[3..]].map(|parts| PoolParts::new(parts).unwrap());
    let entry = JournalEntry { number, base, since_ms: 77, runs, used, freed };
    let mut block = Block::ZERO;
    entry.seal(&mut block, &VOLUME, START.plus(at as u64), author);
    assert_eq!(JournalEntry::parse(&block.0, &author.nonce), Ok(entry));
    block
}

fn journal(author: &JournalOwner) -> [Block; 4] {
    core::array::from_fn(|at| sealed(at, [(2, 6), (2, 5), (6, 8), (6, 9)][at], author))
}

fn numbers(blocks: &[Block; 4], void: u64) -> Vec<u64> {
    let (nonce, entries_void) = (AUTHOR.nonce, void.into());
    let record = ClientRecord { nonce, entries_void, ..ClientRecord::new_zeroed() };
    let entries = unreplayed(blocks.each_ref(), &VOLUME, START, (AUTHOR.client, &record));
    entries.map(|entry| entry.number).collect()
}

#[test]
fn replay_follows_newest_entry_of_each_transaction() {
    let mut blocks = journal(&AUTHOR);
    assert_eq!(numbers(&blocks, 2), [6, 9]);
    assert_eq!(numbers(&blocks, 6), [9]);
    assert_eq!(numbers(&blocks, 9), []);
    assert_eq!(numbers(&blocks, 1), [], "the volume was rolled back to an older root");
    blocks[3].0[4000] ^= 1;
    assert_eq!(numbers(&blocks, 2), [6, 8]);
    blocks[0].0[4000] ^= 1;
    assert_eq!(numbers(&blocks, 2), [5], "an entry whose base is missing is not replayed");
}

#[test]
fn entry_with_lost_run_gives_way_to_its_predecessor() {
    let (blocks, nonce) = (journal(&AUTHOR), AUTHOR.nonce);
    let record = ClientRecord { nonce, entries_void: 2.into(), ..ClientRecord::new_zeroed() };
    // The run with this number, in the order of verification, has lost items.
    let numbers = |lost: usize| -> Vec<u64> {
        let mut runs = 0..;
        let is_intact = |_: &ManifestEntry| runs.next() != Some(lost);
        let owner = (AUTHOR.client, &record);
        let entries = replayable(blocks.each_ref(), &VOLUME, START, owner, is_intact);
        entries.iter().map(|entry| entry.number).collect()
    };
    assert_eq!(numbers(2 * RUNS_MAX), [6, 9]);
    assert_eq!(numbers(2 * RUNS_MAX - 1), [6, 8]);
    assert_eq!(numbers(0), [5], "the next transaction builds on the lost entry");
}

#[test]
fn entries_of_other_clients_are_ignored() {
    assert_eq!(numbers(&journal(&JournalOwner { client: ClientId(2), ..AUTHOR }), 2), []);
    // A volume that was rolled back to an older root reuses client IDs.
    let same_id = journal(&JournalOwner { nonce: [6; 16], ..AUTHOR });
    assert_eq!(numbers(&same_id, 2), []);
    activate(Some(Mutant::ForeignEntryTaken));
    let taken = numbers(&same_id, 2);
    activate(None);
    assert_eq!(taken, [6, 9]);
}

#[test]
fn modified_entry_is_rejected_or_within_bounds() {
    let good = sealed(0, (2, 6), &AUTHOR);
    for (at, byte) in (0..BLOCK_BYTES).flat_map(|at| [(at, 0), (at, 9), (at, 255)]) {
        let mut bytes = good.0;
        bytes[at] = byte;
        if let Ok(entry) = JournalEntry::parse(&bytes, &AUTHOR.nonce) {
            assert!(entry.base < entry.number && (1..=RUNS_MAX).contains(&entry.runs.len()));
            assert!(entry.used.iter().chain(entry.freed.iter()).count() <= ENTRY_EXTENTS_MAX);
            assert!(entry.runs.iter().all(|run| run.entry.range().is_some()));
        }
    }
}
