//! The verification of reads.
//!
//! # Invariants
//!
//! * A verified transfer covers whole units, up to the end of the file, or whole blocks of
//!   [split](super::splits) ones.
//! * A mismatch counts only if a second read, from the device, has one too. In a
//!   [doubt](crate::client::fs::marks), that read's data is used instead.
//! * That read drops the cached copies of its blocks, and caches none. So a copy that is known to
//!   be wrong serves no later request, not even of another file that shares the block.

use crate::client::fs::data::BLOCK;
use crate::client::fs::{OpAttempt, Stop};
use crate::client::op::OpError;
use crate::client::op::checksums::Mismatch;
use crate::format::Ino;
use crate::format::bad_data::Fault;
use crate::format::checksums::Unit;
use crate::format::item::Inode;
use crate::format::key::FileBlock;
use crate::mutant;
use core::ops::Range;

/// The result of comparing a transfer with its checksums.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Comparison {
    Matches,
    ReadAgain,
    Corrupt,
}

impl OpAttempt<'_, '_, '_, '_> {
    /// The file's unit, if a read of these bytes must be verified.
    pub(in crate::client::fs) fn unit_to_verify(
        &mut self,
        (ino, inode): (Ino, &Inode),
        bytes: &Range<u64>,
    ) -> Result<Option<Unit>, Stop> {
        let unit = inode.checksums.active_unit();
        let Some(unit) = unit.filter(|_| !self.cx.checksum_policy.skips_verification) else {
            return Ok(None);
        };
        let loaded = self.load_checksums(ino, &unit.touched(bytes))?;
        Ok(unit.touched(bytes).any(|number| loaded.get(number).is_some()).then_some(unit))
    }

    /// Has the transfer that the task is about to request return its sums.
    pub(in crate::client::fs) fn request_sums(&mut self, unit: Unit, bytes: Range<u64>) {
        let transfer = self.task.transfer.as_mut().expect("the transfer was started");
        transfer.sums = Some(unit);
        let state = &mut self.task.checksums;
        state.singled_out.clone_from(&transfer.singled_out);
        state.sums.clear();
        state.summed_unit = Some(unit);
        (state.summed, state.piece_read) = (Some(bytes), None);
    }

    /// Has that transfer bypass and clear the cache, if the one before it had a mismatch.
    pub(in crate::client::fs) fn drop_copies_if_reread(&mut self) {
        if self.task.checksums.is_reread {
            let transfer = self.task.transfer.as_mut().expect("the transfer was started");
            transfer.epochs = None;
            transfer.drops_copies = true;
        }
    }

    /// Checks the transfer that a read has finished. Returns false if it must be repeated.
    pub(in crate::client::fs) fn verify_read(
        &mut self,
        ino: Ino,
        inode: &Inode,
    ) -> Result<bool, Stop> {
        if inode.checksums.unit.is_none() {
            return Ok(true);
        }
        mutant!(ReadUnverified => return Ok(true));
        mutant!(RereadUnverified if self.task.checksums.is_reread => return Ok(true));
        let is_narrow = inode.checksums.active_unit() == Some(Unit::Large)
            && self.task.checksums.summed_unit == Some(Unit::Small);
        if is_narrow && let Some(bytes) = self.summed_bytes()? {
            let is_verified = self.verify_by_splits(ino, &bytes)?;
            self.task.checksums.summed = None;
            return Ok(is_verified);
        }
        match self.compare_sums((ino, inode), |_| ())? {
            Comparison::Matches => Ok(true),
            Comparison::ReadAgain => Ok(false),
            Comparison::Corrupt => Err(OpError::Io.into()),
        }
    }

    /// Called when the transfer of these bytes of a read has failed. It may have been widened.
    pub(in crate::client::fs) fn note_failed_read(
        &mut self,
        ino: Ino,
        bytes: Range<u64>,
    ) -> Result<(), Stop> {
        let bytes = self.task.checksums.summed.clone().unwrap_or(bytes);
        self.note_bad_data(ino, bytes, Fault::Unreadable)
    }

    /// The bytes of the finished transfer, if it has asked for sums.
    pub(super) fn summed_bytes(&mut self) -> Result<Option<Range<u64>>, Stop> {
        let state = &mut self.task.checksums;
        let blocks = |bytes: &Range<u64>| (bytes.end - bytes.start).div_ceil(BLOCK) as usize;
        match &state.summed {
            Some(bytes) if blocks(bytes) != state.sums.len() => Err(OpError::Io.into()),
            bytes => Ok(bytes.clone()),
        }
    }

    /// Compares the finished transfer with the checksums, and passes on the number of each unit
    /// that does not match.
    pub(super) fn compare_sums(
        &mut self,
        (ino, inode): (Ino, &Inode),
        mut on_mismatch: impl FnMut(u64),
    ) -> Result<Comparison, Stop> {
        let mut first_mismatch = None;
        if let Some((unit, bytes)) = inode.checksums.active_unit().zip(self.summed_bytes()?) {
            let loaded = self.load_checksums(ino, &unit.touched(&bytes))?;
            for number in unit.touched(&bytes) {
                let sum =
                    unit.combine(number, FileBlock(bytes.start / BLOCK), &self.task.checksums.sums);
                let span = unit.span(number..number + 1);
                if loaded.get(number).is_some_and(|stored| stored != sum)
                    && let Some(blkno) =
                        self.first_data(ino, span.start..span.end.min(inode.size))?
                    && !(self.task.checksums.is_reread && self.is_excused(ino, &span)?)
                {
                    first_mismatch.get_or_insert(Mismatch { ino, at: span.start, unit, blkno });
                    on_mismatch(number);
                    if self.task.checksums.is_reread {
                        self.note_bad_data(ino, span, Fault::Corrupt)?;
                    }
                }
            }
        }
        let state = &mut self.task.checksums;
        state.summed = None;
        let was_reread = core::mem::take(&mut state.is_reread);
        Ok(match first_mismatch {
            None => Comparison::Matches,
            Some(mismatch) if was_reread => {
                self.fs.checksums.note_mismatch(mismatch);
                Comparison::Corrupt
            }
            Some(_) => {
                state.is_reread = true;
                Comparison::ReadAgain
            }
        })
    }
}
