//! The [marks](crate::format::marks) that let a mount overwrite data in place, with its checksums.
//!
//! ```text
//!              a write, a sync           a minute without a write, a revoke, a freeze
//!   unmarked -----------------> marked ----------------------------------------------> unmarked
//!       ^                          |
//!       |                          |  a crash, a lost write, a task that ends without its sums
//!       +-------- settling ----- doubt
//! ```
//!
//! # Invariants
//!
//! * No byte below EOF is overwritten in place unless every state that a crash could leave marks
//!   it, for a range of births that includes its own.
//! * The change that ends a write sets its checksums. A write that may have changed the device, and
//!   ends without that change, leaves a doubt.
//! * A region leaves a mark only in a change that follows the end of its writes. If one of those is
//!   lost before both are durable, the mount withdraws.
//! * A mount [clears](clearing) its marks before its write lock goes, and before it is quiet. So a
//!   mark that is not in its [`table`] is a [doubt](doubts). One that is excuses nothing.

mod clearing;
mod doubts;
mod index;
mod known_bad_data;
mod passing;
mod table;

pub(in crate::client) use clearing::{Cleared, Selection};
pub(in crate::client) use known_bad_data::KnownBadData;
pub(super) use passing::PassedPiece;
pub(in crate::client) use table::Marks;

use super::pools::admission::Effect;
use super::read::value_buf;
use super::{Fs, OpAttempt, Stop, Task, Wait};
use crate::client::items::key::key_bytes;
use crate::format::Ino;
use crate::format::item::Inode;
use crate::format::key::Key;
use crate::format::marks::{Mark, SHIFT_DEFAULT};
use crate::format::snapshots::Era;
use crate::mutant;
use core::ops::Range;
use table::{Births, MarkedFile};

/// A transfer in place whose checksums have yet to be stored.
#[derive(Debug, Clone, Copy)]
pub(super) struct Overwrite {
    ino: Ino,
    /// The period of the marks in which it began.
    period: usize,
}

impl Fs<'_> {
    /// Turns a file's marks into doubts, if the task has left the device without its checksums.
    pub(super) fn abandon_overwrite(&mut self, task: &mut Task) {
        let Some(Overwrite { ino, period }) = task.overwrite.take() else { return };
        self.marks.end_writer(period);
        mutant!(UnfinishedWriteTrusted => return);
        self.abandon_marks_of(ino);
    }

    /// Ends the task's overwrite without a doubt, because it has changed nothing. A doubt would
    /// excuse the mismatch for which it was refused.
    pub(in crate::client) fn on_write_refused(&mut self, task: &mut Task) {
        task.checksums.is_refused = true;
        mutant!(RefusedMergeDoubts => return);
        if let Some(Overwrite { period, .. }) = task.overwrite.take() {
            self.marks.end_writer(period);
        }
    }

    /// Turns all marks into doubts, because any of their writes may be lost.
    pub(in crate::client) fn abandon_marks(&mut self) {
        mutant!(LostWriteUnmarked => return);
        while let Some(ino) = self.marks.last() {
            self.abandon_marks_of(ino);
        }
    }

    /// This edits no item, so it cannot fail: the stored mark is no longer the mount's own.
    fn abandon_marks_of(&mut self, ino: Ino) {
        self.marks.remove(ino);
        self.fill_in_soon(ino);
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Marks these bytes of a file, whose blocks were born up to this era. Returns whether that is
    /// durable, so that they may be overwritten in this attempt. The task has the write lock.
    pub(super) fn mark(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
        newest: Era,
    ) -> Result<bool, Stop> {
        let synced = self.edits_synced();
        let births = Births { horizon: self.cx.horizon, newest };
        if self.fs.marks.admits(ino, bytes, births, synced) {
            return Ok(true);
        }

        let known = self.fs.marks.get(ino).copied();
        let mut file = match known {
            Some(file) => file,
            // The mount clears its oldest marks meanwhile.
            None if self.fs.marks.is_full() => return Err(Wait::Durable.into()),
            None => MarkedFile::new(self.cx.locks.lock_of(ino), self.mark_or_empty(ino)?),
        };
        if known.is_none() {
            self.fs.marks.recall(ino, &mut file, self.cx.now);
        }

        // So the blocks that this mount gives the file need no further sync.
        let widened = Births { newest: newest.max(self.eras(None).birth()), ..births };
        file.add(bytes, inode.size, widened, self.cx.now);

        if known.is_none() && self.cx.locks.is_writable(&index::lock_of_entry(ino)) {
            self.add_to_index(ino)?;
            file.lacks_entry = false;
        }
        if known.is_none_or(|known| known.stored != file.stored) {
            self.store_mark(ino, &file.stored)?;
            file.on_stored(self.cx.items.edits(), self.cx.now);
        }

        // Whatever batch has the inode has the mark too.
        let is_new = !self.cx.items.is_persistent(&key_bytes(&Key::inode(ino)));
        mutant!(MarkTakenForNew => let is_new = true);
        if is_new {
            file.on_durable();
        }

        if known.is_none() {
            self.cx.locks.note_marks(&file.lock);
            self.queue_if_incomplete(ino, inode, &file.stored);
        }
        self.fs.marks.insert(ino, file);
        Ok(self.fs.marks.admits(ino, bytes, births, synced))
    }

    /// Waits until these bytes of a file are durably marked.
    pub(super) fn await_mark(
        &mut self,
        file: (Ino, &Inode),
        bytes: &Range<u64>,
        newest: Era,
    ) -> Result<(), Stop> {
        let is_durable = self.mark(file, bytes, newest)?;
        mutant!(WriteBeforeMark => let is_durable = true);
        if is_durable { Ok(()) } else { Err(Wait::Synced { data_only: false }.into()) }
    }

    /// Has the checksums of a file filled in that has doubts, or has lost some to overwrites.
    fn queue_if_incomplete(&mut self, ino: Ino, inode: &Inode, mark: &Mark) {
        let state = inode.checksums;
        let has_lost_some = state.removals > 0 || self.fs.table.has_gaps(ino);
        let has_gaps = !state.is_excluded && (!state.is_on || has_lost_some);
        if has_gaps || !mark.doubted.is_empty() {
            self.fs.fill_in_soon(ino);
        }
    }

    /// Records that the task's transfer overwrites marked bytes of this file.
    pub(super) fn begin_overwrite(&mut self, ino: Ino) {
        assert!(self.task.overwrite.is_none(), "a task has one transfer");
        self.task.overwrite = Some(Overwrite { ino, period: self.fs.marks.begin_writer() });
    }

    /// Records that the checksums of that transfer are stored, if it was one in place.
    pub(super) fn end_overwrite(&mut self) {
        let has_checksums = self.task.checksums.on_stored();
        if let Some(Overwrite { ino, period }) = self.task.overwrite.take() {
            self.fs.marks.end_writer(period);
            if has_checksums {
                self.fs.marks.note_written(ino, self.cx.items.edits());
            }
        }
    }

    /// The file's mark, in which only this mount's own regions count as written.
    fn find_mark(&mut self, ino: Ino) -> Result<Option<Mark>, Stop> {
        if let Some(own) = self.fs.marks.get(ino) {
            mutant!(OwnMarkExcuses => return Ok(Some(own.stored.abandoned())));
            return Ok(Some(own.stored));
        }
        let mut room = value_buf();
        let stored = self.get(Key::mark(ino), &mut room)?.map(Mark::parse).transpose()?;
        self.fs.marks.has_found_doubt |= stored.is_some();
        Ok(stored.map(Mark::abandoned))
    }

    fn mark_or_empty(&mut self, ino: Ino) -> Result<Mark, Stop> {
        let shift = self.cx.checksum_policy.region_shift.unwrap_or(SHIFT_DEFAULT);
        Ok(self.find_mark(ino)?.unwrap_or(Mark::new(shift, self.cx.horizon)))
    }

    /// Adds the edit that gives a file this mark.
    fn put_mark(&mut self, ino: Ino, mark: &Mark) -> Result<(), Stop> {
        let key = Key::mark(ino);
        let exists = self.get(key, &mut value_buf())?.is_some();
        match (exists, mark.is_empty()) {
            (false, true) => {}
            (true, true) => self.fs.changes.delete(key),
            (false, false) => self.fs.changes.create(key, &mark.emit()),
            (true, false) => self.fs.changes.replace(key, &mark.emit()),
        }
        Ok(())
    }

    /// Makes that edit a change of its own. An overwrite must succeed on a full volume.
    fn store_mark(&mut self, ino: Ino, mark: &Mark) -> Result<(), Stop> {
        self.fs.changes.clear();
        self.put_mark(ino, mark)?;
        self.apply_invisible(Effect::Frees)
    }

    /// Removes the mark of a file that is being deleted, and has no blocks any more.
    pub(super) fn delete_mark(&mut self, ino: Ino) -> Result<(), Stop> {
        if let Some(mark) = self.find_mark(ino)? {
            self.store_mark(ino, &Mark::new(mark.shift, mark.horizon))?;
            self.fs.marks.remove(ino);
        }
        Ok(())
    }
}
