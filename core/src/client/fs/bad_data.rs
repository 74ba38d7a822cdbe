//! The bad data that operations have met, until the leader has [listed](crate::format::bad_data)
//! it.
//!
//! # Invariants
//!
//! * A corrupt range is never dropped without a trace.
//! * A failed transfer only makes its blocks suspects, which the leader reads itself. An outage
//!   makes many, so they are dropped when there is no room, and displace no corrupt range.

use super::data::BLOCK;
use super::{OpAttempt, Stop};
use crate::client::op::{IO_RANGES_MAX, OpError};
use crate::format::Ino;
use crate::format::bad_data::{BadRange, BadRanges, Fault};
use crate::format::item::Mapping;
use crate::format::key::FileBlock;
use core::ops::Range;
use heapless::Vec;

/// The ranges that wait for the leader.
#[derive(Debug, Clone, Default)]
pub(in crate::client) struct Unreported {
    corrupt: BadRanges,
    suspects: Vec<BadRange, { 2 * IO_RANGES_MAX }>,
}

impl Unreported {
    /// The next range to report.
    pub(in crate::client) fn first(&self) -> Option<BadRange> {
        self.corrupt.all().first().or(self.suspects.first()).copied()
    }

    pub(super) fn corrupt(&self) -> &[BadRange] {
        self.corrupt.all()
    }

    /// Removes a range that the leader has dealt with.
    pub(in crate::client) fn remove(&mut self, range: &BadRange) {
        self.corrupt.remove(range);
        self.suspects.retain(|it| it != range);
    }

    pub(super) fn insert(&mut self, range: BadRange) {
        if range.fault == Fault::Corrupt {
            self.corrupt.insert(range);
        } else if !self.suspects.is_full() && !self.suspects.contains(&range) {
            self.suspects.extend([range]);
        }
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Has the data blocks among these bytes reported. They are no more than a transfer has.
    pub(super) fn note_bad_data(
        &mut self,
        ino: Ino,
        bytes: Range<u64>,
        fault: Fault,
    ) -> Result<(), Stop> {
        let (mut at, end) = (bytes.start / BLOCK, bytes.end.div_ceil(BLOCK));
        while at < end {
            let (mapping, len) = self.run_at(ino, at, end - at)?;
            if let Some(Mapping::Data(data)) = mapping {
                let (first, blocks) = (FileBlock(at), len as u32);
                self.fs.bad_data.insert(BadRange { ino, first, blkno: data.at, blocks, fault });
            }
            at += len;
        }
        Ok(())
    }

    /// Called when a write of these bytes has failed. It had to read the blocks that it covers in
    /// part, and the platform does not say whether those were unreadable or corrupt.
    pub(super) fn note_failed_write(&mut self, ino: Ino, bytes: Range<u64>) -> Result<(), Stop> {
        self.fs.abandon_overwrite(self.task);
        let inode = self.file(ino)?;
        match self.verify_merged_blocks((ino, &inode), &bytes) {
            // The verification has reported it.
            Err(Stop::Fail(OpError::Io)) => return Ok(()),
            verified => verified?,
        }

        let mut edges = [bytes.start, bytes.end].into_iter().filter(|at| !at.is_multiple_of(BLOCK));
        edges.try_for_each(|at| self.note_bad_data(ino, at..at + 1, Fault::Unreadable))
    }
}
