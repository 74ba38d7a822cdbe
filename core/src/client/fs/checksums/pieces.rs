//! Reads of file data for the sake of its checksums alone, one *piece* at a time.
//!
//! # Invariants
//!
//! * Their transfers use no buffer of the request, and change nothing. So any task can make them
//!   between its own transfers, and can still be aborted.
//! * A unit that is to lose its checksum is read from the device, because the data cache may have a
//!   sound copy of a corrupt block. It may also have a wrong copy of a sound block, which nothing
//!   could detect afterwards. So that read replaces the cached copies.
//! * It only drops them if the piece also has data without a checksum. Nothing verifies that data,
//!   and a [write to a virtual disk](crate::client::fs::last_transfers) may be changing it.

use super::items::{Loaded, overlap};
use super::reads::Comparison;
use crate::client::fs::data::{BLOCK, IoRanges};
use crate::client::fs::{OpAttempt, Stop, Wait};
use crate::client::op::checksums::PIECE_BYTES;
use crate::client::op::{Direction, OpError, Place, Transfer};
use crate::format::Ino;
use crate::format::bad_data::Fault;
use crate::format::checksums::Unit;
use crate::format::item::Inode;
use crate::mutant;
use core::ops::Range;
use heapless::Vec;

/// The ranges that one step verifies: a piece, its ends in two files, and the rest of two regions.
const VERIFIED_RANGES_MAX: usize = 7;

/// The ranges of units that have matched in a task, oldest first. Each transfer repeats the step
/// from its start, so it ends only if all its ranges are remembered at once, however long they are.
#[derive(Debug, Default)]
pub(super) struct VerifiedUnits(Vec<(Ino, Range<u64>), VERIFIED_RANGES_MAX>);

impl VerifiedUnits {
    /// The first unit of a file, from this one on, that is not known to match.
    fn end_from(&self, ino: Ino, first: u64) -> u64 {
        let begun = self.0.iter().filter(|(file, units)| *file == ino && units.contains(&first));
        begun.map(|(_, units)| units.end).max().unwrap_or(first)
    }

    /// Adds a range, in place of its own beginning or else of the oldest.
    fn insert(&mut self, ino: Ino, units: Range<u64>) {
        self.0.retain(|(file, known)| {
            mutant!(LongRangeEvictsOthers => return true);
            *file != ino || known.start != units.start
        });

        if self.0.is_full() {
            self.0.remove(0);
        }
        self.0.push((ino, units)).expect("there is room");
    }
}

/// The state of a piece's transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PieceRead {
    InFlight,
    Succeeded,
    Failed,
}

/// One bit for each unit of a piece, lowest first, which is set if it does not match its checksum.
pub(super) type CorruptUnits = [u8; (PIECE_BYTES / BLOCK / 8) as usize];

/// What the first read of a piece does with the cached copies of its blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Copies {
    /// It reads the device, and leaves them alone.
    Ignored,
    /// It reads the device, and drops them. If all data has checksums, it caches the result.
    Replaced,
    /// They may serve it.
    Used,
}

/// Whole units of a file that fit in one transfer.
pub(super) struct Piece {
    pub(super) unit: Unit,
    pub(super) bytes: Range<u64>,
    pub(super) ranges: IoRanges,
    pub(super) protected: u64,
    pub(super) unprotected: u64,
    pub(super) copies: Copies,
    /// See [`Transfer::singled_out`].
    pub(super) singled_out: Option<Range<u32>>,
}

impl Piece {
    /// Whether its read takes blocks from the cache, or puts them there.
    fn uses_cache(&self) -> bool {
        self.copies != Copies::Ignored && self.unprotected == 0
    }

    /// The bytes of data in one of its units.
    pub(super) fn data_bytes(&self, number: u64) -> u64 {
        let span = self.unit.span(number..number + 1);
        let written = self.ranges.iter().filter(|range| !matches!(range.place, Place::Hole));
        let parts = written.map(|range| overlap(&span, range.at..range.at + u64::from(range.len)));
        parts.map(|part| part.end.saturating_sub(part.start)).sum()
    }

    /// The byte and the bit of one of its units in [`CorruptUnits`].
    pub(super) fn bit(&self, number: u64) -> (usize, u8) {
        let index = (number - self.bytes.start / self.unit.bytes()) as usize;
        (index / 8, 1 << (index % 8))
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// The first piece of these bytes, which begin at a unit.
    pub(super) fn map_piece(
        &mut self,
        (ino, inode): (Ino, &Inode),
        unit: Unit,
        bytes: Range<u64>,
    ) -> Result<Piece, Stop> {
        let end = bytes.end.min(inode.size).min((bytes.start + 1).next_multiple_of(PIECE_BYTES));
        let bytes = bytes.start..end;
        let (ranges, end) = self.map_read((ino, inode), &bytes, Some(unit))?;
        let mut piece = Piece {
            unit,
            bytes: bytes.start..end,
            ranges,
            protected: 0,
            unprotected: 0,
            copies: Copies::Ignored,
            singled_out: None,
        };
        let units = unit.touched(&piece.bytes);
        let loaded = if inode.checksums.is_on {
            self.load_checksums(ino, &units)?
        } else {
            Loaded::default()
        };
        for number in units {
            match loaded.get(number) {
                Some(_) => piece.protected += piece.data_bytes(number),
                None => piece.unprotected += piece.data_bytes(number),
            }
        }
        Ok(piece)
    }

    /// The first piece among these units that begins with a stored checksum, which it may lose.
    pub(super) fn next_piece(
        &mut self,
        (ino, inode): (Ino, &Inode),
        unit: Unit,
        units: &Range<u64>,
    ) -> Result<Option<Piece>, Stop> {
        let units = overlap(units, 0..inode.size.div_ceil(unit.bytes()));
        let Some(first) = self.first_checksum(ino, &units)? else { return Ok(None) };
        let piece = self.map_piece((ino, inode), unit, unit.span(first..units.end))?;
        mutant!(CopyOutlivesChecksum => return Ok(Some(piece)));
        Ok(Some(Piece { copies: Copies::Replaced, ..piece }))
    }

    /// Reads a piece, unless the task has its sums.
    pub(super) fn read_piece(
        &mut self,
        (ino, inode): (Ino, &Inode),
        piece: &Piece,
    ) -> Result<(), Stop> {
        let state = &self.task.checksums;
        let is_same = |file| {
            file == ino
                && state.summed.as_ref() == Some(&piece.bytes)
                && state.singled_out == piece.singled_out
        };
        match state.piece_read {
            Some((_, PieceRead::InFlight)) => Err(Wait::Busy(ino).into()),
            Some((file, PieceRead::Succeeded)) if is_same(file) => self.summed_bytes().map(drop),
            Some((file, PieceRead::Failed)) if is_same(file) => {
                self.note_bad_data(ino, piece.bytes.clone(), Fault::Unreadable)?;
                self.task.checksums.piece_read = None;
                self.task.checksums.is_reread = false;
                Err(OpError::Io.into())
            }
            Some((_, PieceRead::Succeeded | PieceRead::Failed)) | None => {
                let epochs = match piece.uses_cache() {
                    true => self.transfer_epochs((ino, inode), false),
                    false => None,
                };
                self.task.transfer = Some(Transfer {
                    epochs,
                    drops_copies: piece.copies == Copies::Replaced,
                    singled_out: piece.singled_out.clone(),
                    ..Transfer::new(ino, inode.size, Direction::Sum, piece.ranges.clone())
                });
                self.request_sums(piece.unit, piece.bytes.clone());
                self.drop_copies_if_reread();
                self.task.checksums.piece_read = Some((ino, PieceRead::InFlight));
                Err(Stop::Transfer)
            }
        }
    }

    /// Reads a piece, if it has protected data, and compares it with its checksums.
    pub(super) fn verify_piece(
        &mut self,
        file: (Ino, &Inode),
        piece: &Piece,
    ) -> Result<CorruptUnits, Stop> {
        loop {
            let mut corrupt = CorruptUnits::default();
            if piece.protected == 0 {
                return Ok(corrupt);
            }
            self.read_piece(file, piece)?;
            let comparison = self.compare_sums(file, |number| {
                let (byte, bit) = piece.bit(number);
                corrupt[byte] |= bit;
            })?;
            if comparison != Comparison::ReadAgain {
                return Ok(corrupt);
            }
        }
    }

    /// Fails unless each unit with any of these bytes matches its checksum, or has none.
    pub(in crate::client::fs) fn require_sound(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
    ) -> Result<(), Stop> {
        let Some(unit) = inode.checksums.active_unit() else { return Ok(()) };
        let all = unit.touched(bytes);
        loop {
            let from = self.task.checksums.verified.end_from(ino, all.start);
            let Some(piece) = self.next_piece((ino, inode), unit, &(from..all.end))? else {
                return Ok(());
            };
            mutant!(CachedCopyVouches => let piece = Piece { copies: Copies::Used, ..piece });
            if self.verify_piece((ino, inode), &piece)? != CorruptUnits::default() {
                return Err(OpError::Io.into());
            }
            self.task.checksums.verified.insert(ino, all.start..unit.touched(&piece.bytes).end);
        }
    }

    /// The same for the units at both ends of these bytes, if they have other data too.
    pub(in crate::client::fs) fn require_sound_edges(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
    ) -> Result<(), Stop> {
        mutant!(PartialUnitUnverified => return Ok(()));
        let Some(unit) = inode.checksums.active_unit() else { return Ok(()) };
        let whole = unit.span(unit.touched(bytes));
        for kept in [whole.start..bytes.start, bytes.end..whole.end] {
            if self.first_data(ino, overlap(&kept, 0..inode.size))?.is_some() {
                self.require_sound((ino, inode), &kept)?;
            }
        }
        Ok(())
    }
}
