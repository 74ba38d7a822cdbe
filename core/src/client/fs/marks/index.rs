//! The index of marked files, by which the orphan scan finds the doubts that a crash has left.
//!
//! Its locks come from the leader, and an overwrite must not depend on that. So an entry is only a
//! hint. Without it, a doubt is found by a write, a mismatch or a scrub.
//!
//! # Invariants
//!
//! * An entry changes only under the write lock of its file.
//! * No write and no revoke waits for an entry.

use crate::client::fs::locking::{Wanted, want};
use crate::client::fs::task::Purpose;
use crate::client::fs::{Fs, OpAttempt, Stop, Task};
use crate::format::Ino;
use crate::format::key::{IndexKind, Key};
use crate::lock::{LockName, Mode};

/// The lock of a file's entry.
pub(super) fn lock_of_entry(ino: Ino) -> LockName {
    LockName::index(IndexKind::Marked, ino.0)
}

impl Fs<'_> {
    /// A background task that adds an entry for which a write would have had to wait, or looks at
    /// one that the scan has found.
    pub(in crate::client) fn poll_index_task(&mut self) -> Option<Task> {
        let unindexed = self.marks.take_unindexed().map(Purpose::IndexMark);
        unindexed.or_else(|| self.marks.scanned.pop_front().map(Purpose::FindDoubts)).map(Task::new)
    }

    /// Handles an entry that the scan has found. Returns whether to ask if another client has the
    /// file open, and so may still write under its mark.
    pub(in crate::client) fn on_mark_scanned(&mut self, ino: Ino) -> bool {
        let is_own = self.marks.get(ino).is_some();
        if !is_own && self.uses(ino) {
            // Without room, the next scan finds it again.
            let _ = self.marks.scanned.push_back(ino);
        }
        !is_own && !self.uses(ino)
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Gets the lock of a file's entry.
    fn lock_entry(&mut self, ino: Ino) -> Result<(), Stop> {
        let mut wanted = Wanted::new();
        want(&mut wanted, lock_of_entry(ino), Mode::WriteOnly);
        self.lock(wanted)
    }

    /// Adds the entry of a file, if this mount's mark is still on it.
    pub(in crate::client::fs) fn index_mark(&mut self, ino: Ino) -> Result<(), Stop> {
        if self.fs.marks.get(ino).is_none() {
            return Ok(());
        }
        self.lock_inodes(&[(ino, Mode::Write)])?;
        self.add_to_index(ino)
    }

    /// Has the doubts of a file settled that this mount has open. A live writer clears its mark for
    /// this task's lock.
    pub(in crate::client::fs) fn find_doubts(&mut self, ino: Ino) -> Result<(), Stop> {
        self.lock_inodes(&[(ino, Mode::Read)])?;
        if self.doubts(ino)?.is_some() {
            self.fs.fill_in_soon(ino);
        }
        Ok(())
    }

    /// Adds the entry of a file whose write lock the task has.
    pub(super) fn add_to_index(&mut self, ino: Ino) -> Result<(), Stop> {
        self.edit_index(ino, true)
    }

    /// Has the doubts of a scanned file settled, or removes an entry that has outlived its mark.
    pub(in crate::client::fs) fn review_entry(&mut self, ino: Ino) -> Result<(), Stop> {
        if !self.cx.has_marks {
            return Ok(());
        }
        match self.find_mark(ino)? {
            None => self.edit_index(ino, false)?,
            Some(mark) if !mark.doubted.is_empty() => self.fs.fill_in_soon(ino),
            Some(_) => {}
        }
        Ok(())
    }

    fn edit_index(&mut self, ino: Ino, exists: bool) -> Result<(), Stop> {
        self.lock_entry(ino)?;

        self.fs.changes.clear();
        match exists {
            true => self.fs.changes.create_blind(Key::marked(ino)),
            false => self.fs.changes.delete_blind(Key::marked(ino)),
        }
        self.apply_bookkeeping()?;

        // The next holder of the file's lock may change the entry again.
        self.cx.locks.keep_until_durable(&self.cx.locks.lock_of(ino), self.cx.seq);
        self.release_indices();
        Ok(())
    }
}
