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

use super::forwarding::{Forwarder, RecentRuns};
use super::table::{Slot, Work};
use crate::block::Cache;
use crate::format::wire::message::ManifestRoot;
use crate::lsm::picker::UPPERS_MAX;
use crate::server::commits::Commits;
use crate::server::compaction::planner::Planner;
use crate::server::locks::LockServices;
use crate::store::Store;
use core::time::Duration;
use outrider_hal::Instant;

/// The time after a handover in which another is expected.
const WINDOW: Duration = Duration::from_millis(50);

/// The leader's state about handovers.
#[derive(Debug, Default)]
pub(in crate::server) struct Handovers {
    /// Until this time, another handover is expected.
    window_end: Instant,
    recent_runs: RecentRuns,
}

impl Handovers {
    /// The list that takes the runs of this request, if locks are changing hands.
    pub(in crate::server) fn recent_runs(
        &mut self,
        now: Instant,
        slot: &Slot<'_>,
        locks: &LockServices<'_>,
    ) -> Option<&mut RecentRuns> {
        (now < self.window_end || hands_over(slot, locks)).then_some(&mut self.recent_runs)
    }

    /// What is forwarded with the grants of this step.
    pub(in crate::server) fn forwarder<'a, 'm>(
        &'a self,
        now: Instant,
        root: ManifestRoot,
        cache: &'a Cache<'m>,
    ) -> Forwarder<'a, 'm> {
        Forwarder { recent_runs: (now < self.window_end).then_some(&self.recent_runs), root, cache }
    }

    /// Schedules the closing of the open commit, which this request has joined.
    pub(in crate::server) fn schedule_commit(
        &mut self,
        now: Instant,
        slot: &Slot<'_>,
        store: &Store<'_>,
        locks: &LockServices<'_>,
        planner: &Planner<'_>,
        commits: &mut Commits,
    ) {
        let compacts = matches!(slot.work, Work::PickCompaction | Work::Compacted { .. });
        let window_end = self.window_end;
        if hands_over(slot, locks) {
            self.window_end = now.plus(WINDOW);
            commits.close_by(now);
        } else if compacts && now < window_end && may_delay_compaction(store, planner) {
            commits.close_by(window_end);
        } else {
            commits.close_soon(now);
        }
    }

    /// Called when a commit has opened.
    pub(in crate::server) fn on_commit_opened(&self, now: Instant, store: &mut Store<'_>) {
        if now < self.window_end {
            store.cache.space().prefer_adjacent();
        }
    }
}

/// Whether a request is the transaction of a client whose lock is awaited.
fn hands_over(slot: &Slot<'_>, locks: &LockServices<'_>) -> bool {
    matches!(slot.work, Work::Transaction { .. }) && locks.cluster().is_contended(slot.client)
}

fn may_delay_compaction(store: &Store<'_>, planner: &Planner<'_>) -> bool {
    store.trees.level_runs[0] < UPPERS_MAX as u64 && !planner.is_tight
}
