//! The locks of the pages that the kernel caches.
//!
//! One lock covers many files, and a revoke drops the pages of those that are open. So a write to
//! any neighbour would cost an open file its pages, and would wait while they are dropped: 0.3 s
//! for each GiB. Such a file therefore takes a lock of its own.
//!
//! A closed file keeps its pages through a revoke, because no program reaches them without an open.
//! That open learns here whether they are [still valid](super::unchanged).

use super::{OpAttempt, Stop};
use crate::client::op::{FileState, OpError};
use crate::format::Ino;
use crate::format::item::Inode;
use crate::format::snapshots::InoKind;
use crate::lock::Mode;
use crate::lock::client::Class;
use crate::mutant;

/// A larger file takes a lock of its own before its first page is read.
const LARGE_FILE_BYTES: u64 = 256 << 20;
/// A smaller file never does for its pages. A new lock revokes the group on all hosts, which costs
/// more than reading such a file again.
const SMALL_FILE_BYTES: u64 = 1 << 20;

impl OpAttempt<'_, '_, '_, '_> {
    /// The state of a file that the task opens, under its lock.
    pub(super) fn state_for_open(&mut self, ino: Ino, inode: &Inode) -> FileState {
        let is_live = self.kind_of(ino) == InoKind::Live;
        let keeps_pages = is_live && self.cover_unchanged_pages(ino, inode);
        let is_as_last_read = self.fs.unchanged.is_as_last_read(ino, inode);
        FileState { keeps_pages, is_as_last_read, ..FileState::from(inode) }
    }

    /// Locks a file for the read of pages that cannot become dirty.
    pub(super) fn lock_for_clean_pages(&mut self, ino: Ino) -> Result<(), Stop> {
        self.lock_pages_or_group(ino)?;
        if !self.task.has_begun_read
            && self.cx.locks.may_separate_pages(ino)
            && self.needs_own_lock(ino)?
        {
            self.cx.locks.separate_pages(ino);
            self.fs.release_locks(self.cx, self.task);
            self.lock_pages_or_group(ino)?;
        }
        Ok(())
    }

    /// Falls back to the group if the leader has no room for another lock.
    fn lock_pages_or_group(&mut self, ino: Ino) -> Result<(), Stop> {
        match self.lock_as(Class::Pages, ino, Mode::Read) {
            Err(Stop::Fail(OpError::Again)) if self.cx.locks.keep_pages_in_group(ino) => {
                self.lock_as(Class::Pages, ino, Mode::Read)
            }
            locked => locked,
        }
    }

    /// Whether the pages of a file, which is locked with its group, need a lock of their own.
    fn needs_own_lock(&mut self, ino: Ino) -> Result<bool, Stop> {
        if self.kind_of(ino) != InoKind::Live {
            return Ok(false);
        }

        let size = self.file(ino)?.size;
        let is_large = size > LARGE_FILE_BYTES;
        mutant!(LargeFileSharesLock => let is_large = false);
        let has_lost_pages = size >= SMALL_FILE_BYTES && self.has_lost_pages_while_open(ino);
        mutant!(OpenFileSharesLock => let has_lost_pages = false);
        Ok(is_large || has_lost_pages)
    }
}
