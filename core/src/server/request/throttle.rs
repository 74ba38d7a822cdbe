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
    pub(super) fn is_to_wait(&self, now: Instant, index: usize) -> bool {
        let slot = &self.office.requests.table.slots[index];
        match slot.work {
            Work::Transaction { .. } => {
                self.office.compactions.throttles_writes(&self.store.trees) || self.is_behind()
            }
            // A loan that has already changed the trees ends with what it has.
            Work::Loan => {
                (slot.loan.commit == CommitNo(0) && self.is_behind())
                    || self.is_short(now, &slot.loan)
            }
            Work::Load(_)
            | Work::EnterFreed
            | Work::FreeQuarantined { .. }
            | Work::Merge
            | Work::Compact
            | Work::Compacted { .. }
            | Work::CompactReady { .. }
            | Work::GiveBack { .. }
            | Work::Greet { .. }
            | Work::Farewell
            | Work::Evict(_)
            | Work::Note(_) => false,
        }
    }

    /// Whether requests that free space must wait for the freed lists to drain.
    pub(super) fn is_behind(&self) -> bool {
        self.office.requests.drain.is_behind(&self.store.trees.freed)
    }

    /// Wakes the local compaction, and the throttled requests that can resume.
    pub(super) fn wake_held(&mut self, now: Instant) {
        if let Some(index) = self.office.compactions.local.wake() {
            self.office.requests.table.ready(index);
        }
        if self.office.requests.table.throttled() > 0 {
            for index in 0..self.office.requests.table.slots.len() {
                let is_throttled = self.office.requests.table.slots[index].stage == Stage::Held;
                if is_throttled && !self.is_to_wait(now, index) {
                    self.office.requests.table.let_go(index);
                }
            }
        }
    }
}
