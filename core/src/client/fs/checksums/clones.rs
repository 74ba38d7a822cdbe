//! The checksums of a [clone](crate::client::fs::clones).
//!
//! # Invariants
//!
//! * The change that maps a piece removes the checksum of each unit that it touches in the target.
//! * A later change copies a checksum if the unit has the same blocks and length in both files. So
//!   a unit of several pieces keeps its checksum too.

use super::moves::{Side, units_of};
use crate::client::fs::data::BLOCK;
use crate::client::fs::pools::admission::Effect;
use crate::client::fs::{OpAttempt, Stop};
use crate::format::Ino;
use crate::format::checksums::ITEM_UNITS;
use crate::format::item::Inode;
use crate::mutant;

/// The most items that a piece has in either file.
const PIECE_ITEMS: u64 = 16;

impl OpAttempt<'_, '_, '_, '_> {
    /// The number of these blocks whose checksums fit in one change.
    pub(in crate::client::fs) fn limit_by_checksums(
        &mut self,
        (ino, inode, first): Side<'_>,
        blocks: u64,
    ) -> Result<u64, Stop> {
        let Some(unit) = inode.checksums.active_unit() else { return Ok(blocks) };
        if blocks <= ITEM_UNITS {
            return Ok(blocks);
        }
        let found = self.next_checksums(ino, &units_of(unit, first, blocks))?;
        let end = found.map(|units| (units.start / ITEM_UNITS + PIECE_ITEMS) * ITEM_UNITS);
        Ok(end.map_or(blocks, |end| blocks.min(end * unit.blocks() - first)))
    }

    /// Adds the edits that remove the checksums of the blocks that a piece replaces.
    pub(in crate::client::fs) fn put_replaced_checksums(
        &mut self,
        (ino, inode, first): Side<'_>,
        blocks: u64,
    ) -> Result<(), Stop> {
        mutant!(CloneKeepsChecksum => return Ok(()));
        let Some(unit) = inode.checksums.active_unit() else { return Ok(()) };
        let mut units = units_of(unit, first, blocks);
        while let Some(part) = self.next_checksums(ino, &units)? {
            if self.put_checksums(ino, &part, false, |_, _| None)? {
                self.fs.changes.make_pending(ino);
            }
            units.start = part.end;
        }
        Ok(())
    }

    /// Copies the checksums of the units that end in a piece, which the target maps.
    pub(in crate::client::fs) fn copy_checksums(
        &mut self,
        (source, out, from): Side<'_>,
        (target, into, to): Side<'_>,
        blocks: u64,
    ) -> Result<(), Stop> {
        let Some(unit) = out.checksums.active_unit() else { return Ok(()) };
        let (head, left) = (from % unit.blocks(), out.size - from * BLOCK);
        if into.checksums.active_unit() != Some(unit) || to % unit.blocks() != head {
            return Ok(());
        }
        let mut units = units_of(unit, from, blocks);
        if left > blocks * BLOCK || left != into.size - to * BLOCK {
            units.end = (from + blocks) / unit.blocks();
        }
        if !units.is_empty()
            && !self.has_same_data((source, from - head), (target, to - head), head)?
        {
            units.start += 1;
        }
        self.fs.changes.clear();
        while let Some(part) = self.next_checksums(source, &units)? {
            // One item of the target at a time.
            let first = part.start - from / unit.blocks() + to / unit.blocks();
            let count = (units.end - part.start).min(ITEM_UNITS - first % ITEM_UNITS);
            let sums = self.load_checksums(source, &(part.start..part.start + count))?;
            self.put_checksums(target, &(first..first + count), true, |number, stored| {
                sums.get(number - first + part.start).or(stored)
            })?;
            units.start = part.start + count;
        }
        self.apply_checksums(Effect::Grows)
    }

    /// Has the target of a copy get the checksums that its source lacks, as written data would.
    pub(in crate::client::fs) fn fill_gaps_later(&mut self, ino: Ino, inode: &Inode) {
        if inode.checksums.is_on {
            self.fs.checksums.gaps.insert(ino, self.cx.now);
        }
    }
}
