//! Tests of the mirrors of nodes and of the mirror ring.

use super::*;
use crate::mkfs::tests::made as redundant;

fn after(change: impl FnOnce(&mut Disk)) -> (Vec<Finding>, Counts) {
    let mut disk = redundant();
    let volume = found(&disk).unwrap();
    change(&mut disk);
    check(&mut disk, &volume)
}

fn zero(disk: &mut Disk, blkno: BlockNo) {
    disk.blocks.insert(blkno.0, Block::ZERO);
}

#[test]
fn bad_copy_of_a_node_is_reported_and_the_other_is_checked() {
    let (findings, clean) = after(|_| ());
    assert_eq!(findings, []);
    assert_eq!((clean.roots, clean.nodes, clean.blocks[Holder::Nodes as usize]), (1, 3, 6));
    assert_eq!(clean.blocks.iter().sum::<u64>(), BLOCKS - 256 - 1);
    let root = *newest(&redundant()).fields();
    for first in [root.manifest, root.free_by_block].map(|tree| tree.node.blkno()) {
        for blkno in [first, first.plus(1)] {
            let (findings, counts) = after(|disk| flip(disk, blkno, 2000));
            assert_eq!(findings, [finding(Id::NodeCopy, blkno, 1, Corruption::Checksum)]);
            assert_eq!(counts, Counts { findings: 1, ..clean });
        }
        let differs = after(|disk| forge(disk, first.plus(1), Magic::Btree, |b| b.0[2000] ^= 1));
        assert_eq!(differs.0, [finding(Id::NodeCopy, first.plus(1), 1, Corruption::Mismatch)]);
        let both = after(|disk| [first, first.plus(1)].into_iter().for_each(|at| zero(disk, at)));
        assert_eq!(both.0, [finding(Id::Node, first, 1, Corruption::Checksum)]);
    }
}

#[test]
fn bad_ring_block_is_reported_if_it_may_hold_the_newest_root() {
    let disk = redundant();
    let (volume, first) = (found(&disk).unwrap(), newest(&disk).blkno());
    let copies = |blkno| [blkno, volume.other_root_copy(blkno).unwrap()];
    for blkno in copies(first) {
        let (findings, counts) = after(|disk| flip(disk, blkno, 2000));
        assert_eq!(findings, [finding(Id::RootCopy, blkno, 1, Corruption::Checksum)]);
        assert_eq!(counts.inodes, 1);
        let zeroed = after(|disk| zero(disk, blkno)).0;
        assert_eq!(zeroed, [finding(Id::RootCopy, blkno, 1, Corruption::Stale)]);
    }
    let unused = copies(first.plus(9));
    for blkno in unused {
        assert_eq!(after(|disk| flip(disk, blkno, 2000)).0, []);
    }
    let both = after(|disk| unused.into_iter().for_each(|at| flip(disk, at, 2000))).0;
    assert_eq!(both, unused.map(|blkno| finding(Id::Ring, blkno, 1, Corruption::Checksum)));
}

/// A power failure can leave an unconfirmed root in one ring only.
#[test]
fn unconfirmed_root_needs_no_copy() {
    let (findings, counts) = after(|disk| {
        let (volume, root) = (found(disk).unwrap(), newest(disk));
        let fields = RootBlock { term: Term::new(3, 1).into(), ..*root.fields() };
        let mut block = Block::ZERO;
        let at = Root::seal_mirror(&fields, &volume, root.commit().next(), &mut block).unwrap();
        disk.blocks.insert(at.0, block);
    });
    assert_eq!((findings, counts.roots), (std::vec![], 2));
}
