//! The response to file data that was acknowledged and may not have reached the device.
//!
//! An *initializing* write replaces bytes that the file must never show. Unwritten blocks may hold
//! the data of another user, and the last block may hold truncated data past the end of the file.
//! So first writes, redirects, relocations, appends and the zeroing of part of a block are
//! initializing.
//!
//! If one is lost, the mount has no copy to write again, so it *withdraws*: it drops its unsynced
//! changes and reports itself as evicted, and its platform may replace it. A lost overwrite leaves
//! the file's own older data. The mount then continues, and the next sync of each written file
//! fails.
//!
//! # Invariants
//!
//! * No transaction or journal entry marks a block as written, or grows a file within its last
//!   block, unless a successful flush has covered the initializing write, and no failure was
//!   reported in between.
//! * No read returns data after the loss of an initializing write was reported.

use crate::mutant;

/// The initializing writes that no successful flush has covered.
#[derive(Debug, Default)]
pub(super) struct InitializingWrites {
    /// Number of writes that the platform has not completed.
    in_flight: u32,
    /// One has completed since the last flush was submitted.
    has_unflushed: bool,
    /// One had completed before a flush that is still in flight.
    has_flushing: bool,
}

impl InitializingWrites {
    /// The platform has received an initializing write.
    pub(super) fn on_issued(&mut self) {
        self.in_flight += 1;
    }

    /// It has completed. A failed one changes no extent and no size.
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
    pub(super) fn is_at_risk(&self) -> bool {
        mutant!(AllocationInFlightIgnored => return self.has_unflushed || self.has_flushing);
        self.in_flight > 0 || self.has_unflushed || self.has_flushing
    }
}
