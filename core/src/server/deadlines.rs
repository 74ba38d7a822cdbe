//! The deadline of the server's next [timer](super::timers).
//!
//! # Invariants
//!
//! * A timer is reported only while its expiry has an effect. Otherwise the server would be stepped
//!   in a busy loop.

use super::Server;
use super::clients::members::{Member, MemberState};
use super::timers::Timer;
use outrider_hal::Instant;

impl Server<'_> {
    /// The earliest deadline of all timers.
    pub(super) fn next_timer(&self) -> Option<Instant> {
        let timers = Timer::ALL.into_iter().filter_map(|timer| self.fires_at(timer));
        timers.chain(self.leader.freeze.deadline()).min()
    }

    /// The next deadline of this timer, if its expiry has an effect.
    fn fires_at(&self, timer: Timer) -> Option<Instant> {
        let set = self.timers.deadline(timer);
        let members = || self.leader.clients.members.all().iter();
        match timer {
            Timer::GroupCommit
            | Timer::BackgroundCommit
            | Timer::Quarantine
            | Timer::QuarantineRetry
            | Timer::Recall
                if self.leader.freeze.holds_requests() =>
            {
                None
            }
            Timer::GroupCommit | Timer::BackgroundCommit => {
                set.filter(|_| self.store.open_commit().is_some())
            }
            Timer::Quarantine | Timer::QuarantineRetry | Timer::Listen => set,
            Timer::Flush => set.filter(|_| self.transfers.in_flight == 0),
            Timer::Leave => set.filter(|_| !self.is_stopping && self.serving().is_none()),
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
            Timer::Fence => self.serving().and_then(|_| self.leader.clients.next_fence_at()),
            Timer::Pin => self.leader.admin.pin_deadline(),
            Timer::Recall => self.leader.requests.recall_deadline(),
        }
    }
}
