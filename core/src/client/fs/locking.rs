//! Lock acquisition by tasks: local inode claims, and cluster locks in rank order.

use super::unsharing::Unsharing;
use super::{HOLDS_MAX, OpAttempt, Stop, Wait};
use crate::client::op::{Op, OpError};
use crate::format::item::{FileKind, Inode};
use crate::format::key::IndexKind;
use crate::format::{Ino, Seq};
use crate::lock::client::{Acquired, Class, Refused};
use crate::lock::{LockName, Mode, Scope};
use crate::mutant;
use core::time::Duration;
use heapless::Vec;

/// The grace of a lock under a long removal. That would use all of a longer one, and the other host
/// would then wait for a large transaction too. Without any, a host that keeps asking for the lock
/// would leave the removal only one step for each handover.
const REMOVAL_GRACE: Duration = Duration::from_millis(15);

/// The locks to acquire in one call.
pub(super) type Wanted = Vec<(LockName, Mode), HOLDS_MAX>;

impl OpAttempt<'_, '_, '_, '_> {
    /// Claims an inode against other multi-step tasks of this client. A shared claim excludes only
    /// writers. Only a [move](super::moves) or a clone claims a second inode.
    pub(super) fn claim(&mut self, ino: Ino, exclusive: bool) -> Result<(), Stop> {
        self.claim_past(ino, exclusive, 0)
    }

    /// As [`claim`](Self::claim), ignoring `passed` readers that do not conflict.
    pub(super) fn claim_past(
        &mut self,
        ino: Ino,
        exclusive: bool,
        passed: u32,
    ) -> Result<(), Stop> {
        if let Some(busy) = self.task.claim {
            assert!(busy == (ino, exclusive), "a task claims one inode");
            return Ok(());
        }
        let turn = self.fs.cancel_pending_claim(self.task);
        turn.filter(|turn| *turn != ino).into_iter().for_each(|turn| self.task.note_released(turn));
        if !self.fs.table.claim(ino, exclusive, passed)? {
            self.task.pending_claim = exclusive.then_some(ino);
            // The other task may wait for a lock that is not granted again until this one releases
            // it.
            while let Some(held) = self.task.held.last().copied() {
                self.release(&held);
            }
            self.task.waits = None;
            return Err(Wait::Busy(ino).into());
        }
        self.task.claim = Some((ino, exclusive));
        Ok(())
    }

    /// Locks these inodes, each in the given mode. The locks need not cover any other inode.
    pub(super) fn lock_inodes(&mut self, inodes: &[(Ino, Mode)]) -> Result<(), Stop> {
        let wanted = self.locks_for(inodes)?;
        self.lock(wanted).inspect_err(|_| self.note_awaited(inodes))
    }

    /// Records for which of these inodes the task waits.
    fn note_awaited(&mut self, inodes: &[(Ino, Mode)]) {
        let waits = self.task.waits;
        let is_awaited =
            |ino: &Ino| [LockName::inode(*ino), LockName::single(*ino)].map(Some).contains(&waits);
        self.task.awaited_ino = inodes.iter().map(|(ino, _)| *ino).find(is_awaited);
    }

    /// The locks to acquire for these inodes.
    fn locks_for(&mut self, inodes: &[(Ino, Mode)]) -> Result<Wanted, Stop> {
        let mut wanted = Wanted::new();
        for &(ino, mode) in inodes {
            self.admit_lock(ino, mode)?;
            let may_narrow = self.task.narrows == Some(ino) && mode == Mode::Write;
            let name = self.cx.locks.lock_for(self.cx.op, (ino, mode), self.cx.class, may_narrow);
            self.task.has_awaited_group |= may_narrow && self.task.waits == Some(name.widened());
            want(&mut wanted, name, mode);
        }
        Ok(wanted)
    }

    /// Locks one inode, waiting in `class` instead of the task's own class.
    pub(super) fn lock_as(&mut self, class: Class, ino: Ino, mode: Mode) -> Result<(), Stop> {
        let usual = core::mem::replace(&mut self.cx.class, class);
        let locked = self.lock_inodes(&[(ino, mode)]);
        self.cx.class = usual;
        locked
    }

    /// Locks these inodes and releases all other inode locks: those are no longer needed, and a
    /// change may need all of `HOLDS_MAX`.
    pub(super) fn lock_only(&mut self, inodes: &[(Ino, Mode)]) -> Result<(), Stop> {
        let wanted = self.locks_for(inodes)?;
        let is_spare = |held: &LockName| {
            let is_wanted = wanted.iter().any(|(name, _)| name == held);
            matches!(held.scope(), Scope::Group(_) | Scope::Inode(_)) && !is_wanted
        };
        while let Some(spare) = self.task.held.iter().copied().find(is_spare) {
            self.release(&spare);
        }
        self.lock(wanted).inspect_err(|_| self.note_awaited(inodes))
    }

    /// Locks the old and new index regions of these inodes. `None` is a new inode; `true` means
    /// that the data index changes too.
    pub(super) fn lock_indices(&mut self, inodes: &[(Option<&Inode>, bool)]) -> Result<(), Stop> {
        self.lock(self.indices(inodes))
    }

    /// As [`lock_indices`](Self::lock_indices), plus the orphan index region of `ino`.
    pub(super) fn lock_with_orphan(
        &mut self,
        inodes: &[(Option<&Inode>, bool)],
        ino: Ino,
    ) -> Result<(), Stop> {
        let mut wanted = self.indices(inodes);
        want(&mut wanted, LockName::index(IndexKind::Orphan, ino.0), Mode::WriteOnly);
        self.lock(wanted)
    }

    pub(super) fn indices(&self, inodes: &[(Option<&Inode>, bool)]) -> Wanted {
        let seq = self.cx.feed_seq;
        let mut wanted = Wanted::new();
        let mut add = |kind, at: Seq| {
            want(&mut wanted, LockName::index(kind, at.0), Mode::WriteOnly);
        };
        for (inode, data) in inodes {
            match inode {
                None => add(IndexKind::MetaSeq, seq),
                Some(inode) if inode.meta_seq != seq => {
                    add(IndexKind::MetaSeq, inode.meta_seq);
                    add(IndexKind::MetaSeq, seq);
                }
                Some(_) => {}
            }
            match inode {
                None if *data => add(IndexKind::DataSeq, seq),
                Some(inode)
                    if *data && inode.kind == FileKind::Regular && inode.data_seq != seq =>
                {
                    add(IndexKind::DataSeq, inode.data_seq);
                    add(IndexKind::DataSeq, seq);
                }
                None | Some(_) => {}
            }
        }
        wanted
    }

    /// Acquires these locks in rank order. Other locks may stay held.
    pub(super) fn lock(&mut self, mut wanted: Wanted) -> Result<(), Stop> {
        wanted.sort_unstable_by_key(|(name, _)| name.rank());
        for (name, mode) in &wanted {
            loop {
                // First release locks of later rank, and a lock that would need an upgrade: two
                // clients that upgrade would deadlock.
                self.cancel_other_wait(name);
                self.release_from(name.rank(), *mode, name);
                if self.task.held.contains(name) || self.task.held.len() < HOLDS_MAX {
                    break;
                }
                let held = self.task.held.iter().rev().copied();
                let mut spare = held.filter(|held| wanted.iter().all(|(name, _)| name != held));
                let spare = spare.next().expect("at most HOLDS_MAX locks are wanted");
                self.release(&spare);
            }
            let (now, op, class) = (self.cx.now, self.cx.op, self.cx.class);
            match self.cx.locks.acquire(now, op, *name, *mode, class) {
                Ok(acquired) => {
                    if !self.task.held.contains(name) {
                        let held = self.task.held.push(*name);
                        assert!(held.is_ok(), "a spare lock was released");
                    }
                    match acquired {
                        Acquired::Held { refresh: _ } => self.task.waits.take_if(|at| at == name),
                        Acquired::Waiting => {
                            (self.task.waits, self.task.awaited_ino) = (Some(*name), None);
                            return Err(Wait::Lock(*name).into());
                        }
                    };
                }
                Err(Refused::Server(_)) => return Err(OpError::Again.into()),
                Err(Refused::Upgrade | Refused::Holds) => {
                    unreachable!("conflicting holds were released")
                }
            }
        }
        Ok(())
    }

    /// Releases all locks from `rank` on, unless `name` is already held in a sufficient mode.
    fn release_from(&mut self, rank: (u8, u8, u64), mode: Mode, name: &LockName) {
        let (now, op, class) = (self.cx.now, self.cx.op, self.cx.class);
        if self.task.held.contains(name) {
            match self.cx.locks.acquire(now, op, *name, mode, class) {
                Ok(_) => return,
                Err(Refused::Upgrade | Refused::Holds | Refused::Server(_)) => {}
            }
        }
        while let Some(held) = self.task.held.iter().copied().find(|held| held.rank() >= rank) {
            self.release(&held);
        }
    }

    /// Cancels the wait for another lock than `name`, or releases that lock if it was granted.
    fn cancel_other_wait(&mut self, name: &LockName) {
        if !self.task.held.contains(name)
            && let Some(waits) = self.task.waits.take()
        {
            self.release(&waits);
        }
    }

    /// Releases all locks of index regions.
    pub(super) fn release_indices(&mut self) {
        let is_index = |held: &LockName| matches!(held.scope(), Scope::Index(..));
        self.task.waits.take_if(|waits| is_index(waits));
        while let Some(held) = self.task.held.iter().copied().find(is_index) {
            self.release(&held);
        }
    }

    fn release(&mut self, name: &LockName) {
        self.cx.locks.release(self.cx.now, self.cx.op, name);
        self.task.held.retain(|held| held != name);
        if matches!(name.scope(), Scope::Group(_) | Scope::Inode(_)) {
            self.task.unsharing = Unsharing::default();
            self.fs.unchanged.on_released(self.task);
        }
    }

    /// Called between the changes that remove a file's items, of which it can have millions. A
    /// deletion or a truncation gives way to a revoke there, as it does to a freeze.
    pub(super) fn yield_removal(&mut self, ino: Ino) -> Result<(), Stop> {
        if self.task.resized && self.task.opened.is_none() {
            // If the file were deleted during a pause, Linux would truncate its successor.
            let Ok(handle) = self.fs.table.open(ino, self.caller.uid) else { return Ok(()) };
            self.task.opened = Some(handle);
        }
        self.task.note_long_removal();
        mutant!(RemovalKeepsLock => return Ok(()));
        let is_revoked = |held: &LockName| {
            matches!(held.scope(), Scope::Group(_) | Scope::Inode(_))
                && !self.cx.locks.is_settled(held)
        };
        let revoked = self.task.held.iter().copied().find(is_revoked);
        if let Some(name) = revoked.filter(|_| self.task.is_long_removal()) {
            self.cx.locks.shorten_grace(self.cx.now, &name, REMOVAL_GRACE);
            self.fs.release_locks(self.cx, self.task);
            self.claim(ino, true)?;
            self.lock_inodes(&[(ino, Mode::Write)])?;
        }
        Ok(())
    }
}

/// The file whose data an operation changes.
pub(super) fn written_file(op: &Op) -> Option<Ino> {
    match op {
        Op::Write { ino, .. } | Op::Fallocate { ino, .. } => Some(*ino),
        Op::ReadPages { ino, stores, .. } => stores.then_some(*ino),
        Op::Open { ino, how } => how.truncate.then_some(*ino),
        Op::Setattr { ino, set, .. } => set.size.map(|_| *ino),
        _ => None,
    }
}

/// Adds a lock to `wanted`. If it is already listed, keeps the stronger mode.
pub(super) fn want(wanted: &mut Wanted, name: LockName, mode: Mode) {
    match wanted.iter_mut().find(|(wanted, _)| *wanted == name) {
        Some((_, known)) if known.covers(mode) => {}
        Some((_, known)) => *known = mode,
        None => {
            let added = wanted.push((name, mode));
            assert!(added.is_ok(), "at most HOLDS_MAX locks are wanted");
        }
    }
}
