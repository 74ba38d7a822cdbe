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
        self.requests.drain.take_released(&mut self.store);
        let is_space_job = |slot: &Slot<'_>| {
            let is_it = matches!(slot.work, Work::DrainFreed | Work::FreeQuarantined { .. });
            is_it && slot.stage != Stage::Free
        };
        // The space jobs run one at a time. If the table is full, a later step retries.
        let is_running = self.requests.table.slots.iter().any(is_space_job);
        let needs_drain = self.requests.needs_drain(&self.store.trees);
        let checks = [Timer::Quarantine, Timer::QuarantineRetry];
        if checks.iter().any(|timer| self.timers.is_due(now, *timer)) {
            checks.iter().for_each(|timer| self.timers.stop(*timer));
            self.store.set_fenced_leaders(self.fenced_leaders());
            let work = Work::FreeQuarantined { from: FIRST_OF_LEADERS };
            let has_begun = !is_running && self.requests.table.begin(work, ClientId(0)).is_ok();
            let next = if has_begun { Timer::Quarantine } else { Timer::QuarantineRetry };
            self.timers.set(now, next);
        } else if needs_drain && !is_running {
            let _ = self.requests.table.begin(Work::DrainFreed, ClientId(0));
        }
        self.bad_blocks.step(now, &mut self.store, &mut self.requests.table);
        self.compactions.step(
            now,
            &self.store,
            &mut self.requests,
            &mut self.clients,
            &mut self.bad_blocks,
            &mut self.log,
        );
    }
}
