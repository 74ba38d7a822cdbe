//! Requests that are held back, and what lets them go on.
//!
//! # Invariants
//!
//! * Nobody is held back for the sake of something that doesn't go on: runs wait for level 0 to
//!   shrink as long as merging does, what frees something for what was freed before, and a loan
//!   that finds nothing for [what others give back](super::recall_space).
//! * Nothing that these need is held back.
//!
//! What this module deliberately doesn't know: how long that takes.

use super::table::{Stage, Work};
use crate::format::CommitNo;
use crate::server::Server;
use outrider_hal::Instant;

impl Server<'_> {
    /// Whether this request is to wait: its runs for level 0 to shrink, what it frees for what was
    /// freed before to be entered, what it is to lend for others to give it back.
    pub(in crate::server) fn is_to_wait(&self, now: Instant, index: usize) -> bool {
        let slot = &self.office.table.slots[index];
        match slot.work {
            Work::Transaction { .. } => self.is_pressed() || self.is_behind(),
            // One that was begun ends with what it has.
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

    /// Whether transactions with runs are to wait for merging.
    fn is_pressed(&self) -> bool {
        let own = !self.office.merger.inputs().is_empty();
        self.office.planner.is_pressed(&self.store.trees.level_runs, own)
    }

    /// Whether those who free something are to wait.
    pub(in crate::server) fn is_behind(&self) -> bool {
        self.office.course.entering.is_behind(&self.store.trees.freed)
    }

    /// Lets go on what has waited for a step, for level 0, or for freed extents.
    pub(in crate::server) fn wake_held(&mut self, now: Instant) {
        if let Some(index) = self.office.merger.wake() {
            self.office.table.ready(index);
        }
        if self.office.table.held() > 0 {
            for index in 0..self.office.table.slots.len() {
                let is_held = self.office.table.slots[index].stage == Stage::Held;
                if is_held && !self.is_to_wait(now, index) {
                    self.office.table.let_go(index);
                }
            }
        }
    }
}
