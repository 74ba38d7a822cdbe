//! Tests of a redundant volume with a bad block, and of a reserve of mirrored nodes.

use super::*;
use crate::format::bad_block::{BadBlock, Cause};
use crate::format::btree::BlockRef;
use crate::store::heal::{HealJob, Healing};
use core::assert_matches;

/// A way in which a block goes bad.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Harm {
    Flipped,
    Zeroed,
    Unreadable,
}

const HARMS: [Harm; 3] = [Harm::Flipped, Harm::Zeroed, Harm::Unreadable];

impl Disk {
    fn copy(&self) -> Disk {
        Disk { blocks: self.blocks.clone(), ..Disk::default() }
    }

    fn harm(&mut self, blkno: BlockNo, harm: Harm) {
        let block = self.blocks.entry(blkno.0).or_insert(Block::ZERO);
        match harm {
            Harm::Flipped => block.0[2000] ^= 1,
            Harm::Zeroed => *block = Block::ZERO,
            Harm::Unreadable => {
                *block = Block::ZERO;
                self.unreadable.insert(blkno.0);
            }
        }
    }
}

fn confirm_next(leader: &mut Leader, disk: &mut Disk, rng: &mut Rng) {
    let commit = first_commit(leader, disk, rng);
    leader.store.confirm(commit);
}

fn commit(leader: &mut Leader, disk: &mut Disk, rng: &mut Rng) {
    leader.store.commit();
    confirm_next(leader, disk, rng);
}

/// A leader of this round that has made its first commit. All earlier ones are fenced.
fn leading(round: u64, disk: &mut Disk, rng: &mut Rng) -> Leader {
    let mut leader = loaded(round, disk, rng);
    leader.store.take_over(Term::new(round, 0), &FencedLeaders::all_but([])).unwrap();
    confirm_next(&mut leader, disk, rng);
    leader
}

/// The first event of a leader's store.
fn event(leader: &mut Leader, disk: &mut Disk, rng: &mut Rng) -> StoreEvent {
    let events = std::iter::repeat_with(|| {
        leader.turn(disk, rng);
        leader.store.poll_event()
    });
    events.take(10_000).flatten().next().expect("the store makes progress")
}

/// A volume with some loans, and `records` large records in the tree of clients.
fn filled(records: u16) -> (Disk, Rng) {
    let World { mut disk, mut rng, .. } = World::on(Disk::new(true), 1);
    let mut leader = leading(1, &mut disk, &mut rng);
    for number in 0..records {
        let put = leader.run(&mut disk, &mut rng, |trees, cache, pins| {
            let (key, mut plan) = (number.to_be_bytes(), cache.plan());
            trees.clients.plan_insert(&key, 896, &mut plan, cache, pins)?;
            let mut update = cache.reserve(&plan, pins)?;
            trees.clients.put(&key, &[7; 896], &mut update, cache);
            Ok(())
        });
        put.unwrap();
        if number % 100 == 0 {
            leader.lend(number, 5, &mut disk, &mut rng);
            commit(&mut leader, &mut disk, &mut rng);
        }
    }
    commit(&mut leader, &mut disk, &mut rng);
    (disk, rng)
}

/// The references to all nodes of the newest root. Both copies of each must be valid.
fn all_nodes(disk: &Disk) -> Vec<BlockRef> {
    let root = *newest_root(disk).fields();
    check_block_owners(disk, &root);
    let trees = [root.free_by_block, root.free_by_length, root.clients, root.loans, root.freed];
    let mut found: Vec<BlockRef> =
        trees.iter().filter(|tree| tree.height > 0).map(|tree| tree.node).collect();
    let mut next = 0;
    while let Some(at) = found.get(next) {
        let node = Node::new(&disk.blocks[&at.blkno().0]);
        found.extend((0..node.count()).filter(|_| node.level() > 0).map(|slot| node.child(slot)));
        next += 1;
    }
    found
}

fn report(blkno: BlockNo, kind: Magic, seq: u64) -> BadBlock {
    BadBlock { blkno, kind, seq, cause: Cause::Unreadable, is_recovered: true }
}

fn heal(
    leader: &mut Leader,
    bad: &BadBlock,
    disk: &mut Disk,
    rng: &mut Rng,
) -> Result<Healing, Error> {
    let mut job = HealJob::new(bad);
    for _ in 0..10_000 {
        let step = match leader.store.heal(&mut job, &mut leader.pins) {
            Err(Stop::Wait(_)) => {
                leader.turn(disk, rng);
                continue;
            }
            Err(Stop::Fail(error)) => Err(error),
            Ok(healing) => Ok(healing),
        };
        leader.store.cache.release(&mut leader.pins);
        if step != Ok(Healing::Searching) {
            return step;
        }
    }
    panic!("healing makes no progress");
}

/// The number of records in the tree of clients, read through the leader's cache.
fn count_records(leader: &mut Leader, disk: &mut Disk, rng: &mut Rng) -> u16 {
    let has = |number: &u16| {
        let found = leader.run(disk, rng, |trees, cache, pins| {
            Ok(trees.clients.lookup(&number.to_be_bytes(), cache, pins)? == Some(&[7; 896]))
        });
        found.unwrap()
    };
    (0..u16::MAX).take_while(has).count() as u16
}

#[test]
fn any_bad_copy_of_a_node_is_served_and_healed() {
    let (whole, mut rng) = filled(20);
    let loans = check_block_owners(&whole, newest_root(&whole).fields());
    let (mut rewritten, mut reported, mut harms) = (0, 0, HARMS.into_iter().cycle());
    for (at, copy) in all_nodes(&whole).into_iter().flat_map(|at| [(at, 0), (at, 1)]) {
        let (disk, blkno) = (&mut whole.copy(), at.blkno().plus(copy));
        disk.harm(blkno, harms.next().unwrap());
        let mut leader = leading(2, disk, &mut rng);
        assert_eq!(count_records(&mut leader, disk, &mut rng), 20);
        if let Some(bad) = leader.store.poll_bad_block() {
            assert_eq!((bad.blkno, bad.seq, bad.is_recovered), (blkno, at.seq(), true));
            reported += 1;
        }
        // The takeover has already copied some nodes.
        let healing = heal(&mut leader, &report(blkno, Magic::Btree, at.seq()), disk, &mut rng);
        rewritten += u32::from(healing.unwrap() == Healing::Rewritten);
        commit(&mut leader, disk, &mut rng);
        assert!(!all_nodes(disk).contains(&at));
        assert_eq!(check_block_owners(disk, newest_root(disk).fields()), loans);
    }
    assert!(rewritten >= 14 && reported >= 8, "{rewritten} {reported}");
}

#[test]
fn healing_finds_every_node_of_a_tall_tree() {
    let (mut disk, mut rng) = filled(600);
    let (disk, rng) = (&mut disk, &mut rng);
    let mut leader = leading(2, disk, rng);
    assert_eq!(leader.store.trees.clients.root().height, 3);
    let before = all_nodes(disk);
    // Leaves come last. Healing one also moves its ancestors, so the last round takes those.
    for (number, at) in (0..).zip(before.iter().rev()) {
        let bad = report(at.blkno().plus(number % 2), Magic::Btree, 0);
        let is_leaf = Node::new(&disk.blocks[&at.blkno().0]).level() == 0;
        let expected = if is_leaf { Healing::Rewritten } else { Healing::Unreferenced };
        assert_eq!(heal(&mut leader, &bad, disk, rng), Ok(expected));
    }
    commit(&mut leader, disk, rng);
    let after = all_nodes(disk);
    assert!(after.iter().all(|at| !before.contains(at)));
    let inner = after.iter().filter(|at| Node::new(&disk.blocks[&at.blkno().0]).level() == 1);
    for at in inner.copied().collect::<Vec<_>>() {
        let bad = report(at.blkno(), Magic::Btree, at.seq());
        assert_eq!(heal(&mut leader, &bad, disk, rng), Ok(Healing::Rewritten));
    }
    assert_eq!(count_records(&mut leader, disk, rng), 600);
}

#[test]
fn false_reports_change_nothing_and_two_bad_copies_fail() {
    let (mut disk, mut rng) = filled(20);
    let (disk, rng) = (&mut disk, &mut rng);
    let mut leader = leading(2, disk, rng);
    let leaf = *all_nodes(disk).last().unwrap();
    for bad in [
        report(leaf.blkno(), Magic::Btree, leaf.seq() + 1),
        report(leaf.blkno(), Magic::RunItems, leaf.seq()),
        report(leaf.blkno(), Magic::Root, 0),
        report(root_blkno(Term::new(1, 0), CommitNo(2)), Magic::Root, 0),
        report(BlockNo(0), Magic::Btree, 0),
        report(BlockNo(u64::MAX), Magic::Btree, 0),
    ] {
        assert_eq!(heal(&mut leader, &bad, disk, rng), Ok(Healing::Unreferenced), "{bad:?}");
    }
    disk.harm(leaf.blkno(), Harm::Flipped);
    disk.harm(leaf.blkno().plus(1), Harm::Zeroed);
    let failed = heal(&mut leader, &report(leaf.blkno(), Magic::Btree, 0), disk, rng);
    assert_matches!(failed, Err(Error::Corrupt { blkno, .. }) if blkno == leaf.blkno());
    assert!(leader.store.cache.is_unchanged());
}

/// Both copies of the newest root, which must be valid and equal in rank.
fn root_copies(disk: &Disk) -> [BlockNo; 2] {
    let (root, volume) = (newest_root(disk), disk.volume());
    let first = root_blkno(root.term(), root.commit());
    let copies = [first, volume.other_root_copy(first).unwrap()];
    for blkno in copies {
        let copy = Root::open_copy(&disk.blocks[&blkno.0], &volume, blkno);
        assert_eq!(copy.unwrap().rank(), root.rank());
    }
    copies
}

#[test]
fn any_bad_ring_block_loses_nothing() {
    let (whole, mut rng) = filled(1);
    let (newest, copies) = (newest_root(&whole).rank(), root_copies(&whole));
    // The newest root, its predecessor and a blank block, in each ring.
    let others =
        copies.map(|at| [at, BlockNo(at.0 - newest.1.0 % 2 + (newest.1.0 + 1) % 2), at.plus(9)]);
    for (blkno, harm) in others.into_iter().flatten().flat_map(|at| HARMS.map(|harm| (at, harm))) {
        let disk = &mut whole.copy();
        disk.harm(blkno, harm);
        let mut leader = Leader::new(disk, Term::new(2, 0), None);
        leader.store.load();
        assert_eq!(event(&mut leader, disk, &mut rng), StoreEvent::Loaded);
        assert_eq!(leader.store.root().unwrap().rank(), newest, "{blkno} {harm:?}");
        // A blank copy is what a power failure leaves.
        let expected = (copies.contains(&blkno) && harm != Harm::Zeroed).then_some(blkno);
        assert_eq!(leader.store.poll_bad_block().map(|bad| bad.blkno), expected);
    }
}

#[test]
fn unreadable_root_without_a_usable_copy_fails_the_load() {
    let (whole, mut rng) = filled(1);
    let [first, mirror] = root_copies(&whole);
    let mut plain = World::on(Disk::new(false), 1).disk;
    plain.harm(first, Harm::Unreadable);
    let twice = [Harm::Flipped, Harm::Unreadable].map(|harm| {
        let mut disk = whole.copy();
        disk.harm(first, Harm::Unreadable);
        disk.harm(mirror, harm);
        disk
    });
    for mut disk in twice.into_iter().chain([plain]) {
        let mut leader = Leader::new(&disk, Term::new(2, 0), None);
        leader.store.load();
        let error = Error::Io { blkno: first, error: IoError::Device };
        assert_eq!(event(&mut leader, &mut disk, &mut rng), StoreEvent::Failed(error));
    }
}

#[test]
fn bad_copy_of_the_newest_root_is_superseded() {
    let (mut disk, mut rng) = filled(1);
    let (disk, rng) = (&mut disk, &mut rng);
    let mut leader = leading(2, disk, rng);
    for copy in [0, 1] {
        let blkno = root_copies(disk)[copy];
        disk.harm(blkno, Harm::Flipped);
        let bad = report(blkno, Magic::Root, 0);
        assert_eq!(heal(&mut leader, &bad, disk, rng), Ok(Healing::Rewritten));
        assert!(!leader.store.cache.is_unchanged());
        commit(&mut leader, disk, rng);
        assert!(!root_copies(disk).contains(&blkno));
        assert_eq!(heal(&mut leader, &bad, disk, rng), Ok(Healing::Unreferenced));
    }
}

/// No commit is durable with only one copy of a block. The next round writes to other blocks.
#[test]
fn failed_write_of_either_copy_fails_the_commit() {
    let (whole, mut rng) = filled(1);
    let (root, term) = (newest_root(&whole), Term::new(2, 0));
    let node = root.takeover(2).unwrap().start();
    let first = root_blkno(term, root.commit().next());
    for blkno in [node, node.plus(1), first, whole.volume().other_root_copy(first).unwrap()] {
        let disk = &mut whole.copy();
        disk.unwritable.insert(blkno.0);
        let mut leader = loaded(2, disk, &mut rng);
        leader.store.take_over(term, &FencedLeaders::NONE).unwrap();
        let failed = event(&mut leader, disk, &mut rng);
        assert_matches!(failed, StoreEvent::Failed(Error::Io { .. }), "{blkno}: {failed:?}");
        leading(3, disk, &mut rng);
        root_copies(disk);
        all_nodes(disk);
    }
}

#[test]
fn ignored_error_of_a_copy_is_caught() {
    crate::mutant::activate(Some(Mutant::CopyErrorIgnored));
    let result = std::panic::catch_unwind(failed_write_of_either_copy_fails_the_commit);
    crate::mutant::activate(None);
    assert!(result.is_err());
}

/// All free space is in single blocks and in extents of odd length, and so is the oldest freed
/// list. Leaders still find a reserve, and no block leaks.
#[test]
fn reserve_is_refilled_from_odd_fragments() {
    let (mut disk, mut rng) = filled(0);
    let (disk, rng) = (&mut disk, &mut rng);
    let mut leader = leading(2, disk, rng);
    (0..8).for_each(|_| leader.enter_freed(disk, rng));
    let mut number = 0;
    while leader.store.trees.free.free_blocks() > 0 {
        let part = leader.next_freed_list().into();
        let freed = FreedKey { commit: leader.store.current_commit().0.into(), part };
        let taken = leader.run(disk, rng, |trees, cache, pins| {
            let whole = trees.free.find(BLOCKS, cache, pins)?.unwrap();
            let (hole, rest) = whole.split([1, 1, 3, 301][usize::from(number % 4)]);
            let (lent, holes) = ([rest.split(1500).0], [hole]);
            let mut edits = Edits::default();
            edits.take(whole, Extent::new(whole.start(), hole.len() + lent[0].len()));
            edits.insert(freed, holes.as_bytes());
            if !rest.is_empty() {
                edits.insert(loan_key(number), lent.as_bytes());
            }
            edits.make(trees, cache, pins)
        });
        taken.unwrap();
        number += 1;
    }
    commit(&mut leader, disk, rng);
    for round in 3..9 {
        let mut leader = leading(round, disk, rng);
        for _ in 0..4 {
            commit(&mut leader, disk, rng);
            all_nodes(disk);
        }
        assert!(reserved(&leader) >= RESERVE_MIN, "round {round}: {}", reserved(&leader));
        // From here on, the fragments are in the free trees.
        (0..20).filter(|_| round > 4).for_each(|_| leader.enter_freed(disk, rng));
        commit(&mut leader, disk, rng);
    }
}

#[test]
fn redundancy_mutants_caught() {
    let tests: [(Mutant, fn()); 5] = [
        (Mutant::MirrorNotWritten, any_bad_copy_of_a_node_is_served_and_healed),
        (Mutant::MirrorNotFreed, any_bad_copy_of_a_node_is_served_and_healed),
        (Mutant::MirrorRootNotWritten, any_bad_ring_block_loses_nothing),
        (Mutant::MirrorRingNotRead, any_bad_ring_block_loses_nothing),
        (Mutant::OddReserve, reserve_is_refilled_from_odd_fragments),
    ];
    for (mutant, test) in tests {
        activate(Some(mutant));
        let outcome = std::panic::catch_unwind(test);
        activate(None);
        assert!(outcome.is_err(), "{mutant:?} was not caught");
    }
}
