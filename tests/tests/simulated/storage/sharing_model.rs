//! An exhaustive search of an abstract model of shared blocks: one block, two files, two mounts.
//!
//! The model also has two snapshots of the volume, so that the counts are known to extend to them.
//! Snapshot n begins era n. It holds a block that was born before that era and died in it or
//! later. An extent is shared if it is cloned, or older than the newest snapshot that its mount
//! knows: the horizon. A drop may overtake earlier drops, and an addition may too.

use std::collections::HashSet;

/// The most entries in open transactions and in the queue together.
const PENDING_MAX: usize = 3;

/// A rule that is left out.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    None,
    SourceNotFlagged,
    SourceLockClean,
    AddPostponed,
    TwinNotFlagged,
    MoveNotFlagged,
    HorizonFallsAtClosing,
    ClosedWithoutAnswers,
    SweepBeforeAdds,
    DeathWhenQueued,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Entry {
    Add,
    /// With the era in which it was made, if a fault uses that.
    Drop(usize),
    Free,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Block {
    #[default]
    Unborn,
    Counted(usize),
    DiedIn(usize),
    Free,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
struct Mount {
    open: Vec<Entry>,
    /// For each file, whether its lock is dirty, and then whether it is a write lock.
    dirty: [Option<bool>; 2],
    horizon: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Snapshot {
    maps: [bool; 2],
    is_closing: bool,
    /// The mounts that have not confirmed its closing.
    readers: [bool; 2],
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
struct State {
    block: Block,
    birth: usize,
    /// For each file, whether it maps the block, and then whether as cloned.
    files: [Option<bool>; 2],
    mounts: [Mount; 2],
    queue: Vec<Entry>,
    /// By era, from 1. `None` once it is deleted.
    snapshots: Vec<Option<Snapshot>>,
    violation: Option<&'static str>,
}

impl State {
    fn require(&mut self, holds: bool, violation: &'static str) {
        self.violation = self.violation.or((!holds).then_some(violation));
    }

    fn is_in_snapshot(&self) -> bool {
        let mut snapshots = self.snapshots.iter().flatten();
        snapshots.any(|it| it.maps.contains(&true) && it.readers.contains(&true))
    }

    fn is_shared(&self, mount: usize, file: usize) -> Option<bool> {
        Some(self.files[file]? || self.birth < self.mounts[mount].horizon)
    }

    fn pending(&self) -> usize {
        self.queue.len() + self.mounts.iter().map(|it| it.open.len()).sum::<usize>()
    }

    /// Takes a lock and makes it dirty, unless the other mount must commit first.
    fn lock(&mut self, mount: usize, file: usize, writes: bool) -> Option<()> {
        self.mounts[mount].dirty[file] = self.mounts[mount].dirty[file].max(Some(writes));
        self.mounts[1 - mount].dirty[file].is_none_or(|other| !other && !writes).then_some(())
    }

    fn write(&mut self, mount: usize, file: usize) -> Option<()> {
        if self.block == Block::Unborn {
            (self.block, self.birth) = (Block::Counted(1), self.snapshots.len());
            self.files[file] = Some(false);
        } else if !self.is_shared(mount, file)? {
            let is_alone = self.files[1 - file].is_none() && !self.is_in_snapshot();
            self.require(is_alone, "a shared block is overwritten");
        }
        self.lock(mount, file, true)
    }

    /// A deletion, or a redirected write.
    fn unmap(&mut self, mount: usize, file: usize, fault: Fault) -> Option<()> {
        let era = if fault == Fault::DeathWhenQueued { self.snapshots.len() } else { 0 };
        let entry = if self.is_shared(mount, file)? { Entry::Drop(era) } else { Entry::Free };
        self.mounts[mount].open.push(entry);
        self.files[file] = None;
        self.lock(mount, file, true)
    }

    fn map(&mut self, mount: usize, file: usize, is_cloned: bool) -> Option<()> {
        self.files[file].replace(is_cloned).is_none().then_some(())?;
        self.lock(mount, file, true)
    }

    fn add(&mut self, mount: usize, file: usize) -> Option<()> {
        self.mounts[mount].open.push(Entry::Add);
        self.map(mount, file, true)
    }

    fn clone_file(&mut self, mount: usize, source: usize, fault: Fault) -> Option<()> {
        let (is_cloned, before) = (self.files[source]?, self.mounts[mount].dirty);
        self.lock(mount, source, !is_cloned)?;
        self.files[source] = Some(is_cloned || fault != Fault::SourceNotFlagged);
        if is_cloned && fault == Fault::SourceLockClean {
            self.mounts[mount].dirty = before;
        }
        self.add(mount, 1 - source)
    }

    fn move_block(&mut self, mount: usize, source: usize, fault: Fault) -> Option<()> {
        let is_flagged = self.is_shared(mount, source)? && fault != Fault::MoveNotFlagged;
        let is_cloned = self.files[source].take()?;
        self.lock(mount, source, true)?;
        self.map(mount, 1 - source, is_cloned || is_flagged)
    }

    /// Prepares a clone of a file in a snapshot. Its twin is the live file of the same number.
    fn flag_twin(&mut self, mount: usize, index: usize, twin: usize, fault: Fault) -> Option<()> {
        self.snapshots[index].as_ref().filter(|it| it.maps[twin] && it.readers[mount])?;
        if self.files[twin] == Some(false) && fault != Fault::TwinNotFlagged {
            self.files[twin] = Some(true);
            self.lock(mount, twin, true)?;
        }
        Some(())
    }

    fn commit(&mut self, mount: usize) -> Option<()> {
        self.queue.append(&mut self.mounts[mount].open);
        self.mounts[mount].dirty = [None; 2];
        Some(())
    }

    fn learn_horizon(&mut self, mount: usize, fault: Fault) -> Option<()> {
        let counts = |it: &Snapshot| !it.is_closing || fault != Fault::HorizonFallsAtClosing;
        let newest = self.snapshots.iter().rposition(|it| it.as_ref().is_some_and(counts));
        self.mounts[mount].horizon = newest.map_or(0, |index| index + 1);
        Some(())
    }

    fn apply(&mut self, index: usize, fault: Fault) -> Option<()> {
        (!self.queue[..index].contains(&Entry::Add) || fault == Fault::AddPostponed)
            .then_some(())?;
        match (self.queue.remove(index), self.block) {
            (Entry::Add, Block::Counted(count)) => self.block = Block::Counted(count + 1),
            (Entry::Add, Block::DiedIn(_)) => self.block = Block::Counted(1),
            (Entry::Drop(era), Block::Counted(1)) => {
                let is_early = fault == Fault::DeathWhenQueued;
                self.block = Block::DiedIn(if is_early { era } else { self.snapshots.len() });
                self.sweep();
            }
            (Entry::Drop(_), Block::Counted(count)) => self.block = Block::Counted(count - 1),
            (Entry::Free, Block::Counted(1)) => self.block = Block::Free,
            _ => self.require(false, "an entry does not fit the count"),
        }
        Some(())
    }

    fn sweep(&mut self) -> Option<()> {
        let Block::DiedIn(death) = self.block else { return None };
        let is_held = self.snapshots[self.birth..death].iter().any(Option::is_some);
        (!is_held).then(|| self.block = Block::Free)
    }

    fn create(&mut self, fault: Fault) -> Option<()> {
        let maps = self.files.map(|file| file.is_some());
        self.snapshots.push(Some(Snapshot { maps, is_closing: false, readers: [true; 2] }));
        (0..2).try_for_each(|mount| self.commit(mount).and(self.learn_horizon(mount, fault)))
    }

    fn answer(&mut self, mount: usize, index: usize) -> Option<()> {
        self.snapshots[index].as_mut().filter(|it| it.is_closing)?.readers[mount] = false;
        self.commit(mount)
    }

    fn delete(&mut self, index: usize, fault: Fault) -> Option<()> {
        let snapshot = self.snapshots[index].take().filter(|it| it.is_closing)?;
        let is_answered = snapshot.readers == [false; 2] || fault == Fault::ClosedWithoutAnswers;
        let is_applied = !self.queue.contains(&Entry::Add) || fault == Fault::SweepBeforeAdds;
        (is_answered && is_applied).then_some(())
    }

    fn check(&mut self) {
        let is_unmapped = self.files == [None; 2] && !self.is_in_snapshot();
        self.require(self.block != Block::Free || is_unmapped, "a block in use is freed");
        let count = if let Block::Counted(count) = self.block { count } else { 0 };
        let is_exact = self.pending() > 0 || count == self.files.iter().flatten().count();
        self.require(is_exact, "the count is wrong");
    }

    fn successors(&self, fault: Fault) -> Vec<State> {
        let mut all = Vec::new();
        let mut take = |action: &dyn Fn(&mut State) -> Option<()>| {
            let mut next = self.clone();
            let is_possible = action(&mut next).is_some();
            if is_possible && next.pending() <= PENDING_MAX && next.snapshots.len() <= 2 {
                next.check();
                all.push(next);
            }
        };
        take(&State::sweep);
        take(&|it| it.create(fault));
        (0..self.queue.len()).for_each(|index| take(&|it| it.apply(index, fault)));
        for index in 0..self.snapshots.len() {
            take(&|it| it.snapshots[index].as_mut().map(|it| it.is_closing = true));
            take(&|it| it.delete(index, fault));
        }
        for mount in 0..2 {
            take(&|it| it.commit(mount));
            take(&|it| it.learn_horizon(mount, fault));
            (0..self.snapshots.len()).for_each(|index| take(&|it| it.answer(mount, index)));
            for file in 0..2 {
                take(&|it| it.write(mount, file));
                take(&|it| it.unmap(mount, file, fault));
                take(&|it| it.clone_file(mount, file, fault));
                take(&|it| it.move_block(mount, file, fault));
                for (index, twin) in (0..self.snapshots.len()).flat_map(|at| [(at, 0), (at, 1)]) {
                    take(&|it| it.flag_twin(mount, index, twin, fault).and(it.add(mount, file)));
                }
            }
        }
        all
    }

    /// The same state with the mounts, or the files, exchanged.
    fn mirrored(&self, swaps_files: bool) -> State {
        let mut other = self.clone();
        if swaps_files {
            other.files.reverse();
            other.mounts.iter_mut().for_each(|it| it.dirty.reverse());
            other.snapshots.iter_mut().flatten().for_each(|it| it.maps.reverse());
        } else {
            other.mounts.reverse();
            other.snapshots.iter_mut().flatten().for_each(|it| it.readers.reverse());
        }
        other
    }
}

/// The number of reachable states, or one with a violation.
fn search(fault: Fault) -> Result<usize, Box<State>> {
    let (mut seen, mut open) = (HashSet::new(), vec![State::default()]);
    while !open.is_empty() {
        for next in std::mem::take(&mut open).iter().flat_map(|it| it.successors(fault)) {
            if next.violation.is_some() {
                return Err(Box::new(next));
            }
            if !seen.contains(&next) {
                let other = next.mirrored(true);
                seen.extend([next.clone(), next.mirrored(false), other.mirrored(false), other]);
                open.push(next);
            }
        }
    }
    Ok(seen.len())
}

#[test]
fn no_shared_block_is_overwritten_freed_or_miscounted() {
    let states = search(Fault::None).expect("the rules suffice");
    assert!(states > 100_000, "only {states} states");
    println!("{states} states");
}

#[test]
fn each_rule_is_needed() {
    for fault in [
        Fault::SourceNotFlagged,
        Fault::SourceLockClean,
        Fault::AddPostponed,
        Fault::TwinNotFlagged,
        Fault::MoveNotFlagged,
        Fault::HorizonFallsAtClosing,
        Fault::ClosedWithoutAnswers,
        Fault::SweepBeforeAdds,
        Fault::DeathWhenQueued,
    ] {
        assert!(search(fault).is_err(), "{fault:?} does no harm");
    }
}
