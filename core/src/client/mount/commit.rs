//! Durability: when a transaction is committed, and when the journal is written.

mod empty;
mod syncs;
mod transactions;

use empty::EmptyCommits;
use outrider_hal::Instant;
use syncs::GroupCommit;
use transactions::CommitSchedule;

/// State of commit and sync scheduling.
#[derive(Debug, Default)]
pub(super) struct Commit {
    schedule: CommitSchedule,
    group: GroupCommit,
    pub(super) empty: EmptyCommits,
}

impl Commit {
    /// Makes a transaction due, because a revoked lock has dirty items.
    pub(super) fn request_for_revoke(&mut self) {
        self.schedule.for_lock = true;
    }

    /// Whether a revoke waits for the next transaction.
    pub(super) fn is_revoke_waiting(&self) -> bool {
        self.schedule.for_lock
    }

    /// Whether the reader caches the blocks that the transaction in progress writes.
    pub(super) fn keeps_blocks(&self) -> bool {
        self.schedule.keeps_blocks
    }

    /// Has freed blocks committed at once until this time, because a request waits for them.
    pub(super) fn expedite_frees(&mut self, until: Instant) {
        self.schedule.expedite_until = until;
    }

    /// Ends the delay of a transaction that lacked run blocks.
    pub(super) fn on_loans_changed(&mut self, now: Instant) {
        self.schedule.loan_retry_at = now;
    }
}
