//! Retained files: those that evicted clients have declared, and may still write.
//!
//! The leader sends the set before it grants a lock that such a client has held.
//!
//! # Invariants
//!
//! * No block of a retained file is written or freed. A write, a truncation or a fallocate waits
//!   before it has changed anything, and holds no lock and no claim meanwhile. A deletion or a trim
//!   is put off. Names, attributes and reads are not affected.
//! * No page of a retained file becomes dirty: a page read that a store may follow waits too. So
//!   write-back, which a revoke waits for, never waits for a fence.
//! * A file in the set is not retained while its lock has been held since a time at which no
//!   evicted client could write it: before it entered the set, or when it had no blocks. So a stale
//!   or widened declaration stops neither what this host was writing, nor its new files.
//! * When files leave the set, cached copies of their blocks are dropped: a late write may have
//!   changed them.

use super::{OpAttempt, Stop, Wait};
use crate::format::Ino;
use crate::format::file_set::FileSet;
use crate::format::handover::{ImportError, Sink, Tag, file_range, known};
use crate::format::key::FileBlock;
use crate::lock::client::LockClient;
use crate::lock::client::epochs::Epoch;
use crate::mutant::{Mutant, is_active};
use heapless::Deque;

/// Consecutive files of one lock that had no blocks, the first of them in `epoch`.
#[derive(Debug, Clone, Copy)]
struct Empty {
    first: Ino,
    last: Ino,
    epoch: Epoch,
}

/// The retained files. See the module.
#[derive(Debug)]
pub(in crate::client) struct Retained {
    files: FileSet,
    /// The epoch in which `files` last gained some.
    since: Epoch,
    /// The set before that, and an epoch before any of its files entered.
    older: FileSet,
    older_since: Epoch,
    /// The newest last.
    empty: Deque<Empty, 64>,
    /// The kernel has been given pages of a retained file.
    has_pages: bool,
    /// Such pages must be dropped.
    has_stale_pages: bool,
}

impl Retained {
    pub(super) const NONE: Retained = Retained {
        files: FileSet::EMPTY,
        since: Epoch(0),
        older: FileSet::EMPTY,
        older_since: Epoch(0),
        empty: Deque::new(),
        has_pages: false,
        has_stale_pages: false,
    };

    /// Replaces the set. Returns whether files have left it.
    pub(in crate::client) fn replace(
        &mut self,
        files: &FileSet,
        locks: &mut LockClient<'_>,
    ) -> bool {
        let has_shrunk = !files.covers(&self.files);
        if files.is_empty() {
            self.older = FileSet::EMPTY;
            self.empty.clear();
        } else if !self.files.covers(files) {
            if self.older.is_empty() {
                self.older_since = self.since;
            }
            (self.older, self.since) = (self.files, locks.epoch());
        }
        self.files = *files;
        if has_shrunk && !is_active(Mutant::RetainedCopiesKept) {
            locks.invalidate_copies();
            self.has_stale_pages |= self.has_pages;
            self.has_pages &= !files.is_empty();
        }
        has_shrunk
    }

    /// Whether the kernel's clean pages must be dropped. Clears the flag.
    pub(in crate::client) fn poll_stale_pages(&mut self) -> bool {
        core::mem::take(&mut self.has_stale_pages)
    }

    /// Exports the set and its exemptions.
    pub(in crate::client) fn export(&self, sink: &mut Sink<'_>) {
        sink(Tag::Retention, &[self.since.0, self.older_since.0, self.has_pages.into()]);
        for (is_older, files) in (0..).zip([&self.files, &self.older]) {
            for range in files.ranges().records() {
                sink(Tag::Retained, &[range.first.get(), range.last.get(), is_older]);
            }
        }
        for empty in &self.empty {
            sink(Tag::RetainedEmpty, &[empty.first.0, empty.last.0, empty.epoch.0]);
        }
    }

    /// Imports one of those records.
    pub(in crate::client) fn import(
        &mut self,
        tag: Tag,
        fields: &[u64],
    ) -> Result<(), ImportError> {
        let [first, second, third] = known(fields)?;
        match tag {
            Tag::Retention => {
                (self.since, self.older_since) = (Epoch(first), Epoch(second));
                self.has_pages = third != 0;
            }
            Tag::Retained if third == 0 => self.files.add(file_range([first, second])?),
            Tag::Retained => self.older.add(file_range([first, second])?),
            Tag::RetainedEmpty => {
                let empty = Empty { first: Ino(first), last: Ino(second), epoch: Epoch(third) };
                self.empty.push_back(empty).map_err(|_| ImportError::Full)?;
            }
            _ => return Err(ImportError::Unknown),
        }
        Ok(())
    }

    /// Records that the kernel is given pages of this file.
    pub(super) fn note_pages(&mut self, ino: Ino) {
        self.has_pages |= self.files.contains(ino);
    }

    /// Whether the lock of a file in the set shows that no evicted client can write the file.
    fn is_exempt(&self, ino: Ino, locks: &LockClient<'_>) -> bool {
        let is_held_since = |epoch| locks.is_held_since(&locks.lock_of(ino), epoch);
        let mut empty = self.empty.iter().filter(|at| (at.first..=at.last).contains(&ino));
        is_held_since(if self.older.contains(ino) { self.older_since } else { self.since })
            || empty.any(|at| is_held_since(at.epoch))
    }

    /// Records that a file has no blocks. If the list is full, its oldest entry is forgotten.
    fn note_empty(&mut self, ino: Ino, locks: &LockClient<'_>) {
        let name = locks.lock_of(ino);
        let precedes = |at: &&mut Empty| {
            at.last.0.checked_add(1) == Some(ino.0)
                && locks.lock_of(at.last) == name
                && locks.is_held_since(&name, at.epoch)
        };
        if let Some(before) = self.empty.iter_mut().find(precedes) {
            before.last = ino;
            return;
        }
        if self.empty.is_full() {
            self.empty.pop_front();
        }
        let added = self.empty.push_back(Empty { first: ino, last: ino, epoch: locks.epoch() });
        added.expect("a full queue was popped");
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Whether an evicted client may still write blocks of this file, whose lock the task holds.
    /// Once that is false, it stays so while the task has the lock.
    pub(super) fn is_retained(&mut self, ino: Ino) -> Result<bool, Stop> {
        let (retained, locks) = (&self.fs.retained, &*self.cx.locks);
        let is_clear = |(file, epoch): (Ino, Epoch)| {
            file == ino && locks.is_held_since(&locks.lock_of(ino), epoch)
        };
        if retained.files.contains(ino)
            && !self.task.not_retained.is_some_and(is_clear)
            && !retained.is_exempt(ino, locks)
        {
            if self.extent(ino, FileBlock(0))?.is_some() {
                return Ok(true);
            }
            self.fs.retained.note_empty(ino, self.cx.locks);
        }
        self.task.not_retained = Some((ino, self.cx.locks.epoch()));
        Ok(false)
    }

    /// Waits, without locks, while the file is [retained](Self::is_retained).
    pub(super) fn await_fence(&mut self, ino: Ino) -> Result<(), Stop> {
        if self.is_retained(ino)? && !is_active(Mutant::RetainedFileWritten) {
            if !is_active(Mutant::FenceAwaitedUnderLock) {
                self.fs.release_locks(self.cx, self.task);
            }
            return Err(Wait::Fence.into());
        }
        Ok(())
    }
}
