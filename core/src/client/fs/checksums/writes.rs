//! The checksums of a file whose data changes.
//!
//! New data is invisible until it is written, and gets its checksums in the change that shows it.
//! [Overwritten data](super::overwrites) gets them in the change that ends the write. One checksum
//! covers a *unit* of the file. See `docs/internals/storage/checksums.md`.
//!
//! In all functions here, the task has the file's exclusive claim and its write lock.

use super::items::ALL_UNITS;
use crate::client::fs::data::BLOCK;
use crate::client::fs::map::Patch;
use crate::client::fs::{OpAttempt, Stop};
use crate::client::op::OpError;
use crate::format::Ino;
use crate::format::checksums::Unit;
use crate::format::item::{FileExtent, Inode, Mapping};
use crate::format::key::FileBlock;
use crate::mutant;
use core::ops::Range;

impl OpAttempt<'_, '_, '_, '_> {
    /// Prepares a write of these bytes on a volume without marks.
    pub(in crate::client::fs) fn prepare_checksums(
        &mut self,
        ino: Ino,
        inode: &Inode,
        bytes: Range<u64>,
    ) -> Result<(), Stop> {
        mutant!(AppendRemovesChecksum => let bytes = bytes.start - bytes.start % BLOCK..bytes.end);
        self.remove_checksums(ino, inode, bytes)?;
        mutant!(OverwriteBeforeRemoval => self.fs.pending.forget(ino));
        mutant!(RemovalAwaitedOnce => {
            let awaited = self.await_writable(ino, inode);
            self.fs.pending.forget(ino);
            return awaited;
        });
        Ok(())
    }

    /// Removes the checksums of the whole units among these bytes, which no longer have data.
    pub(in crate::client::fs) fn discard_checksums(
        &mut self,
        ino: Ino,
        inode: &Inode,
        bytes: &Range<u64>,
    ) -> Result<(), Stop> {
        let Some(unit) = inode.checksums.unit else { return Ok(()) };
        let end = if bytes.end < inode.size { bytes.end / unit.bytes() } else { ALL_UNITS.end };
        self.discard_units(ino, bytes.start.div_ceil(unit.bytes())..end)
    }

    /// Removes all checksums of a file that is being deleted, and has no blocks any more.
    pub(in crate::client::fs) fn delete_checksums(
        &mut self,
        ino: Ino,
        inode: &Inode,
    ) -> Result<(), Stop> {
        self.fs.checksums.gaps.remove(ino);
        self.delete_mark(ino)?;
        self.discard_checksums(ino, inode, &(0..u64::MAX))
    }

    /// Whether the file may have checksums of units past this size.
    pub(in crate::client::fs) fn has_checksums_past(
        &mut self,
        ino: Ino,
        inode: &Inode,
        size: u64,
    ) -> Result<bool, Stop> {
        let Some(unit) = inode.checksums.unit else { return Ok(false) };
        Ok(self.next_checksums(ino, &(size.div_ceil(unit.bytes())..ALL_UNITS.end))?.is_some())
    }

    /// Adds the edits for the bytes that a transfer has written. `old` and the extents are still
    /// those from before it.
    pub(in crate::client::fs) fn put_written_checksums(
        &mut self,
        (ino, old): (Ino, &Inode),
        bytes: &Range<u64>,
        patch: &Patch,
    ) -> Result<(), Stop> {
        let rests = self.task.checksums.rests;
        let has_sums = rests.is_some() || patch.online > 0 || bytes.end > old.size;
        let Some(unit) = old.checksums.active_unit().filter(|_| has_sums) else { return Ok(()) };

        // The platform has computed a sum for each block of the transfer.
        let first = FileBlock(bytes.start / BLOCK);
        let sums = self.task.checksums.sums.clone();
        if first.0 + sums.len() as u64 != bytes.end.div_ceil(BLOCK) {
            return Err(OpError::Io.into());
        }
        if self.task.checksums.has_marks && self.put_single_sums((ino, old), bytes, &sums) {
            return Ok(());
        }
        if let Some(rests) = rests {
            if self.put_split_sums((ino, old), bytes, rests, &sums)? {
                return Ok(());
            }
            return self.put_replaced_checksums((ino, old), bytes, rests, &sums);
        }

        // A unit that had data can only continue its checksum. That data may lie before the
        // transfer, after it, or in its own blocks.
        let units = unit.touched(bytes);
        let whole = unit.span(units.clone());
        let last = units.end - 1;
        let has_head = self.first_data(ino, whole.start..first.0 * BLOCK)?.is_some();
        let tail = bytes.end.next_multiple_of(BLOCK)..whole.end.min(old.size);
        let has_tail = self.first_data(ino, tail)?.is_some();
        let had_data = |number: u64| {
            let has_data_in_unit = |extent: &FileExtent| {
                let numbers = extent.first().0 / unit.blocks()..=extent.last.0 / unit.blocks();
                matches!(extent.mapping, Mapping::Data(_)) && numbers.contains(&number)
            };
            (number == units.start && has_head)
                || (number == last && has_tail)
                || patch.old.iter().any(has_data_in_unit)
        };

        let may_grow = self.has_room_for_checksums();
        let mut has_gap = !may_grow;
        let mut last_checksum = None;
        let needs_sync = self.put_checksums(ino, &units, may_grow, |number, stored| {
            let before = if had_data(number) { stored } else { Some(0) };
            mutant!(AppendKeepsChecksum if had_data(number) => return stored);

            has_gap |= before.is_none();
            last_checksum = before.map(|before| before ^ unit.combine(number, first, &sums));
            last_checksum
        })?;

        if let Some(checksum) = last_checksum
            && unit == Unit::Large
            && bytes.end > old.size
        {
            self.note_last_block(ino, bytes, checksum);
        }
        if needs_sync {
            self.fs.changes.make_pending(ino);
        }
        if has_gap {
            self.note_gap(ino);
        }
        Ok(())
    }
}
