//! The [list of bad data](crate::format::bad_data), whose blocks no doubt excuses.
//!
//! The mount that has left a doubt may have found corruption in it before. Only the list remembers
//! that. The platform reads it when a task meets a mismatch in a doubt, which is rare.
//!
//! An entry outlasts the write that heals it. So overwrites of listed data take
//! [other steps](crate::client::fs::checksums). For those, a mount that has marks also reads the
//! list once in each period. Overwrites wait only for the first such reading after a time of rest.
//!
//! # Invariants
//!
//! * An excuse rests only on a reading that has begun after its task first asked for one, and after
//!   the leader has taken this mount's last report.
//! * A relocation rests on a reading that has begun after the last eviction, and after that report.
//!   It needs one of its own only to excuse a mismatch.
//! * If the list cannot be read, the task fails. It neither excuses nor reports the mismatch.
//! * The mount forgets an entry only through a reading that has all of its reports.

use crate::client::fs::data::BLOCK;
use crate::client::fs::{OpAttempt, Stop, Wait};
use crate::client::op::OpError;
use crate::format::bad_data::{BadRange, BadRanges, Fault};
use crate::format::extent::Extent;
use crate::format::item::Inode;
use crate::format::key::FileBlock;
use crate::format::snapshots::Era;
use crate::format::{BlockNo, Ino};
use crate::mutant;
use core::ops::Range;

/// The last reading of the list. Readings are numbered from 1.
#[derive(Debug, Clone, Default)]
pub(in crate::client) struct KnownBadData {
    /// Those of the last good one, and the mount's later reports.
    entries: BadRanges,
    has_failed: bool,
    begun: u64,
    ended: u64,
    /// A task waits for a reading that has not begun.
    is_wanted: bool,
    /// The first reading that has all of this mount's reports.
    first_complete: u64,
    /// The first reading that is recent enough for an overwrite.
    first_recent: u64,
    /// The newest eviction that a relocation has met.
    eviction: Era,
    /// The first reading after it.
    first_after_eviction: u64,
}

impl KnownBadData {
    /// The number of a reading that the platform should begin.
    pub(in crate::client) fn poll_reading(&mut self) -> Option<u64> {
        core::mem::take(&mut self.is_wanted).then(|| {
            self.begun += 1;
            self.begun
        })
    }

    pub(in crate::client) fn on_read(&mut self, number: u64, entries: Option<&BadRanges>) {
        if number <= self.ended {
            return;
        }
        self.ended = number;
        self.has_failed = entries.is_none();
        mutant!(FailedReadingForgetsList => self.entries = BadRanges::default());
        if let Some(entries) = entries.filter(|_| number >= self.first_complete) {
            self.entries.clone_from(entries);
        }
    }

    /// Records that the leader has taken a report.
    pub(in crate::client) fn on_reported(&mut self, range: BadRange) {
        if range.fault == Fault::Corrupt {
            self.entries.insert(range);
        }
        self.first_complete = self.begun + 1;
        self.refresh();
    }

    /// Asks for a reading, and has overwrites in place wait for it.
    pub(in crate::client) fn expire(&mut self) {
        self.refresh();
        mutant!(OverwriteBeforeListIsRead => return);
        self.first_recent = self.begun + 1;
    }

    /// Asks for a reading that no task waits for.
    pub(in crate::client) fn refresh(&mut self) {
        self.is_wanted = true;
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Whether any of these bytes of a file are known to be bad, or may be among its unlisted
    /// ranges.
    pub(super) fn is_listed_as_bad(&mut self, ino: Ino, bytes: &Range<u64>) -> Result<bool, Stop> {
        self.await_bad_data_list()?;
        self.is_among_known_bad_ranges(ino, bytes)
    }

    /// Whether that was so at the last reading, for any unit with some of these bytes.
    pub(in crate::client::fs) fn was_listed_as_bad(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
    ) -> Result<bool, Stop> {
        let Some(unit) = inode.checksums.active_unit() else { return Ok(false) };
        if self.fs.known_bad_data.ended < self.fs.known_bad_data.first_recent {
            return Err(Wait::BadData.into());
        }
        self.is_among_known_bad_ranges(ino, &unit.span(unit.touched(bytes)))
    }

    fn is_among_known_bad_ranges(&mut self, ino: Ino, bytes: &Range<u64>) -> Result<bool, Stop> {
        let blocks = bytes.start / BLOCK..bytes.end.div_ceil(BLOCK);
        let mut index = 0;
        while let Some(entry) = self.known_bad_range(index) {
            let is_bad = match entry.fault {
                Fault::More => self.is_entry_of(&entry, ino),
                Fault::Unreadable => Ok(false),
                // A clone has the blocks at the same place.
                Fault::Corrupt | Fault::Doubtful => self.has_blocks_of(&entry, ino, &blocks),
            };
            match is_bad {
                // A read cannot wait for the leader. The entry is of a snapshot, so this file is
                // live, and has overwritten no block that it shares with that.
                Ok(false) | Err(Stop::Wait(Wait::Snapshots)) => {}
                result => return result,
            }
            index += 1;
        }
        Ok(false)
    }

    /// Whether a file has more bad data than the list has room for. The task has read the list.
    pub(in crate::client::fs) fn has_unlisted_bad_data(&self, ino: Ino) -> bool {
        self.known_bad_ranges().any(|entry| entry.fault == Fault::More && entry.ino == ino)
    }

    /// Lists the corrupt ones among relocated blocks at their new place. They begin at this block
    /// of a file, and were at `from`.
    pub(in crate::client::fs) fn relist_bad_data(
        &mut self,
        (ino, first): (Ino, FileBlock),
        from: BlockNo,
        to: Extent,
    ) {
        mutant!(RelocationUnlistsBadData => return);
        let is_moved = |entry: &BadRange| {
            entry.fault == Fault::Corrupt && entry.is_mapped_by(first, from, to.len())
        };
        let mut moved: BadRanges = BadRanges::default();
        for entry in self.known_bad_ranges().filter(is_moved) {
            let start = entry.first.max(first);
            let blocks = (entry.end().min(first.0 + to.len()) - start.0) as u32;
            let blkno = to.start().plus(start.0 - first.0);
            moved.insert(BadRange { ino, first: start, blkno, blocks, ..entry });
        }
        moved.all().iter().for_each(|entry| self.fs.bad_data.insert(*entry));
    }

    /// Waits for a reading that has the entries of all blocks that are unstable now.
    pub(in crate::client::fs) fn await_list_for_relocation(&mut self) -> Result<(), Stop> {
        let era = self.fs.newest_eviction();
        let known = &mut self.fs.known_bad_data;

        // After a failure, each task tries one reading of its own.
        let is_first_call = self.task.bad_data_reading.is_none();
        let has_failed = known.has_failed && known.first_after_eviction <= known.ended;
        if known.eviction != era || has_failed && is_first_call {
            known.eviction = era;
            known.first_after_eviction = known.begun + 1;
        }
        self.task.bad_data_reading = Some(known.first_after_eviction);
        self.await_bad_data_list()?;

        // A mismatch takes a reading of its own, since the operator may have accepted entries.
        self.task.bad_data_reading = None;
        Ok(())
    }

    /// Waits for a reading of the list that is new enough for the task.
    pub(in crate::client::fs) fn await_bad_data_list(&mut self) -> Result<(), Stop> {
        let known = &mut self.fs.known_bad_data;
        let own = *self.task.bad_data_reading.get_or_insert(known.begun + 1);
        let needed = own.max(known.first_complete);

        known.is_wanted |= needed > known.begun;
        if needed > known.ended {
            return Err(Wait::BadData.into());
        }
        if known.has_failed { Err(OpError::Io.into()) } else { Ok(()) }
    }

    /// The entries of the list, and those that the leader has yet to list.
    fn known_bad_ranges(&self) -> impl Iterator<Item = BadRange> {
        let listed = self.fs.known_bad_data.entries.all().iter();
        listed.chain(self.fs.bad_data.corrupt()).copied()
    }

    fn known_bad_range(&self, index: usize) -> Option<BadRange> {
        self.known_bad_ranges().nth(index)
    }
}
