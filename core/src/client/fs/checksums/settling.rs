//! Settling, which ends the [doubts](crate::client::fs::marks) of a file by reading them.
//!
//! A [relocation](crate::client::fs::exposed::relocation) settles the units that it copies, by the
//! same rules. In both cases the task has the file's exclusive claim and its write lock.
//!
//! # Invariants
//!
//! * A unit that matches keeps its checksum. So does one whose mismatch is not excused.
//! * Any other unit gets the sum of two equal reads. Those have followed a sync, or are copied.
//! * No byte is settled while an evicted client can change it. The doubt is all that tells an
//!   [exposed](crate::client::fs::exposed) block from others. So unstable blocks are relocated
//!   first, for as long as that leaves ample space.
//! * A mismatch ends the settling of a file whose bad data is not all listed. It may be one of
//!   those ranges, or a sound overwrite, so the operator has to decide.
//! * The position is part of the mark, so a new doubt resets it.

use super::commands::{ADDED_WEIGHT, PIECES_MAX};
use super::items::overlap;
use super::pieces::Piece;
use crate::client::fs::data::BLOCK;
use crate::client::fs::{Fs, OpAttempt, Stop};
use crate::client::op::OpError;
use crate::client::op::checksums::{PIECE_BYTES, Settled};
use crate::format::Ino;
use crate::format::checksums::Unit;
use crate::format::exposure::Risk;
use crate::format::item::{Inode, Mapping};
use crate::format::key::FileBlock;
use crate::mutant;
use core::ops::Range;

/// The bytes that are relocated before an operation begins to settle them, with one sync.
const RELOCATED_AHEAD: u64 = (PIECES_MAX / ADDED_WEIGHT) as u64 * PIECE_BYTES;
/// No program waits for those copies, so they leave one block in this many available.
const AVAILABLE_SHARE: u64 = 4;

/// What becomes of the checksums of units that were read.
#[derive(Debug)]
pub(in crate::client::fs) struct Decision {
    /// For each unit, whether it gets the sum of what was read.
    replaced: [bool; (PIECE_BYTES / BLOCK) as usize],
    /// The first unit that must stay in doubt, because the operator has to decide.
    pub(in crate::client::fs) undecided: Option<u64>,
}

/// Whole units of at most one piece, and the sums that their blocks were found to have.
#[derive(Debug, Clone, Copy)]
pub(in crate::client::fs) struct ReadUnits<'s> {
    pub(in crate::client::fs) unit: Unit,
    pub(in crate::client::fs) first: FileBlock,
    pub(in crate::client::fs) sums: &'s [u32],
}

impl<'s> ReadUnits<'s> {
    fn of(piece: &Piece, sums: &'s [u32]) -> ReadUnits<'s> {
        ReadUnits { unit: piece.unit, first: FileBlock(piece.bytes.start / BLOCK), sums }
    }

    fn numbers(&self) -> Range<u64> {
        self.unit.touched(&(self.first.0 * BLOCK..(self.first.0 + self.sums.len() as u64) * BLOCK))
    }

    fn checksum(&self, number: u64) -> u32 {
        self.unit.combine(number, self.first, self.sums)
    }
}

impl Fs<'_> {
    /// What has been settled in a file since the last call, for a report.
    pub fn poll_settled(&mut self) -> Option<Settled> {
        self.checksums.settled.pop_front()
    }

    pub(in crate::client::fs) fn note_settled(&mut self, news: Settled) {
        if news.units == 0 {
            return;
        }
        let all = &mut self.checksums.settled;
        match all.iter_mut().find(|known| known.ino == news.ino) {
            Some(known) => {
                known.units += news.units;
                known.start = known.start.min(news.start);
                known.end = known.end.max(news.end);
            }
            // One operation settles one file, and the platform polls after each.
            None => _ = all.push_back(news),
        }
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Settles a bounded number of pieces of a file's doubts. Returns whether none is left.
    pub(super) fn settle(&mut self, ino: Ino, inode: &mut Inode) -> Result<bool, Stop> {
        while let Some(mark) = self.doubts(ino)? {
            let is_retained = self.is_retained(ino)?;
            mutant!(SettledWhileRetained => let is_retained = false);
            if is_retained {
                return Err(OpError::Busy.into());
            }

            let doubt = mark.doubts().next().expect("it has doubts");
            if self.task.checksums.pieces >= PIECES_MAX || !self.await_stable_piece(ino, &doubt)? {
                return Ok(false);
            }
            self.task.checksums.pieces += self.settle_start_of(ino, inode, &doubt)?;
        }
        Ok(true)
    }

    /// Whether the copies of one operation would leave ample space.
    fn has_space_to_copy(&self) -> bool {
        mutant!(SettlingFillsVolume => return true);
        let volume = &self.cx.volume;
        volume.blocks_available >= RELOCATED_AHEAD / BLOCK + volume.blocks / AVAILABLE_SHARE
    }

    /// Waits until no late write can change the first piece of a doubt. Returns false if that is
    /// left to the next operation.
    fn await_stable_piece(&mut self, ino: Ino, doubt: &Range<u64>) -> Result<bool, Stop> {
        mutant!(SettledWhileExposed => return Ok(true));
        let may_copy = self.has_space_to_copy();

        // The wait gives up the claim, and the task's sync would not cover the writes meanwhile.
        let may_wait = self.task.sync.is_none();
        if may_copy && may_wait {
            let ahead = doubt.start..doubt.start - doubt.start % PIECE_BYTES + RELOCATED_AHEAD;
            match self.await_risk_below(Risk::Unstable, ino, &ahead) {
                // The pieces before a block that cannot be copied are still settled.
                Ok(()) | Err(Stop::Fail(OpError::Io)) => {}
                Err(stop) => return Err(stop),
            }
        }

        match self.is_unstable(ino, &first_piece(doubt))? {
            false => Ok(true),
            true if may_copy && !may_wait => Ok(false),
            true => Err(OpError::Busy.into()),
        }
    }

    /// Settles the first bytes of a doubt, and returns the weight of that work.
    fn settle_start_of(
        &mut self,
        ino: Ino,
        inode: &mut Inode,
        doubt: &Range<u64>,
    ) -> Result<u32, Stop> {
        let unit = inode.checksums.active_unit().filter(|_| doubt.start < inode.size);
        let extent = self.extent(ino, FileBlock(doubt.start / BLOCK))?;
        let has_nothing_to_check = unit.is_none() && self.exposure(ino)?.is_none();
        let Some(extent) = extent.filter(|_| !has_nothing_to_check) else {
            self.fs.changes.clear();
            return self.settle_below(ino, u64::MAX).map(|()| 1);
        };

        // The position advances by whole large units.
        let first_data = match extent.mapping {
            Mapping::Data(_) => extent.first().0 * BLOCK,
            _ => (extent.last.0 + 1) * BLOCK,
        };
        if first_data >= doubt.start + Unit::Large.bytes() {
            self.fs.changes.clear();
            return self.settle_below(ino, first_data).map(|()| 1);
        }

        let Some(unit) = unit else {
            self.fs.changes.clear();
            return self.settle_below(ino, first_piece(doubt).end).map(|()| 1);
        };

        let piece = self.map_whole_large_units((ino, inode), unit, doubt.clone())?;
        self.settle_piece(ino, inode, &piece).map(|()| ADDED_WEIGHT)
    }

    fn settle_piece(&mut self, ino: Ino, inode: &mut Inode, piece: &Piece) -> Result<(), Stop> {
        self.await_own_writes(ino, inode)?;
        self.read_piece((ino, inode), piece)?;

        let sums = self.task.checksums.sums.clone();
        if self.decide_units((ino, inode), ReadUnits::of(piece, &sums))?.replaced.contains(&true) {
            self.read_until_confirmed((ino, inode), piece)?;
        }

        let sums = self.task.checksums.sums.clone();
        let read = ReadUnits::of(piece, &sums);
        let decision = self.decide_units((ino, inode), read)?;
        if decision.undecided.is_some() {
            return Err(OpError::Busy.into());
        }

        let news = self.plan_settled_checksums(ino, read, &decision)?;
        self.settle_below(ino, piece.bytes.end.next_multiple_of(Unit::Large.bytes()))?;
        self.fs.note_settled(news);
        Ok(())
    }

    /// Begins a change that replaces the checksums of these units as decided, and describes it.
    pub(in crate::client::fs) fn plan_settled_checksums(
        &mut self,
        ino: Ino,
        read: ReadUnits<'_>,
        Decision { replaced, undecided }: &Decision,
    ) -> Result<Settled, Stop> {
        assert!(undecided.is_none(), "such a unit stays in doubt");
        let mut news = Settled { ino, units: 0, start: u64::MAX, end: 0 };
        self.fs.changes.clear();
        if !replaced.contains(&true) {
            return Ok(news);
        }

        let numbers = read.numbers();
        self.put_checksums(ino, &numbers, false, |number, stored| {
            if !replaced[(number - numbers.start) as usize] {
                return stored;
            }
            news.units += 1;
            news.start = news.start.min(number * read.unit.bytes());
            news.end = (number + 1) * read.unit.bytes();
            Some(read.checksum(number))
        })?;
        Ok(news)
    }

    /// Finds the units that do not match what was read, and are in doubt.
    pub(in crate::client::fs) fn decide_units(
        &mut self,
        (ino, inode): (Ino, &Inode),
        read: ReadUnits<'_>,
    ) -> Result<Decision, Stop> {
        let loaded = self.load_checksums(ino, &read.numbers())?;
        let mut decision = Decision { replaced: [false; _], undecided: None };
        for (index, number) in read.numbers().enumerate() {
            if loaded.get(number).is_none_or(|stored| stored == read.checksum(number)) {
                continue;
            }

            let counted = overlap(&read.unit.span(number..number + 1), 0..inode.size);
            if counted.is_empty() {
                continue;
            }
            if self.is_excused(ino, &counted)? {
                decision.replaced[index] = true;
            } else if self.is_in_doubt(ino, &counted)? && self.has_unlisted_bad_data(ino) {
                mutant!(SettledDespiteUnlistedData => continue);
                decision.undecided.get_or_insert(number);
            }
        }
        Ok(decision)
    }

    /// The first piece of these bytes that ends with a large unit, or with the file.
    fn map_whole_large_units(
        &mut self,
        (ino, inode): (Ino, &Inode),
        unit: Unit,
        bytes: Range<u64>,
    ) -> Result<Piece, Stop> {
        let piece = self.map_piece((ino, inode), unit, bytes)?;
        let excess = piece.bytes.end % Unit::Large.bytes();
        if excess == 0 || piece.bytes.end == inode.size {
            return Ok(piece);
        }
        self.map_piece((ino, inode), unit, piece.bytes.start..piece.bytes.end - excess)
    }
}

/// The bytes of a doubt that one step settles at most.
fn first_piece(doubt: &Range<u64>) -> Range<u64> {
    doubt.start..doubt.end.min((doubt.start + 1).next_multiple_of(PIECE_BYTES))
}
