//! The deadline of the server's next [timer](super::timers).
//!
//! # Invariants
//!
//! * A timer is reported only while its expiry has an effect. Otherwise the server would be stepped
//!   in a busy loop.

use super::clients::members::{Member, MemberState};
use super::timers::Timer;
use super::{Phase, Server};
use outrider_hal::Instant;

impl Server<'_> {
    /// The earliest deadline of all timers.
    pub(super) fn next_timer(&self) -> Option<Instant> {
        let timers = Timer::ALL.into_iter().filter_map(|timer| self.fires_at(timer));
        let may_close = !self.freeze.holds_requests() && self.store.open_commit().is_some();
        let flush = match self.phase {
            Phase::Ending { at, .. } if self.transfers.in_flight == 0 => Some(at),
            _ => None,
        };
        let parts = [
            flush,
            self.commits.poll_timeout().filter(|_| may_close),
            self.leaving.poll_timeout().filter(|_| !self.is_stopping && self.serving().is_none()),
            self.listener.retry_at(),
            self.readers.timeout(),
            self.freeze.deadline(),
        ];
        timers.chain(parts.into_iter().flatten()).min()
    }

    /// The next deadline of this timer, if its expiry has an effect.
    fn fires_at(&self, timer: Timer) -> Option<Instant> {
        let set = self.timers.deadline(timer);
        let members = || self.clients.members.all().iter();
        match timer {
            Timer::Quarantine | Timer::QuarantineRetry | Timer::Recall
                if self.freeze.holds_requests() =>
            {
                None
            }
            Timer::Quarantine | Timer::QuarantineRetry => set,
            Timer::RecoveryWindow => {
                let mounted = members().filter(|member| member.state == MemberState::Mounted);
                mounted.filter_map(|member| self.next_eviction_check(member)).min()
            }
            Timer::LockRetention => {
                let ends = members().filter_map(|member| member.retain_locks_until);
                ends.filter(|at| *at != Member::UNTIL_FENCED).min()
            }
            Timer::EvictionRetry => {
                let waiting = members().filter(|member| member.is_evicting_or_evicted());
                waiting.map(|member| member.retry_at).filter(|at| *at > Instant(0)).min()
            }
            Timer::Fence => self.serving().and_then(|_| self.clients.next_fence_at()),
            Timer::Recall => self.requests.recall_deadline(),
        }
    }

    /// The time at which a check or a rewrite is due.
    pub(super) fn bad_block_timeout(&self) -> Option<Instant> {
        self.serving()?;
        self.compactions
            .due_rewrite(&self.bad_blocks, &self.requests.table)
            .map(|_| Instant(0))
            .or_else(|| self.bad_blocks.next_check(&self.requests.table))
    }
}
