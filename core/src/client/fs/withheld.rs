//! The data that a mount does not return, although the device can read it.
//!
//! A replica can have blocks that are known to be bad or doubtful, but fail no checksum: they have
//! none, or stand in for blocks that the source could not read. Its promotion keeps them. Only the
//! [list of bad data](crate::format::bad_data) tells them from good ones, so the platform gives the
//! mount those entries.
//!
//! # Invariants
//!
//! * An entry applies where its file still has the entry's blocks. So it does not harm a restored
//!   file, or another file that reuses the blocks. That of a live file also covers its snapshots.
//! * A file with more ranges than are listed is withheld whole, while it has any listed one.
//! * An overwrite of withheld blocks goes to new blocks, and so ends their entry.
//! * No clone, move or redirected write passes those bytes to a place that is not listed.

use super::data::BLOCK;
use super::{OpAttempt, Stop};
use crate::client::op::OpError;
use crate::format::Ino;
use crate::format::bad_data::{BadRange, BadRanges, Fault};
use crate::format::item::Mapping;
use crate::format::key::FileBlock;
use crate::mutant;
use core::ops::Range;
use outrider_hal::Instant;

/// What is withheld of a file's range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Withholding {
    None,
    Blocks,
    File,
}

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
        match self.withholding(ino, &bytes)? {
            Withholding::None => Ok(()),
            Withholding::Blocks | Withholding::File => Err(self.refusal()),
        }
    }

    /// Whether any of these bytes of a file are withheld.
    pub(super) fn is_withheld(&mut self, ino: Ino, bytes: &Range<u64>) -> Result<bool, Stop> {
        Ok(self.withholding(ino, bytes)? != Withholding::None)
    }

    /// Whether an overwrite of these bytes replaces withheld blocks. It fails in a file that is
    /// withheld whole, whose unlisted ranges would become readable with the last listed one gone.
    pub(super) fn replaces_withheld(&mut self, ino: Ino, bytes: &Range<u64>) -> Result<bool, Stop> {
        match self.withholding(ino, bytes)? {
            Withholding::None => Ok(false),
            Withholding::Blocks => Ok(true),
            Withholding::File => Err(self.refusal()),
        }
    }

    fn refusal(&mut self) -> Stop {
        self.fs.withheld.refused_at = Some(self.cx.now);
        OpError::Io.into()
    }

    fn withholding(&mut self, ino: Ino, bytes: &Range<u64>) -> Result<Withholding, Stop> {
        let blocks = bytes.start / BLOCK..bytes.end.div_ceil(BLOCK);
        let mut found = Withholding::None;

        for index in 0..self.fs.withheld.entries.all().len() {
            let entries = self.fs.withheld.entries.all();
            let entry = entries[index];
            let has_more =
                entries.iter().any(|other| other.ino == entry.ino && other.fault == Fault::More);
            if blocks.is_empty() || !self.is_entry_of(&entry, ino)? {
                continue;
            }

            if has_more && self.has_blocks_of(&entry, ino, &(0..u64::MAX))? {
                return Ok(Withholding::File);
            }
            if self.has_blocks_of(&entry, ino, &blocks)? {
                found = Withholding::Blocks;
            }
        }
        Ok(found)
    }

    pub(super) fn is_entry_of(&self, entry: &BadRange, ino: Ino) -> Result<bool, Stop> {
        let listed_view = match self.snapshot_view(entry.ino) {
            // Its snapshot has been deleted.
            Err(Stop::Fail(OpError::Stale)) => return Ok(false),
            view => view?,
        };
        let Some(listed_view) = listed_view else { return Ok(entry.ino == self.twin(ino)?) };

        // A snapshot's file has one number in each view.
        Ok(self.snapshot_view(ino)?.is_some_and(|view| {
            view.is_of_same_snapshot(&listed_view) && view.twin(ino) == listed_view.twin(entry.ino)
        }))
    }

    /// Whether the file has any of the entry's blocks among these blocks of its own.
    pub(super) fn has_blocks_of(
        &mut self,
        entry: &BadRange,
        ino: Ino,
        blocks: &Range<u64>,
    ) -> Result<bool, Stop> {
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
