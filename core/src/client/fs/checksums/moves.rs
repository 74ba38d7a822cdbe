//! The checksums of blocks that [move](crate::client::fs::moves) from one file to another.
//!
//! # Invariants
//!
//! * A checksum moves with a piece only if the piece has all bytes that count in it, in both files.
//!   Every other unit that the piece touches loses its checksum, in the same change, after it
//!   has been verified.

use super::items::Loaded;
use crate::client::fs::data::BLOCK;
use crate::client::fs::{OpAttempt, Stop};
use crate::format::Ino;
use crate::format::checksums::{ChecksumState, ITEM_UNITS, Unit};
use crate::format::item::Inode;
use crate::mutant;
use core::ops::Range;

/// A piece ends at a multiple of this many units, if it meets checksums.
const PIECE_UNITS: u64 = 2 * ITEM_UNITS;

/// One of the two files of a piece, and the piece's first block in it.
pub(super) type Side<'i> = (Ino, &'i Inode, u64);

pub(super) fn units_of(unit: Unit, first: u64, blocks: u64) -> Range<u64> {
    unit.touched(&(first * BLOCK..(first + blocks) * BLOCK))
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Gives a target without data the source's unit.
    pub(in crate::client::fs) fn adopt_unit(
        &mut self,
        out: &Inode,
        target: Ino,
        into: &mut Inode,
    ) -> Result<(), Stop> {
        if let Some(unit) = out.checksums.active_unit()
            && into.online_blocks == 0
            && !into.checksums.is_excluded
            && into.checksums.active_unit() != Some(unit)
        {
            self.reset_checksums(target, into, ChecksumState::on(unit))?;
        }
        Ok(())
    }

    /// Does that, and returns the number of the piece's blocks whose checksums fit in one change.
    pub(in crate::client::fs) fn prepare_moved_checksums(
        &mut self,
        (source, from): (Ino, u64),
        (target, to): (Ino, u64),
        mut blocks: u64,
    ) -> Result<u64, Stop> {
        let (out, mut into) = (self.archived_file(source)?, self.archived_file(target)?);
        self.adopt_unit(&out, target, &mut into)?;
        for (ino, inode, first) in [(source, out, from), (target, into, to)] {
            if let Some(unit) = inode.checksums.active_unit()
                && self.next_checksums(ino, &units_of(unit, first, blocks))?.is_some()
            {
                let most = PIECE_UNITS * unit.blocks();
                blocks = blocks.min(most - first % most);
            }
        }
        Ok(blocks)
    }

    /// Fails unless the units at both ends of a move or a clone of this many blocks are sound, or
    /// keep their checksums. `new_size` is the size of the target afterwards.
    pub(in crate::client::fs) fn verify_divided_units(
        &mut self,
        [(source, out, from), (target, into, to)]: [Side<'_>; 2],
        blocks: u64,
        new_size: u64,
    ) -> Result<(), Stop> {
        mutant!(RemappedUnitUnverified => return Ok(()));
        let replaced = to * BLOCK..(to + blocks) * BLOCK;
        self.require_sound_edges((target, into), &replaced)?;

        // A checksum goes along only if the same bytes count in both files. A hole beside the
        // range, or another size, is enough to prevent that.
        let Some(unit) = out.checksums.active_unit() else { return Ok(()) };
        let taken = from * BLOCK..(from + blocks) * BLOCK;
        let units = unit.touched(&taken);
        for number in [units.start, units.end - 1] {
            let span = unit.span(number..number + 1);
            let counted_end = span.end.min(out.size);
            let target_end = span.end.min(taken.start + new_size.saturating_sub(replaced.start));
            let goes_along =
                taken.start <= span.start && counted_end <= taken.end && counted_end == target_end;
            mutant!(LastUnitUnverified if counted_end <= taken.end => let goes_along = true);
            if !goes_along {
                self.require_sound((source, out), &span)?;
            }
        }
        Ok(())
    }

    /// Likewise for all units of the source, if the target cannot take their checksums, or would
    /// excuse a mismatch that the source does not.
    pub(in crate::client::fs) fn verify_unless_kept(
        &mut self,
        [(source, out, from), (_, into, to)]: [Side<'_>; 2],
        blocks: u64,
    ) -> Result<(), Stop> {
        mutant!(RemappedUnitUnverified => return Ok(()));
        let unit = into.checksums.active_unit().filter(|it| Some(*it) == out.checksums.unit);
        let is_aligned = unit.is_some_and(|unit| from % unit.blocks() == to % unit.blocks());
        let is_kept = is_aligned && self.has_room_for_checksums();

        // The target would get the doubt, but not the entry that keeps it from excusing bad data.
        let bytes = from * BLOCK..(from + blocks) * BLOCK;
        let may_be_excused = self.is_listed_and_in_doubt((source, out), &bytes)?;
        mutant!(CloneExcusesListedData => let may_be_excused = false);
        if is_kept && !may_be_excused {
            return Ok(());
        }
        self.require_sound((source, out), &bytes)
    }

    /// Adds the edits for a piece of a move. The target has its new size.
    pub(in crate::client::fs) fn put_moved_checksums(
        &mut self,
        (source, out, from): Side<'_>,
        (target, into, to): Side<'_>,
        blocks: u64,
    ) -> Result<(), Stop> {
        let taken = self.take_checksums((source, out, from), blocks)?;
        let mut has_gap = into.checksums.unit.is_some() && !into.checksums.is_excluded;
        if let Some(unit) = into.checksums.active_unit() {
            let units = units_of(unit, to, blocks);
            let is_aligned =
                out.checksums.unit == Some(unit) && from % unit.blocks() == to % unit.blocks();
            let taken = taken.filter(|_| is_aligned);
            let moved = |number: u64| {
                let skip = (number * unit.blocks()).checked_sub(to)?;
                let counted = |size: u64, first: u64| {
                    size.saturating_sub((first + skip) * BLOCK).min(unit.bytes())
                };
                let (old, new) = (counted(out.size, from), counted(into.size, to));
                mutant!(StagedTailSummed => let old = new);
                let is_same = old == new && skip + new.div_ceil(BLOCK) <= blocks;
                taken.as_ref().filter(|_| is_same)?.get((from + skip) / unit.blocks())
            };
            if taken.is_some() || self.next_checksums(target, &units)?.is_some() {
                let may_grow = self.has_room_for_checksums();
                has_gap = !may_grow || units.clone().any(|number| moved(number).is_none());
                if self.put_checksums(target, &units, may_grow, |number, stored| {
                    mutant!(OldChecksumRevived => return moved(number).or(stored));
                    moved(number)
                })? {
                    self.fs.changes.make_pending(target);
                }
            }
        }
        if has_gap {
            self.fs.checksums.gaps.insert(target, self.cx.now);
        }
        Ok(())
    }

    /// Adds the edits that remove the checksums of a piece from its source, and returns them.
    fn take_checksums(
        &mut self,
        (ino, inode, first): Side<'_>,
        blocks: u64,
    ) -> Result<Option<Loaded>, Stop> {
        let Some(unit) = inode.checksums.active_unit() else { return Ok(None) };
        let units = units_of(unit, first, blocks);
        if self.next_checksums(ino, &units)?.is_none() {
            return Ok(None);
        }
        let whole = unit.span(units.clone());
        let keeps_blocks =
            whole.start < first * BLOCK || (first + blocks) * BLOCK < whole.end.min(inode.size);
        if self.put_checksums(ino, &units, false, |_, _| None)? && keeps_blocks {
            self.fs.changes.make_pending(ino);
        }
        self.load_checksums(ino, &units).map(Some)
    }
}
