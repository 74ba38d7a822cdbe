//! Tests of a leader with pinned older roots: no pinned block is overwritten, and no commit's
//! reserve shrinks because of a pin.

use super::*;
use crate::format::RunId;
use crate::store::deferred_frees::PinnedRange;

/// A reader of an older root.
struct Reader {
    since: CommitNo,
    chosen: Option<CommitNo>,
}

/// Statistics of a run.
#[derive(Debug, Default)]
struct Tally {
    commits: u64,
    readers: u64,
    lost: u64,
    /// The maximum number of blocks deferred at a time.
    kept: u64,
    entered: u64,
}

struct Rig {
    disk: Disk,
    rng: Rng,
    leader: Leader,
    readers: Vec<Reader>,
    /// The nodes of each root, by its commit.
    roots: BTreeMap<CommitNo, BTreeSet<u64>>,
    tally: Tally,
}

/// The blocks of a tree's nodes.
fn nodes(disk: &Disk, at: &TreeRoot, found: &mut BTreeSet<u64>) {
    if at.height == 0 {
        return;
    }
    found.insert(at.node.blkno().0);
    let node = Node::new(&disk.blocks[&at.node.blkno().0]);
    for index in (0..node.count()).filter(|_| at.height > 1) {
        let child = TreeRoot { node: node.child(index), height: at.height - 1, reserved: [0; 7] };
        nodes(disk, &child, found);
    }
}

impl Rig {
    fn new(seed: u64) -> Rig {
        let World { mut disk, mut rng, .. } = World::new(seed);
        let mut leader = loaded(1, &mut disk, &mut rng);
        leader.store.take_over(Term::new(1, 0), &FencedLeaders::all_but([])).unwrap();
        let commit = first_commit(&mut leader, &mut disk, &mut rng);
        leader.store.confirm(commit);
        let (readers, roots) = (Vec::new(), BTreeMap::new());
        Rig { disk, rng, leader, readers, roots, tally: Tally::default() }
    }

    /// Passes the pinned range to the store, and the pinned blocks to the disk.
    fn keep(&mut self) {
        let any = CommitNo(u64::MAX);
        let pinned =
            self.readers.iter().map(|reader| reader.since).min().map(|since| PinnedRange {
                since,
                upto: self.readers.iter().map(|reader| reader.chosen.unwrap_or(any)).max().unwrap(),
                runs: RunId(u64::MAX),
            });
        self.leader.store.set_pinned(pinned);
        self.note_read();
    }

    fn note_read(&mut self) {
        self.disk.read.clear();
        for reader in &self.readers {
            for (commit, nodes) in self.roots.range(reader.since..) {
                if reader.chosen.is_none_or(|chosen| chosen == *commit) {
                    self.disk.read.extend(nodes);
                }
            }
        }
    }

    fn turn(&mut self) {
        self.leader.turn(&mut self.disk, &mut self.rng);
        if self.leader.store.deferred.take_lost() {
            self.tally.lost += self.readers.len() as u64;
            self.readers.clear();
            self.keep();
        }
        match self.leader.store.poll_event() {
            Some(StoreEvent::Durable(commit)) => {
                let root = newest_root(&self.disk);
                assert_eq!(root.commit(), commit);
                check_block_owners(&self.disk, root.fields());
                let RootBlock {
                    free_by_block,
                    free_by_length,
                    loans,
                    open_seqs,
                    freed,
                    quarantine,
                    ..
                } = root.fields();
                let mut all = BTreeSet::new();
                for tree in [free_by_block, free_by_length, loans, open_seqs, freed, quarantine] {
                    nodes(&self.disk, tree, &mut all);
                }
                self.roots.insert(commit, all);
                self.note_read();
                self.leader.store.confirm(commit);
                self.tally.commits += 1;
            }
            Some(event) => panic!("{event:?} {:?}", self.leader.store),
            None => {}
        }
        self.tally.kept = self.tally.kept.max(self.leader.store.deferred.blocks());
    }

    /// Moves one extent of a list that is not deferred into the free trees.
    fn enter(&mut self) {
        let (disk, rng) = (&mut self.disk, &mut self.rng);
        let keys = self.leader.run(disk, rng, |trees, cache, pins| {
            let (mut keys, mut from) = (Vec::new(), [0; 12]);
            while let Some(item) = trees.freed.next(&from, cache, pins)? {
                let key = *FreedKey::ref_from_bytes(item.key).unwrap();
                let after = FreedKey { part: (key.part.get() + 1).into(), ..key };
                from.copy_from_slice(after.as_bytes());
                keys.push(key);
                pins.restart();
            }
            Ok(keys)
        });
        let kept = &self.leader.store.deferred;
        let Some(key) = keys.unwrap_or_default().into_iter().find(|key| !kept.is_deferred(key))
        else {
            return;
        };
        let entered = self.leader.run(disk, rng, |trees, cache, pins| {
            let value = trees.freed.lookup(key.as_bytes(), cache, pins)?.unwrap();
            let extents = list(value).unwrap().to_vec();
            let (last, rest) = extents.split_last().unwrap();
            let mut edits = Edits::default();
            edits.give(*last);
            match rest {
                [] => edits.delete(key),
                rest => edits.replace(key, rest.as_bytes()),
            }
            edits.make(trees, cache, pins)
        });
        self.tally.entered += u64::from(entered.is_ok());
    }

    /// Makes a random change.
    fn work(&mut self) {
        let (disk, rng) = (&mut self.disk, &mut self.rng);
        let number = rng.below(400) as u16;
        match rng.below(8) {
            0..=3 if self.leader.model.contains_key(&number) => {
                self.leader.reclaim(number, disk, rng);
            }
            0..=3 => {
                let blocks = 1 + rng.below(9);
                self.leader.lend(number, blocks, disk, rng);
            }
            4 | 5 => self.enter(),
            6 => self.leader.store.commit(),
            _ => {}
        }
        if self.leader.store.is_commit_wanted() {
            self.leader.store.commit();
        }
    }

    /// Randomly adds a reader, removes one, or lets one choose its root.
    fn read(&mut self) {
        match self.rng.below(300) {
            0 if self.readers.len() < 4 => {
                let since = self.leader.store.current_commit();
                self.readers.push(Reader { since, chosen: None });
                self.tally.readers += 1;
            }
            1 if !self.readers.is_empty() => {
                let at = self.rng.below(self.readers.len() as u64) as usize;
                self.readers.swap_remove(at);
            }
            2..=10 if !self.readers.is_empty() => {
                let at = self.rng.below(self.readers.len() as u64) as usize;
                let reader = &mut self.readers[at];
                let there: Vec<_> = self.roots.range(reader.since..).map(|(at, _)| *at).collect();
                if reader.chosen.is_none() && !there.is_empty() {
                    let back = self.rng.below(2.min(there.len() as u64)) as usize;
                    reader.chosen = Some(there[there.len() - 1 - back]);
                }
            }
            _ => return,
        }
        self.keep();
    }

    fn run(&mut self, steps: u32) {
        for _ in 0..steps {
            self.turn();
            self.work();
            self.read();
        }
    }
}

#[test]
fn pinned_blocks_are_not_overwritten() {
    let mut total = Tally::default();
    for seed in 0..12 {
        let mut rig = Rig::new(seed);
        rig.run(8000);
        // Without readers, all deferred blocks are released.
        rig.readers.clear();
        rig.keep();
        assert_eq!(rig.leader.store.deferred.blocks(), 0);
        let Tally { commits, readers, lost, kept, entered } = rig.tally;
        total.commits += commits;
        total.readers += readers;
        total.lost += lost;
        total.kept = total.kept.max(kept);
        total.entered += entered;
    }
    std::println!("{total:?}");
    assert!(total.commits > 1000 && total.readers > 200 && total.kept > 50, "{total:?}");
    assert!(total.lost < total.readers / 4, "{total:?}");
}

#[test]
fn reuse_of_pinned_blocks_caught() {
    for seed in 0..12 {
        let outcome = std::panic::catch_unwind(|| {
            activate(Some(Mutant::PinIgnored));
            Rig::new(seed).run(8000);
        });
        activate(None);
        if outcome.is_err() {
            std::println!("caught by seed {seed}");
            return;
        }
    }
    panic!("the mutant was not caught");
}

/// One permanent reader with a chosen root: the deferred space stops growing once its whole root is
/// freed, whatever is written afterwards.
#[test]
fn deferred_space_is_bounded_by_pinned_root() {
    let mut rig = Rig::new(40);
    rig.run(3000);
    rig.readers.clear();
    let since = rig.leader.store.current_commit();
    rig.readers.push(Reader { since, chosen: None });
    rig.keep();
    while !rig.roots.contains_key(&since) {
        rig.leader.store.commit();
        rig.turn();
    }
    rig.readers[0].chosen = Some(since);
    rig.keep();
    let nodes = rig.roots[&since].len() as u64;
    for _ in 0..20_000 {
        rig.turn();
        rig.work();
    }
    assert_eq!(rig.readers.len(), 1, "the pin was lost");
    let kept = rig.leader.store.deferred.blocks();
    assert!(kept > nodes / 2 && kept <= nodes, "{kept} of {nodes}");
    check_block_owners(&rig.disk, newest_root(&rig.disk).fields());
}

/// On a full volume, readers lose their pins and commits continue.
#[test]
fn commit_keeps_its_reserve_despite_readers() {
    let mut lost = 0;
    for seed in 50..54 {
        let mut rig = Rig::new(seed);
        let mut number = 0;
        while rig.leader.store.trees.free.free_blocks() > 0 {
            let (disk, rng) = (&mut rig.disk, &mut rig.rng);
            let taken = rig.leader.run(disk, rng, |trees, cache, pins| {
                let whole = trees.free.find(u64::MAX, cache, pins)?.ok_or(Error::NoSpace)?;
                let part = Extent::new(whole.start(), whole.len().min(70));
                let lent = [part];
                let mut edits = Edits::default();
                edits.take(whole, part);
                edits.insert(loan_key(number), lent.as_bytes());
                edits.make(trees, cache, pins)?;
                Ok(part)
            });
            if let Ok(part) = taken {
                rig.leader.model.insert(number, vec![part]);
                number += 1;
            }
            rig.turn();
        }
        for _ in 0..4000 {
            rig.turn();
            if rig.readers.is_empty() {
                let since = rig.leader.store.current_commit();
                rig.readers.push(Reader { since, chosen: None });
                rig.keep();
            }
            let back = rig.rng.below(u64::from(number)) as u16;
            if rig.leader.model.contains_key(&back) && rig.rng.one_in(20) {
                rig.leader.reclaim(back, &mut rig.disk, &mut rig.rng);
            }
            rig.leader.store.commit();
        }
        assert!(rig.tally.commits > 100, "{:?}", rig.tally);
        lost += rig.tally.lost;
    }
    assert!(lost > 0);
}
