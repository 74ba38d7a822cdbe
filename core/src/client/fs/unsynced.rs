//! Lists of the changes that a later read or write of a file's blocks must wait for.
//!
//! Some changes decide what the device may hold, so they have to be durable before the file is used
//! again. A task that made one could wait for its sync. But it may be interrupted, and other tasks
//! run meanwhile. So the change is listed, and only a task that depends on it waits.
//!
//! # Invariants
//!
//! * A list is in the order of the changes.
//! * Other clients and a reloaded mount need no list, because they begin after a commit.

use super::{Fs, OpAttempt, Stop, Wait};
use crate::format::Ino;
use core::ops::Range;
use heapless::Vec;

/// The wait that empties every list.
pub(super) const SYNC: Wait = Wait::Synced { data_only: false };
/// The blocks of a change that concerns its whole file.
pub(super) const ALL_BLOCKS: Range<u64> = 0..u64::MAX;

/// A change that may not be durable yet.
#[derive(Debug)]
pub(super) struct UnsyncedChange {
    pub(super) ino: Ino,
    pub(super) blocks: Range<u64>,
    /// The edit count that must become durable.
    pub(super) edits: u64,
}

/// Up to `N` such changes. A further one waits for their sync.
#[derive(Debug, Default)]
pub(super) struct Unsynced<const N: usize>(Vec<UnsyncedChange, N>);

impl<const N: usize> Unsynced<N> {
    /// Whether a change concerns any of these blocks of a file.
    pub(super) fn has(&self, ino: Ino, blocks: &Range<u64>) -> bool {
        let overlaps = |it: &Range<u64>| it.start < blocks.end && blocks.start < it.end;
        self.0.iter().any(|change| change.ino == ino && overlaps(&change.blocks))
    }

    /// Waits until this many more changes can be listed.
    pub(super) fn await_room(&self, changes: usize) -> Result<(), Stop> {
        if self.0.len() + changes > N { Err(SYNC.into()) } else { Ok(()) }
    }

    pub(super) fn push(&mut self, change: UnsyncedChange) {
        self.0.push(change).expect("room was reserved in this attempt");
    }

    /// Removes the newest change if it meets this condition.
    pub(super) fn pop_if(
        &mut self,
        is_wanted: impl FnOnce(&UnsyncedChange) -> bool,
    ) -> Option<UnsyncedChange> {
        self.0.last().is_some_and(is_wanted).then(|| self.0.pop())?
    }

    /// Removes the changes of a file.
    pub(super) fn forget(&mut self, ino: Ino) {
        self.0.retain(|change| change.ino != ino);
    }
}

impl<'m> OpAttempt<'_, '_, '_, 'm> {
    /// One of the mount's lists, without the changes that have become durable.
    pub(super) fn unsynced<const N: usize>(
        &mut self,
        select: impl for<'f> Fn(&'f mut Fs<'m>) -> &'f mut Unsynced<N>,
    ) -> &Unsynced<N> {
        if let Some(oldest) = select(self.fs).0.first().map(|change| change.edits)
            && let synced = self.edits_synced()
            && oldest <= synced
        {
            select(self.fs).0.retain(|change| change.edits > synced);
        }
        select(self.fs)
    }

    /// Waits until the changes that preceded the task's first call of this are durable.
    pub(super) fn await_sync(&mut self) -> Result<(), Stop> {
        let edits = *self.task.sync.get_or_insert(self.cx.items.edits());
        if self.edits_synced() < edits { Err(SYNC.into()) } else { Ok(()) }
    }

    /// The item cache's count of edits, up to which all are durable.
    pub(super) fn edits_synced(&self) -> u64 {
        match self.cx.items.usage().dirty_items {
            0 => self.cx.items.edits(),
            _ => self.cx.synced.all,
        }
    }
}
