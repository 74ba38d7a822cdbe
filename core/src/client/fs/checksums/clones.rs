//! The checksums of a [clone](crate::client::fs::clones).
//!
//! # Invariants
//!
//! * The change that maps a piece replaces the checksum of each unit that it touches in the target.
//!   So no crash separates shared data from its checksums.
//! * A unit gets the source's checksum if it then has the same blocks and length in both files, and
//!   otherwise none. So a unit of several pieces gets its checksum with the last.

use super::items::overlap;
use super::moves::{Side, units_of};
use crate::client::fs::data::BLOCK;
use crate::client::fs::{OpAttempt, Stop};
use crate::format::Ino;
use crate::format::checksums::ITEM_UNITS;
use crate::format::item::Inode;
use crate::mutant;
use core::ops::Range;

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

    /// Adds the edits for the checksums of a piece. The target has its new size. Unless the piece
    /// `replaces` its data, it keeps the checksums that the source lacks.
    pub(in crate::client::fs) fn put_cloned_checksums(
        &mut self,
        (source, out, from): Side<'_>,
        (target, into, to): Side<'_>,
        blocks: u64,
        replaces: bool,
    ) -> Result<(), Stop> {
        mutant!(CloneKeepsChecksum => let replaces = false);
        let Some(unit) = into.checksums.active_unit() else { return Ok(()) };
        let same = self.same_units((source, out, from), (target, into, to), blocks)?;
        let (out_first, into_first) = (from / unit.blocks(), to / unit.blocks());
        let in_source = |number: u64| number - into_first + out_first;
        let mut units = units_of(unit, to, blocks);
        loop {
            let rest = overlap(&same, in_source(units.start)..u64::MAX);
            let copied = self.next_checksums(source, &rest)?;
            let copied = copied.map(|part| part.start - out_first + into_first);
            let stored = self.next_checksums(target, &units)?.map(|part| part.start);
            let Some(first) = copied.into_iter().chain(stored).min() else { return Ok(()) };
            // One item of the target at a time.
            let part = first..units.end.min((first + 1).next_multiple_of(ITEM_UNITS));
            let sums = self.load_checksums(source, &(in_source(first)..in_source(part.end)))?;
            if self.put_checksums(target, &part, true, |number, stored| {
                let number = in_source(number);
                sums.get(number).filter(|_| same.contains(&number)).or(stored.filter(|_| !replaces))
            })? {
                self.fs.changes.make_pending(target);
            }
            units.start = part.end;
        }
    }

    /// The source's units that end in a piece, and that the target has whole once it maps that.
    fn same_units(
        &mut self,
        (source, out, from): Side<'_>,
        (target, into, to): Side<'_>,
        blocks: u64,
    ) -> Result<Range<u64>, Stop> {
        let Some(unit) = out.checksums.active_unit() else { return Ok(0..0) };
        let (head, left) = (from % unit.blocks(), out.size - from * BLOCK);
        if into.checksums.active_unit() != Some(unit) || to % unit.blocks() != head {
            return Ok(0..0);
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
        Ok(units)
    }

    /// Has the target of a copy get the checksums that its source lacks, as written data would.
    pub(in crate::client::fs) fn fill_gaps_later(&mut self, ino: Ino, inode: &Inode) {
        if inode.checksums.is_on {
            self.fs.checksums.gaps.insert(ino, self.cx.now);
        }
    }
}
