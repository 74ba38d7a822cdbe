//! Commits while locks change hands: a client waits for each, so they are kept few and short.
//!
//! # Invariants
//!
//! * The transaction of a client whose lock is awaited is committed without the group commit delay.
//! * For [`WINDOW`] after such a transaction the next is expected. A compaction's request then
//!   waits for that commit instead of causing one, which the handover would have to wait for. It
//!   waits no longer than the window, and not at all if level 0 is behind or space is short.
//! * A commit that opens in the window takes adjacent blocks for its nodes. They are blocks of its
//!   reserve, as always.

use super::table::Work;
use crate::lsm::picker::UPPERS_MAX;
use crate::mutant::{Mutant, is_active};
use crate::server::Server;
use core::time::Duration;
use outrider_hal::Instant;

/// The time after a handover in which another is expected.
const WINDOW: Duration = Duration::from_millis(50);

impl Server<'_> {
    /// Schedules the closing of the open commit, which this request has joined.
    pub(super) fn schedule_commit(&mut self, now: Instant, index: usize) {
        let slot = &self.requests.table.slots[index];
        let compacts = matches!(slot.work, Work::PickCompaction | Work::Compacted { .. });
        let window_end = self.requests.handover_window_end;
        if self.hands_over(index) {
            self.requests.handover_window_end = now.plus(WINDOW);
            self.commits.close_by(now);
        } else if compacts && now < window_end && self.may_delay_compaction() {
            self.commits.close_by(window_end);
        } else {
            self.commits.close_soon(now);
        }
    }

    /// Whether a request is the transaction of a client whose lock is awaited.
    pub(super) fn hands_over(&self, index: usize) -> bool {
        let slot = &self.requests.table.slots[index];
        matches!(slot.work, Work::Transaction { .. })
            && self.locks.cluster().is_contended(slot.client)
    }

    fn may_delay_compaction(&self) -> bool {
        self.store.trees.level_runs[0] < UPPERS_MAX as u64
            && !self.compactions.planner.is_tight
            && !is_active(Mutant::CompactionCommitsAlone)
    }

    /// Called when a commit has opened.
    pub(super) fn on_commit_opened(&mut self, now: Instant) {
        if now < self.requests.handover_window_end && !is_active(Mutant::NodesScattered) {
            self.store.cache.space().prefer_adjacent();
        }
    }
}
