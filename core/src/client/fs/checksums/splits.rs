//! Split sums, which make small transfers cheap in a file with large units.
//!
//! To change or to verify one block of a large unit, a mount has to read all 16. So the first
//! overwrite that does so stores their sums, as the unit's [single sum](super::singles). Later
//! overwrites of whole blocks then read nothing, and reads are not widened.
//!
//! # Invariants
//!
//! * A unit is split only by a read that has matched its checksum, and only if it ends below EOF.
//! * A fold can end a split between any two attempts of a task, which then uses the whole unit.
//! * A block that does not match its sum is read again with its unit, and only that can fail.

use super::items::overlap;
use super::overwrites::Rests;
use crate::client::fs::data::BLOCK;
use crate::client::fs::read::value_buf;
use crate::client::fs::{OpAttempt, Stop};
use crate::format::Ino;
use crate::format::checksums::{NO_CHECKSUM, SplitSum, Unit};
use crate::format::item::Inode;
use crate::format::key::Key;
use crate::mutant;
use core::ops::Range;
use heapless::Vec;

/// The most units of a write that keeps their split sums.
const UNITS_MAX: usize = 2;

/// The blocks that a large unit has among these bytes.
fn blocks_in(number: u64, bytes: &Range<u64>) -> Range<u64> {
    Unit::Small.touched(&overlap(bytes, Unit::Large.span(number..number + 1)))
}

/// Whether these bytes are whole blocks of large units that end below EOF.
fn suits(inode: &Inode, bytes: &Range<u64>) -> bool {
    inode.checksums.active_unit() == Some(Unit::Large)
        && (bytes.start | bytes.end).is_multiple_of(BLOCK)
        && bytes.end.next_multiple_of(Unit::Large.bytes()) <= inode.size
}

impl OpAttempt<'_, '_, '_, '_> {
    fn split_sum(&mut self, ino: Ino, number: u64) -> Result<Option<SplitSum>, Stop> {
        Ok(self.get(Key::single_sum(ino, number), &mut value_buf())?.and_then(SplitSum::parse))
    }

    /// The checksum of a unit without these of its bytes, if its split sum gives that.
    pub(super) fn rest_of_split(
        &mut self,
        (ino, inode): (Ino, &Inode),
        number: u64,
        without: &Range<u64>,
    ) -> Result<Option<u32>, Stop> {
        if !suits(inode, without) {
            return Ok(None);
        }
        let split = self.split_sum(ino, number)?;
        Ok(split.map(|split| split.with(blocks_in(number, without), |_| 0).checksum()))
    }

    /// Splits a unit that the task has just read in order to overwrite these of its bytes. That
    /// replaces the collected edits.
    pub(super) fn split(
        &mut self,
        (ino, inode): (Ino, &Inode),
        (number, checksum): (u64, u32),
        bytes: &Range<u64>,
    ) -> Result<(), Stop> {
        if !suits(inode, bytes) || !self.has_room_for_checksums() {
            return Ok(());
        }
        let sums = &self.task.checksums.sums;
        let split = SplitSum::ZERO.with(0..Unit::Large.blocks(), |block| sums[block as usize]);

        // In a doubt, the read need not have matched.
        if split.checksum() != checksum {
            return Ok(());
        }

        self.fs.changes.clear();
        self.fs.changes.put(Key::single_sum(ino, number), split.emit());
        self.apply_bookkeeping()
    }

    /// Adds split sums for an overwrite with these sums of its blocks, if all of its units have
    /// some. Returns whether it does.
    pub(super) fn put_split_sums(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
        rests: Rests,
        sums: &[u32],
    ) -> Result<bool, Stop> {
        let units = Unit::Large.touched(bytes);
        if !suits(inode, bytes) || units.end - units.start > UNITS_MAX as u64 {
            return Ok(false);
        }

        let mut splits = Vec::<_, UNITS_MAX>::new();
        for (number, rest) in units.clone().zip(rests) {
            let Some(old) = self.split_sum(ino, number)? else { return Ok(false) };
            let blocks = blocks_in(number, bytes);
            let first_block = bytes.start / BLOCK;
            let new = old.with(blocks.clone(), |block| sums[(block - first_block) as usize]);

            // A crash during a punch can leave the split sum of a unit that has no data.
            let is_in_force = Some(old.with(blocks, |_| 0).checksum()) == rest;
            if !is_in_force || new.checksum() == NO_CHECKSUM {
                return Ok(false);
            }
            splits.push(new).expect("the units were counted");
        }

        for (number, split) in units.zip(&splits) {
            self.fs.changes.put(Key::single_sum(ino, number), split.emit());
        }
        Ok(true)
    }

    /// The unit to which the next transfer of a verified read of these bytes is widened.
    pub(in crate::client::fs) fn unit_to_read(
        &mut self,
        ino: Ino,
        unit: Unit,
        bytes: &Range<u64>,
    ) -> Result<Unit, Stop> {
        // So few blocks fit in one transfer.
        let blocks = Unit::Small.touched(bytes);
        if blocks.end - blocks.start >= unit.blocks() || self.task.checksums.is_reread {
            return Ok(unit);
        }
        for number in unit.touched(bytes) {
            if self.split_sum(ino, number)?.is_none() {
                return Ok(unit);
            }
        }
        Ok(Unit::Small)
    }

    /// Checks the finished transfer of a read that was not widened. Returns false if it must be
    /// repeated.
    pub(super) fn verify_by_splits(&mut self, ino: Ino, bytes: &Range<u64>) -> Result<bool, Stop> {
        mutant!(SplitReadUnverified => return Ok(true));
        for (index, block) in Unit::Small.touched(bytes).enumerate() {
            let Some(split) = self.split_sum(ino, block / Unit::Large.blocks())? else {
                return Ok(false);
            };
            if split.get(block) != self.task.checksums.sums[index] {
                self.task.checksums.is_reread = true;
                return Ok(false);
            }
        }
        Ok(true)
    }
}
