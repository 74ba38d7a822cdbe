//! Settling, which ends the [doubts](crate::client::fs::marks) of a file by reading them.
//!
//! The task has the file's exclusive claim and its write lock.
//!
//! # Invariants
//!
//! * A unit that matches keeps its checksum. So does one whose mismatch is not excused.
//! * Any other unit gets the sum of two equal reads, which have followed a sync.
//! * No byte is settled while an evicted client can change it. The doubt is all that tells an
//!   [exposed](crate::client::fs::exposed) block from others. So unstable blocks are relocated
//!   first, but only if the copies of all the file's doubts fit easily.
//! * Where such a block stays, settling goes on with a region that has none, so it comes to an end.
//!   The part that it has settled of the region that it leaves is in doubt again.
//! * A mismatch ends the settling of a file whose bad data is not all listed. It may be one of
//!   those ranges, or a sound overwrite, so the operator has to decide.
//! * The position within a region is part of the mark, so a new doubt resets it.

use super::commands::{ADDED_WEIGHT, PIECES_MAX};
use super::pieces::{CorruptUnits, Piece};
use crate::client::fs::data::BLOCK;
use crate::client::fs::{Fs, OpAttempt, Stop};
use crate::client::op::OpError;
use crate::client::op::checksums::{PIECE_BYTES, Settled};
use crate::format::Ino;
use crate::format::checksums::Unit;
use crate::format::exposure::Risk;
use crate::format::item::{Inode, Mapping};
use crate::format::key::FileBlock;
use crate::format::marks::Mark;
use crate::mutant;
use core::ops::Range;

/// The bytes that are relocated before an operation begins to settle them, with one sync.
const RELOCATED_AHEAD: u64 = (PIECES_MAX / ADDED_WEIGHT) as u64 * PIECE_BYTES;
/// No program waits for those copies, so they leave one block in this many available.
const AVAILABLE_SHARE: u64 = 4;

/// The state of a task that has met an unstable block.
#[derive(Debug, Default)]
pub(super) struct Detour {
    /// The search for a stable doubt has passed the bytes below this offset. If it lies in a
    /// doubt, that is stable up to there.
    searched: u64,
    /// The start of the doubt that it has found, until the mark's position is there.
    found: Option<u64>,
}

/// Whether a late write can change the first piece of a doubt.
#[derive(Debug, Clone, Copy)]
enum Stability {
    Stable,
    /// It can, until the next operation has the piece relocated.
    Deferred,
    Unstable,
}

impl Fs<'_> {
    /// What has been settled in a file since the last call, for a report.
    pub fn poll_settled(&mut self) -> Option<Settled> {
        self.checksums.settled.pop_front()
    }

    fn note_settled(&mut self, news: Settled) {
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
            let Some(doubt) = self.next_doubt(ino, &mark)? else { return Ok(false) };

            let may_copy = self.has_space_to_copy(inode, &mark);
            match self.await_stable_piece(ino, &doubt, may_copy)? {
                Stability::Stable => {
                    self.task.checksums.pieces += self.settle_start_of(ino, inode, &doubt)?;
                    self.task.checksums.detour.found = None;
                }
                Stability::Deferred => return Ok(false),
                Stability::Unstable => {
                    let found = self.find_stable_doubt(ino, &mark)?.ok_or(OpError::Busy)?;
                    self.task.checksums.detour.found = Some(found);
                }
            }
        }
        Ok(true)
    }

    /// The doubt to go on with, unless that is left to the next operation.
    fn next_doubt(&mut self, ino: Ino, mark: &Mark) -> Result<Option<Range<u64>>, Stop> {
        if self.task.checksums.pieces >= PIECES_MAX {
            return Ok(None);
        }
        // After the fence, a piece that cannot be read must not hold up the regions before it.
        if self.exposure(ino)?.is_none() {
            return Ok(mark.doubts().next());
        }

        // A task's waits for relocations only move forward, so only a new one starts over.
        let state = &self.task.checksums;
        let position = state.detour.found.unwrap_or(mark.settled);
        let first = || mark.doubts().next().filter(|_| state.pieces == 0);
        Ok(mark.doubts_from(position).next().or_else(first))
    }

    /// The start of a doubt without an unstable block, among those that the task has not searched.
    fn find_stable_doubt(&mut self, ino: Ino, mark: &Mark) -> Result<Option<u64>, Stop> {
        mutant!(SettledInOrder => return Ok(None));
        while let searched = self.task.checksums.detour.searched
            && let Some(doubt) = mark.doubts_from(searched).next()
        {
            let stable_end = self.stable_run_end(ino, &(searched.max(doubt.start)..doubt.end))?;
            self.task.checksums.detour.searched = stable_end.unwrap_or(doubt.end);
            if stable_end == Some(doubt.end) {
                return Ok(Some(doubt.start));
            }
        }
        Ok(None)
    }

    /// Whether copies of all the doubts of a file would leave ample space.
    fn has_space_to_copy(&self, inode: &Inode, mark: &Mark) -> bool {
        mutant!(SettlingFillsVolume => return true);
        let in_file = |doubt: Range<u64>| doubt.end.min(inode.size).saturating_sub(doubt.start);
        let blocks = mark.doubts().map(in_file).sum::<u64>().div_ceil(BLOCK).min(inode.blocks());
        let volume = &self.cx.volume;
        volume.blocks_available >= blocks + volume.blocks / AVAILABLE_SHARE
    }

    /// Has the unstable blocks at the start of a doubt relocated, if the task may copy them.
    fn await_stable_piece(
        &mut self,
        ino: Ino,
        doubt: &Range<u64>,
        may_copy: bool,
    ) -> Result<Stability, Stop> {
        mutant!(SettledWhileExposed => return Ok(Stability::Stable));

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

        Ok(match self.is_unstable(ino, &first_piece(doubt))? {
            false => Stability::Stable,
            true if may_copy && !may_wait => Stability::Deferred,
            true => Stability::Unstable,
        })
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
            return self.end_doubts(ino, doubt.start..u64::MAX).map(|()| 1);
        };

        // The position advances by whole large units.
        let first_data = match extent.mapping {
            Mapping::Data(_) => extent.first().0 * BLOCK,
            _ => (extent.last.0 + 1) * BLOCK,
        };
        if first_data >= doubt.start + Unit::Large.bytes() {
            self.fs.changes.clear();
            return self.end_doubts(ino, doubt.start..first_data).map(|()| 1);
        }

        let Some(unit) = unit else {
            self.fs.changes.clear();
            return self.end_doubts(ino, first_piece(doubt)).map(|()| 1);
        };

        let piece = self.map_whole_large_units((ino, inode), unit, doubt.clone())?;
        self.settle_piece(ino, inode, &piece).map(|()| ADDED_WEIGHT)
    }

    fn settle_piece(&mut self, ino: Ino, inode: &mut Inode, piece: &Piece) -> Result<(), Stop> {
        let units = piece.unit.touched(&piece.bytes);
        self.await_own_writes(ino, inode)?;
        self.read_piece((ino, inode), piece)?;

        let mut replaced = self.units_to_replace(ino, piece)?;
        if replaced != CorruptUnits::default() {
            self.read_until_confirmed((ino, inode), piece)?;
            replaced = self.units_to_replace(ino, piece)?;
        }

        let first = FileBlock(piece.bytes.start / BLOCK);
        let sums = self.task.checksums.sums.clone();
        let mut news = Settled { ino, units: 0, start: u64::MAX, end: 0 };
        self.fs.changes.clear();
        self.put_checksums(ino, &units, false, |number, stored| {
            let (byte, bit) = piece.bit(number);
            if replaced[byte] & bit == 0 {
                return stored;
            }
            news.units += 1;
            news.start = news.start.min(number * piece.unit.bytes());
            news.end = (number + 1) * piece.unit.bytes();
            Some(piece.unit.combine(number, first, &sums))
        })?;

        let end = piece.bytes.end.next_multiple_of(Unit::Large.bytes());
        self.end_doubts(ino, piece.bytes.start..end)?;
        if news.units > 0 {
            self.fs.note_settled(news);
        }
        Ok(())
    }

    /// The units of a piece that its last reading does not match, and that are in doubt.
    fn units_to_replace(&mut self, ino: Ino, piece: &Piece) -> Result<CorruptUnits, Stop> {
        let units = piece.unit.touched(&piece.bytes);
        let first = FileBlock(piece.bytes.start / BLOCK);
        let loaded = self.load_checksums(ino, &units)?;

        let mut replaced = CorruptUnits::default();
        for number in units.filter(|number| piece.data_bytes(*number) > 0) {
            let sum = piece.unit.combine(number, first, &self.task.checksums.sums);
            let span = piece.unit.span(number..number + 1);
            if loaded.get(number).is_none_or(|stored| stored == sum) {
                continue;
            }
            if self.is_excused(ino, &span)? {
                let (byte, bit) = piece.bit(number);
                replaced[byte] |= bit;
            } else if self.is_in_doubt(ino, &span)? && self.has_unlisted_bad_data(ino) {
                mutant!(SettledDespiteUnlistedData => continue);
                return Err(OpError::Busy.into());
            }
        }
        Ok(replaced)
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
