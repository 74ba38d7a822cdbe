//! The data that a mount does not return, although the device can read it.
//!
//! A replica can have blocks that are known to be bad or doubtful, but fail no checksum: they have
//! none, or stand in for blocks that the source could not read. Its promotion keeps them. Only the
//! [list of bad data](crate::format::bad_data) tells them from good ones, so the platform gives the
//! mount those entries.
//!
//! # Invariants
//!
//! * An entry applies to its file, live and in each snapshot, where that still has the entry's
//!   blocks. So it does not harm a restored file, or another file that reuses the blocks.
//! * No clone, move or redirected write passes those bytes to a place that is not listed.

use super::data::BLOCK;
use super::{OpAttempt, Stop};
use crate::client::op::OpError;
use crate::format::Ino;
use crate::format::bad_data::{BadRange, BadRanges, Fault};
use crate::format::item::Mapping;
use crate::format::key::FileBlock;
use crate::format::snapshots::InoKind;
use crate::mutant;
use core::ops::Range;
use outrider_hal::Instant;

/// The state of one mount.
#[derive(Debug, Clone, Default)]
pub(in crate::client) struct Withheld {
    pub(in crate::client) entries: BadRanges,
    /// When a call has last failed for one of them.
    pub(in crate::client) refused_at: Option<Instant>,
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Fails if any of these bytes of a file are withheld.
    pub(super) fn refuse_withheld(&mut self, ino: Ino, bytes: Range<u64>) -> Result<(), Stop> {
        mutant!(WithheldDataRead => return Ok(()));
        let blocks = bytes.start / BLOCK..bytes.end.div_ceil(BLOCK);

        for index in 0..self.fs.withheld.entries.all().len() {
            let entry = self.fs.withheld.entries.all()[index];
            if self.is_entry_of(&entry, ino)? && self.has_blocks_of(&entry, ino, &blocks)? {
                self.fs.withheld.refused_at = Some(self.cx.now);
                return Err(OpError::Io.into());
            }
        }
        Ok(())
    }

    fn is_entry_of(&self, entry: &BadRange, ino: Ino) -> Result<bool, Stop> {
        // An entry for a snapshot's file stays after the live file has been restored.
        if self.kind_of(entry.ino) != InoKind::Live && self.kind_of(ino) == InoKind::Live {
            return Ok(false);
        }

        match self.twin(entry.ino) {
            // Its snapshot has been deleted.
            Err(Stop::Fail(OpError::Stale)) => Ok(false),
            listed => Ok(listed? == self.twin(ino)?),
        }
    }

    /// Whether the file has any of the entry's blocks among these blocks of its own.
    fn has_blocks_of(
        &mut self,
        entry: &BadRange,
        ino: Ino,
        blocks: &Range<u64>,
    ) -> Result<bool, Stop> {
        if entry.fault == Fault::More {
            return Ok(!blocks.is_empty());
        }

        let mut at = blocks.start.max(entry.first.0);
        let end = blocks.end.min(entry.end());
        while at < end {
            let (mapping, len) = self.run_at(ino, at, end - at)?;
            if let Some(Mapping::Data(data)) = mapping
                && entry.is_mapped_by(FileBlock(at), data.at, len)
            {
                return Ok(true);
            }
            at += len;
        }
        Ok(false)
    }
}
