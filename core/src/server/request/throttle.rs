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
    pub(in crate::server) fn is_to_wait(&self, now: Instant, index: usize) -> bool {
        let slot = &self.office.table.slots[index];
        match slot.work {
            Work::Transaction { .. } => self.is_pressed() || self.is_behind(),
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

    /// Whether transactions must wait for compaction.
    fn is_pressed(&self) -> bool {
        let own = !self.office.merger.inputs().is_empty();
        self.office.planner.is_pressed(&self.store.trees.level_runs, own)
    }

    /// Whether requests that free space must wait for the freed lists to drain.
    pub(in crate::server) fn is_behind(&self) -> bool {
        self.office.course.entering.is_behind(&self.store.trees.freed)
    }

    /// Wakes the local compaction, and the throttled requests that can resume.
    pub(in crate::server) fn wake_held(&mut self, now: Instant) {
        if let Some(index) = self.office.merger.wake() {
            self.office.table.ready(index);
        }
        if self.office.table.throttled() > 0 {
            for index in 0..self.office.table.slots.len() {
                let is_throttled = self.office.table.slots[index].stage == Stage::Held;
                if is_throttled && !self.is_to_wait(now, index) {
                    self.office.table.let_go(index);
                }
            }
        }
    }
}
