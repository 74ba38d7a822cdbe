//! Back-pressure: when requests are throttled, and when they resume.
//!
//! # Invariants
//!
//! * A request is throttled only for work that makes progress. A transaction waits for level 0 to
//!   shrink only while compaction runs, a request that frees space waits for the freed lists to
//!   drain, and a loan without space waits for a [recall](super::recall_space).
//! * No request that this work depends on is throttled.

use super::table::{Stage, Work};
use crate::format::CommitNo;
use crate::server::Server;
use outrider_hal::Instant;

impl Server<'_> {
    /// Whether this request must wait for level 0 to shrink, for the freed lists to drain, or for
    /// recalled space.
    pub(super) fn should_throttle(&self, now: Instant, index: usize) -> bool {
        let slot = &self.requests.table.slots[index];
        match slot.work {
            Work::Transaction { .. } => {
                // A freeze waits for transactions, and pauses the clients' compactions.
                self.compactions.throttles_writes(&self.store.trees) && !self.freeze.is_active()
                    || self.is_drain_behind()
            }
            // A loan that has already changed the trees ends with what it has.
            Work::Loan => {
                (slot.loan.commit == CommitNo(0) && self.is_drain_behind())
                    || self.waits_for_space(now, &slot.loan)
            }
            // What was freed before a trim is part of it.
            Work::Trim(_) => self.requests.needs_drain(&self.store.trees) || self.is_drain_behind(),
            Work::Load(_)
            | Work::DrainFreed
            | Work::FreeQuarantined { .. }
            | Work::CheckBlock
            | Work::Configure
            | Work::LocalCompaction
            | Work::PickCompaction
            | Work::Compacted { .. }
            | Work::CompactReady { .. }
            | Work::CancelCompaction { .. }
            | Work::Greet { .. }
            | Work::Declare
            | Work::Shard(_)
            | Work::Farewell
            | Work::Evict(_)
            | Work::UpdateRecord(_) => false,
        }
    }

    /// Whether requests that free space must wait for the freed lists to drain.
    pub(super) fn is_drain_behind(&self) -> bool {
        self.requests.drain.is_behind(&self.store.trees.freed)
    }

    /// Wakes the local compaction, and the throttled requests that can resume.
    pub(super) fn wake_throttled(&mut self, now: Instant) {
        if let Some(index) = self.compactions.local.wake() {
            self.requests.table.ready(index);
        }
        if self.requests.table.throttled() > 0 {
            for index in 0..self.requests.table.slots.len() {
                let is_throttled = self.requests.table.slots[index].stage == Stage::Throttled;
                if is_throttled && !self.should_throttle(now, index) {
                    self.requests.table.unthrottle(index);
                }
            }
        }
    }
}
