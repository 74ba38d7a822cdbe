//! Scheduling of remote compaction, and its messages to the leader.
//!
//! # Invariants
//!
//! * Compaction has the lowest priority: in a step it runs after operations, transactions and
//!   locks, and its block requests are submitted only when there are no others.
//! * The farewell is sent only when no compaction is in flight.

use crate::client::mount::{Life, Mount, Violation};
use crate::format::wire::message::ClientRequest;
use crate::format::wire::{ErrorCode, Kind};
use crate::node::More;
use outrider_hal::Instant;

impl Mount<'_> {
    /// Advances the compactions, and reports their results.
    pub(in crate::client::mount) fn step_compaction(&mut self, now: Instant) -> More {
        match self.life {
            Life::Joining | Life::Mounted => {}
            Life::Leaving | Life::Left | Life::Evicted | Life::Refused => self.compactor.close(),
        }
        let more = if self.may_submit() { self.compactor.step() } else { More::No };
        if self.way.session.is_up() && !self.ending.quiescing && self.compact_at <= now {
            self.tell_compactions();
        }
        more
    }

    fn tell_compactions(&mut self) {
        let session = &mut self.way.session;
        if let Some(ready) = self.compactor.ready()
            && session.request(&ClientRequest::CompactReady(ready)).is_ok()
        {
            self.compactor.handle_ready_sent();
        }
        if session.can_request(Kind::Compacted).is_ok()
            && let Some(result) = self.compactor.result()
            && session.request(&ClientRequest::Compacted(result)).is_ok()
        {
            self.compactor.handle_result_sent();
        }
    }

    /// When a message is due, if it can be sent. Otherwise the next event is the answer to an
    /// earlier one.
    pub(in crate::client::mount) fn compaction_timeout(&self) -> Option<Instant> {
        let can = |kind| self.way.session.can_request(kind).is_ok();
        let waits = self.compactor.ready().is_some() && can(Kind::CompactReady)
            || self.compactor.has_result() && can(Kind::Compacted);
        (waits && self.way.session.is_up() && !self.ending.quiescing).then_some(self.compact_at)
    }

    /// Handles the answer to a compaction message.
    pub(in crate::client::mount) fn on_compaction_answered(
        &mut self,
        now: Instant,
        kind: Kind,
        error: Option<ErrorCode>,
    ) -> Result<(), Violation> {
        match kind {
            Kind::CompactReady => self.compactor.handle_ready_answered(error),
            Kind::Compacted => self.compactor.handle_result_answered(error),
            _ => return Err(Violation),
        }
        if error.is_some() {
            self.compact_at = now.plus(self.config.timing.retry);
        }
        Ok(())
    }
}
