//! The deadline of the server's next [timer](super::timers).
//!
//! # Invariants
//!
//! * A timer is reported only while its expiry has an effect. Otherwise the server would be stepped
//!   in a busy loop.

use super::Server;
use super::clients::members::Standing;
use super::timers::Timer;
use outrider_hal::Instant;

impl Server<'_> {
    /// The earliest deadline of all timers.
    pub(super) fn next_timer(&self) -> Option<Instant> {
        Timer::ALL.into_iter().filter_map(|timer| self.fires_at(timer)).min()
    }

    /// The next deadline of this timer, if its expiry has an effect.
    fn fires_at(&self, timer: Timer) -> Option<Instant> {
        let set = self.timers.set_to(timer);
        let members = || self.office.clients.members.all().iter();
        match timer {
            Timer::Gather | Timer::Tidy => set.filter(|_| self.store.open_commit().is_some()),
            Timer::Quarantine | Timer::QuarantineRetry | Timer::Listen => set,
            Timer::Flush => set.filter(|_| self.transfers.in_flight == 0),
            Timer::Leave => set.filter(|_| !self.is_stopping && self.serving().is_none()),
            Timer::Silence => {
                let mounted = members().filter(|member| member.standing == Standing::Mounted);
                mounted.filter_map(|member| self.lost_at(member)).min()
            }
            Timer::Ghost => members().filter_map(|member| member.ghost_until).min(),
            Timer::Eviction => {
                let waiting = members().filter(|member| member.is_out());
                waiting.map(|member| member.retry_at).filter(|at| *at > Instant(0)).min()
            }
            Timer::Fence => self.serving().and_then(|_| self.office.clients.next_fence_at()),
            Timer::Pin => self.office.admin.pin_deadline(),
            Timer::Recall => self.office.requests.recalls_until(),
        }
    }
}
