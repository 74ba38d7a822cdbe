//! What the server does that nobody has asked for: it looks after free space, and merges.
//!
//! # Invariants
//!
//! * Each job is a request like any other, with a place in the table. At most one looks after
//!   space, one chooses what is merged, and one merges.
//!
//! What this module deliberately doesn't know: how they do it.

use super::freed::FIRST_OF_LEADERS;
use super::table::{Slot, Stage, Work};
use crate::format::ClientId;
use crate::server::timers::Timer;
use crate::server::{Phase, Server};
use outrider_hal::Instant;

impl Server<'_> {
    /// Begins what is due.
    pub(in crate::server) fn begin_jobs(&mut self, now: Instant) {
        if !matches!(self.phase, Phase::Serving(_)) {
            return;
        }
        self.enter_released();
        let on_space = |slot: &Slot<'_>| {
            let is_it = matches!(slot.work, Work::EnterFreed | Work::FreeQuarantined { .. });
            is_it && slot.stage != Stage::Free
        };
        // If all slots are taken, there is a next time. One job after the other, in turns.
        let one_is_on_it = self.office.table.slots.iter().any(on_space);
        let is_entering =
            !self.office.course.entering.is_over && !self.store.trees.freed.is_empty();
        let looks = [Timer::Quarantine, Timer::QuarantineRetry];
        if looks.iter().any(|timer| self.timers.is_due(now, *timer)) {
            looks.iter().for_each(|timer| self.timers.stop(*timer));
            self.store.earlier_gone(self.gone());
            let work = Work::FreeQuarantined { from: FIRST_OF_LEADERS };
            let has_begun = !one_is_on_it && self.office.table.begin(work, ClientId(0)).is_ok();
            let next = if has_begun { Timer::Quarantine } else { Timer::QuarantineRetry };
            self.timers.set(now, next);
        } else if is_entering && !one_is_on_it {
            let _ = self.office.table.begin(Work::EnterFreed, ClientId(0));
        }
        self.begin_compactions(now);
    }
}
