//! The response to file data that was acknowledged and may not have reached the device.
//!
//! An *allocating* write fills unwritten blocks, which the file's extents then mark as written. If
//! it is lost, the file shows what those blocks held before: possibly the data of another user. The
//! mount has no copy to write again, so it *withdraws*: it drops its unsynced changes and reports
//! itself as evicted, and its platform may replace it. A lost overwrite leaves the file's own older
//! data. The mount then continues, and the next sync of each written file fails.
//!
//! # Invariants
//!
//! * No transaction or journal entry marks a block as written unless a successful flush has covered
//!   the block's allocating write, and no failure was reported in between.
//! * No read returns data after the loss of an allocating write was reported.

use super::Mount;
use super::shutdown::Refusal;
use crate::mutant::{Mutant, is_active};
use outrider_hal::Instant;

/// The allocating writes that no successful flush has covered.
#[derive(Debug, Default)]
pub(super) struct AllocatingWrites {
    /// Number of transfers that the platform has not completed.
    in_flight: u32,
    /// One has completed since the last flush was submitted.
    has_unflushed: bool,
    /// One had completed before a flush that is still in flight.
    has_flushing: bool,
}

impl AllocatingWrites {
    /// The platform has received an allocating write.
    pub(super) fn on_issued(&mut self) {
        self.in_flight += 1;
    }

    /// It has completed. The blocks of a failed one stay unwritten.
    pub(super) fn on_completed(&mut self, is_ok: bool) {
        self.in_flight -= 1;
        self.has_unflushed |= is_ok;
    }

    pub(super) fn on_flush_submitted(&mut self) {
        self.has_flushing |= core::mem::take(&mut self.has_unflushed);
    }

    /// All flushes have completed, and their failures have been handled.
    pub(super) fn on_flushes_completed(&mut self) {
        self.has_flushing = false;
    }

    /// Whether a flush that fails now may have lost one of them.
    fn is_at_risk(&self) -> bool {
        let is_in_flight = self.in_flight > 0 && !is_active(Mutant::AllocationInFlightIgnored);
        is_in_flight || self.has_unflushed || self.has_flushing
    }
}

impl Mount<'_> {
    /// Reports that the platform has given up a [write-behind](Self::set_write_behind) write.
    /// `is_allocating` is true if any part of it [was](crate::client::op::Transfer::is_allocating).
    ///
    /// Call it before anything that is ordered after the write proceeds: a flush, or a transfer of
    /// the same blocks.
    pub fn handle_lost_write(&mut self, now: Instant, is_allocating: bool) {
        // A mount that has ended drops its pending writes together with its other changes.
        if !self.has_ended() {
            self.on_data_lost(now, is_allocating && !is_active(Mutant::LostAllocationCommitted));
        }
    }

    /// Handles the file data that a failed flush may have lost.
    pub(super) fn on_flush_failed(&mut self, now: Instant) {
        let is_at_risk = self.allocating.is_at_risk();
        self.on_data_lost(now, is_at_risk && !is_active(Mutant::UnflushedAllocationCommitted));
    }

    fn on_data_lost(&mut self, now: Instant, is_allocating: bool) {
        if !is_active(Mutant::CacheOutlivesFailedFlush) {
            self.engine.locks.invalidate_copies();
        }
        if is_allocating && !self.has_ended() {
            self.refuse(now, Refusal::LostWrite);
        }
        self.engine.counters.flushes_failed += 1;
        if self.has_ended() {
            // The successor's platform reports this loss for each unsynced inode, and no others.
            self.engine.fs.dismiss_write_error();
        }
    }
}
