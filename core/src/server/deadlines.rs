//! When the server's next [timer](super::timers) fires.
//!
//! # Invariants
//!
//! * Each is asked for as long as something happens when it fires, and no longer: a server that is
//!   asked to step for nothing never rests.
//!
//! What this module deliberately doesn't know: what happens then.

use super::Server;
use super::clients::members::Standing;
use super::timers::Timer;
use outrider_hal::Instant;

impl Server<'_> {
    /// When the next one fires.
    pub(super) fn next_timer(&self) -> Option<Instant> {
        Timer::ALL.into_iter().filter_map(|timer| self.fires_at(timer)).min()
    }

    /// When this one fires next, if anything is to happen then.
    fn fires_at(&self, timer: Timer) -> Option<Instant> {
        let set = self.timers.set_to(timer);
        let members = || self.office.members.all().iter();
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
            Timer::Fence => self.fence_at(),
            Timer::Pin => self.office.readers.timeout(),
            Timer::Recall => self.recalls_until(),
        }
    }
}
