//! The checksums of units in which existing bytes change, on a volume with
//! [marks](crate::client::fs::marks).
//!
//! The checksum is linear, so a unit's new one is that of the bytes that stay, its *rest*, plus
//! that of the new bytes. A unit that changes in part is read once before the change, which gives
//! both its verification and the sum of the bytes that go. In all functions here, the task has the
//! file's write lock, and no other task can change these units.
//!
//! # Invariants
//!
//! * The sum of a rest comes from bytes that have matched the unit's checksum. In a doubt it may
//!   come from two equal reads, because the change can take the unit's last doubted block.
//! * A change of a part of a corrupt or unreadable unit fails before it has changed that unit.
//! * A write of a whole corrupt unit can need several transfers. The unit mismatches until the
//!   last.

use super::items::overlap;
use super::pieces::{Copies, CorruptUnits, Piece};
use crate::client::fs::data::BLOCK;
use crate::client::fs::{OpAttempt, Stop};
use crate::client::op::OpError;
use crate::format::Ino;
use crate::format::checksums::{ITEM_UNITS, Unit};
use crate::format::item::Inode;
use crate::format::key::FileBlock;
use crate::mutant;
use core::ops::Range;

/// The checksums of the rests of the first and the last unit of a change. `None` for a unit that
/// has other data, and no checksum.
pub(in crate::client::fs) type Rests = [Option<u32>; 2];

/// The result of a read of a unit, for as long as that has this checksum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KnownRest {
    ino: Ino,
    /// The bytes that change.
    without: Range<u64>,
    checksum: u32,
    rest: u32,
}

/// What becomes of the bytes that change.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Purpose {
    Removal,
    /// By one transfer of a request for these bytes.
    Overwrite(Range<u64>),
}

/// The start of a unit, which the task has written itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WrittenHead {
    end: u64,
    /// The checksum that the unit would have without other data.
    sum: u32,
}

impl OpAttempt<'_, '_, '_, '_> {
    /// The rests of a change that takes the data of these bytes, if the file has checksums.
    pub(in crate::client::fs) fn rests(
        &mut self,
        file: (Ino, &Inode),
        bytes: &Range<u64>,
    ) -> Result<Option<Rests>, Stop> {
        self.rests_for(&Purpose::Removal, file, bytes)
    }

    fn rests_for(
        &mut self,
        purpose: &Purpose,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
    ) -> Result<Option<Rests>, Stop> {
        let Some(unit) = inode.checksums.active_unit() else { return Ok(None) };
        let units = unit.touched(bytes);
        let first = self.rest(purpose, (ino, inode), unit, units.start, bytes)?;
        let last = self.rest(purpose, (ino, inode), unit, units.end - 1, bytes)?;
        Ok(Some([first, last]))
    }

    /// The checksum that a unit would have if those of these bytes that it has were zeros.
    fn rest(
        &mut self,
        purpose: &Purpose,
        (ino, inode): (Ino, &Inode),
        unit: Unit,
        number: u64,
        bytes: &Range<u64>,
    ) -> Result<Option<u32>, Stop> {
        let counted = overlap(&unit.span(number..number + 1), 0..inode.size);
        let has_head = self.first_data(ino, overlap(&counted, 0..bytes.start))?.is_some();
        let has_tail = self.first_data(ino, overlap(&counted, bytes.end..u64::MAX))?.is_some();
        if !has_head && !has_tail {
            return Ok(Some(0));
        }
        if !has_tail && let Some(head) = self.written_head(bytes.start) {
            return Ok(Some(head));
        }

        let loaded = self.load_checksums(ino, &(number..number + 1))?;
        let Some(checksum) = loaded.get(number) else { return Ok(None) };
        let without = overlap(bytes, counted.clone());
        if self.first_data(ino, without.clone())?.is_none() {
            return Ok(Some(checksum));
        }

        if let Some(rest) = self.rest_of_split((ino, inode), number, &without)? {
            return Ok(Some(rest));
        }

        let is_same = |known: &&KnownRest| {
            known.ino == ino && known.without == without && known.checksum == checksum
        };
        if let Some(known) = self.task.checksums.known_rests.iter().find(is_same) {
            return Ok(Some(known.rest));
        }

        // Any copy that matches gives the right sum.
        let within = (without.start - counted.start) as u32..(without.end - counted.start) as u32;
        let piece = self.map_piece((ino, inode), unit, counted.clone())?;
        let piece = Piece { copies: Copies::Used, singled_out: Some(within), ..piece };
        let is_sound = self.read_unit((ino, inode), &piece, checksum)?;
        mutant!(RestUnverified => let is_sound = true);
        let is_replaced_whole = matches!(purpose, Purpose::Overwrite(request)
            if overlap(request, counted.clone()) == counted);
        if !is_sound && !is_replaced_whole {
            return Err(OpError::Io.into());
        }

        // In a doubt, what was read need not be what the checksum says.
        let state = &mut self.task.checksums;
        let whole = unit.combine(number, FileBlock(counted.start / BLOCK), &state.sums);
        let rest = if is_sound { whole } else { checksum } ^ state.singled_out_sum;
        state.known_rests.write(KnownRest { ino, without: without.clone(), checksum, rest });

        if *purpose != Purpose::Removal {
            self.split((ino, inode), (number, checksum), &without)?;
        }
        Ok(Some(rest))
    }

    /// Reads a piece of one unit that has this checksum. Returns whether its sums can be used.
    fn read_unit(
        &mut self,
        file: (Ino, &Inode),
        piece: &Piece,
        checksum: u32,
    ) -> Result<bool, Stop> {
        let number = piece.bytes.start / piece.unit.bytes();
        let first = FileBlock(piece.bytes.start / BLOCK);
        while self.verify_piece(file, piece)? == CorruptUnits::default() {
            let matches = piece.unit.combine(number, first, &self.task.checksums.sums) == checksum;
            mutant!(RestFromOneRead => let matches = true);
            if matches || self.is_read_confirmed(piece)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Prepares the checksums of a transfer that replaces data among these bytes. It is a part of
    /// `request`.
    pub(in crate::client::fs) fn prepare_replacement(
        &mut self,
        file: (Ino, &Inode),
        bytes: &Range<u64>,
        request: &Range<u64>,
    ) -> Result<(), Stop> {
        self.note_edge_sums(file, bytes)?;
        let listed = self.task.checksums.listed.as_ref().filter(|listed| listed.bytes == *bytes);
        let rests = match listed.map(|listed| listed.rests) {
            Some(rests) => Some(rests),
            None => self.rests_for(&Purpose::Overwrite(request.clone()), file, bytes)?,
        };

        if let Some(rests) = rests.filter(|_| !self.fs.redirects.contains(self.cx.op)) {
            self.prepare_if_listed(file, bytes, rests)?;
        }
        self.task.checksums.rests = rests;
        Ok(())
    }

    /// The checksum of a unit's bytes below this offset, if the task has written them all.
    pub(in crate::client::fs) fn written_head(&self, end: u64) -> Option<u32> {
        self.task.checksums.written_head.filter(|head| head.end == end).map(|head| head.sum)
    }

    /// Remembers what a finished transfer of these bytes has written of its last unit.
    pub(in crate::client::fs) fn note_written_head(&mut self, inode: &Inode, bytes: &Range<u64>) {
        let unit = inode.checksums.active_unit().filter(|_| self.task.checksums.has_marks);
        let head = unit.filter(|unit| !bytes.end.is_multiple_of(unit.bytes())).and_then(|unit| {
            let number = bytes.end / unit.bytes();
            let before = match bytes.start <= number * unit.bytes() {
                true => 0,
                false => self.written_head(bytes.start)?,
            };
            let added =
                unit.combine(number, FileBlock(bytes.start / BLOCK), &self.task.checksums.sums);
            Some(WrittenHead { end: bytes.end, sum: before ^ added })
        });
        self.task.checksums.written_head = head;
    }

    /// Adds the edits for these bytes, which have got data with these sums of its blocks. Blocks
    /// without a sum have got zeros.
    pub(in crate::client::fs) fn put_replaced_checksums(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
        [first_rest, last_rest]: Rests,
        sums: &[u32],
    ) -> Result<(), Stop> {
        let Some(unit) = inode.checksums.active_unit() else { return Ok(()) };
        let units = unit.touched(bytes);
        let first = FileBlock(bytes.start / BLOCK);

        let may_grow = self.has_room_for_checksums();
        self.put_checksums(ino, &units, may_grow, |number, _| {
            let rest = match number {
                _ if number == units.start => first_rest,
                _ if number == units.end - 1 => last_rest,
                _ => Some(0),
            };
            rest.map(|rest| rest ^ unit.combine(number, first, sums))
        })?;

        if !may_grow || first_rest.is_none() || last_rest.is_none() {
            self.note_gap(ino);
        }
        Ok(())
    }

    /// Adds the edits for the units that keep other data when these bytes lose theirs. Returns
    /// whether a crash could bring back a checksum in which those bytes count.
    pub(in crate::client::fs) fn put_rests(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
        rests: Rests,
    ) -> Result<bool, Stop> {
        let Some(unit) = inode.checksums.active_unit() else { return Ok(false) };
        let units = unit.touched(bytes);
        let edges = [units.start, units.end - 1];
        let is_divided = |number: u64| {
            let counted = overlap(&unit.span(number..number + 1), 0..inode.size);
            !counted.is_empty() && overlap(bytes, counted.clone()) != counted
        };

        // A change edits each item once, and both units may have the same.
        let has_one_item = edges[0] / ITEM_UNITS == edges[1] / ITEM_UNITS;
        let parts = match has_one_item {
            true => [units.clone(), 0..0],
            false => edges.map(|number| number..number + 1),
        };

        let mut is_persistent = false;
        for part in parts.iter().filter(|part| (*part).clone().any(is_divided)) {
            let mut has_checksum = false;
            self.put_checksums(ino, part, false, |number, stored| {
                let edge = edges.iter().position(|edge| *edge == number && is_divided(number));
                let Some(edge) = edge.filter(|_| stored.is_some()) else { return stored };
                has_checksum = true;
                rests[edge]
            })?;
            is_persistent |= has_checksum && self.is_checksum_persistent(ino, part.start);
        }
        Ok(is_persistent)
    }
}
