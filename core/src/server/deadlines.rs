//! The deadline of the server's next timer.
//!
//! # Invariants
//!
//! * A timer is reported only while its expiry has an effect. Otherwise the server would be stepped
//!   in a busy loop.

use super::clients::members::Retention;
use super::{Phase, Server};
use outrider_hal::Instant;

impl Server<'_> {
    /// The earliest deadline of all timers.
    pub(super) fn next_timer(&self) -> Option<Instant> {
        let members = || self.clients.members.all().iter();
        let mounted = members().filter(|member| member.is_mounted());
        let checks =
            mounted.filter_map(|member| self.courtesy.next_eviction_check(member, &self.clients));
        let ends = members().filter_map(|member| match member.eviction()?.retention {
            Retention::Until(at) => Some(at),
            _ => None,
        });
        let retries = members()
            .filter(|member| member.is_evicting_or_evicted())
            .map(|member| member.retry_at)
            .filter(|at| *at > Instant(0));
        let timers = checks.chain(ends).chain(retries);
        let running = self.serving().filter(|_| !self.freeze.holds_requests());
        let may_close = !self.freeze.holds_requests() && self.store.open_commit().is_some();
        let flush = match self.phase {
            Phase::Ending { at, .. } if self.transfers.in_flight == 0 => Some(at),
            _ => None,
        };
        let parts = [
            flush,
            running.map(|_| self.requests.poll_timeout()),
            running.and_then(|_| self.requests.table.space_deadline()),
            self.serving().and_then(|_| self.fencing.next_fence_at(&self.clients.members)),
            self.commits.poll_timeout().filter(|_| may_close),
            self.leaving.poll_timeout().filter(|_| !self.is_stopping && self.serving().is_none()),
            self.listener.retry_at(),
            self.readers.timeout(),
            self.freeze.deadline(),
        ];
        timers.chain(parts.into_iter().flatten()).min()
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
