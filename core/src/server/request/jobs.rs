//! Background jobs: free space maintenance, checks of bad blocks and compaction.
//!
//! # Invariants
//!
//! * Each job is an ordinary request in the table. At most one maintains free space, one checks a
//!   block, one picks a compaction, and one compacts.

use super::freed::FIRST_OF_LEADERS;
use super::table::{Slot, Stage, Work};
use crate::format::ClientId;
use crate::server::timers::Timer;
use crate::server::{Phase, Server};
use outrider_hal::Instant;

impl Server<'_> {
    /// Begins the jobs that are due.
    pub(super) fn begin_jobs(&mut self, now: Instant) {
        if !matches!(self.phase, Phase::Serving(_)) {
            return;
        }
        self.drain_released();
        let is_space_job = |slot: &Slot<'_>| {
            let is_it = matches!(slot.work, Work::DrainFreed | Work::FreeQuarantined { .. });
            is_it && slot.stage != Stage::Free
        };
        // The space jobs run one at a time. If the table is full, a later step retries.
        let is_running = self.leader.requests.table.slots.iter().any(is_space_job);
        let needs_drain = self.leader.requests.needs_drain(&self.store.trees);
        let checks = [Timer::Quarantine, Timer::QuarantineRetry];
        if checks.iter().any(|timer| self.timers.is_due(now, *timer)) {
            checks.iter().for_each(|timer| self.timers.stop(*timer));
            self.store.set_fenced_leaders(self.fenced_leaders());
            let work = Work::FreeQuarantined { from: FIRST_OF_LEADERS };
            let has_begun =
                !is_running && self.leader.requests.table.begin(work, ClientId(0)).is_ok();
            let next = if has_begun { Timer::Quarantine } else { Timer::QuarantineRetry };
            self.timers.set(now, next);
        } else if needs_drain && !is_running {
            let _ = self.leader.requests.table.begin(Work::DrainFreed, ClientId(0));
        }
        self.begin_block_check(now);
        self.begin_compactions(now);
    }
}
