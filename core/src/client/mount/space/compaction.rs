//! Scheduling of remote compaction, and its messages to the leader.
//!
//! # Invariants
//!
//! * Compaction has the lowest priority: in a step it runs after operations, transactions and
//!   locks, and its block requests are submitted only when there are no others.
//! * The farewell is sent only when no compaction is in flight.

use super::Space;
use crate::client::mount::link::Link;
use crate::client::mount::{Lifecycle, Mount, Violation};
use crate::format::wire::message::ClientRequest;
use crate::format::wire::{ErrorCode, Kind};
use crate::node::More;
use outrider_hal::Instant;

impl Space<'_> {
    fn send_compaction_messages(&mut self, link: &mut Link<'_>) {
        if let Some(ready) = self.compactor.ready()
            && link.send(&ClientRequest::CompactReady(ready))
        {
            self.compactor.handle_ready_sent();
        }
        if link.can_send(Kind::Compacted)
            && let Some(result) = self.compactor.result()
            && link.send(&ClientRequest::Compacted(result))
        {
            self.compactor.handle_result_sent();
        }
    }
}

impl Mount<'_> {
    /// Advances the compactions, and reports their results.
    pub(in crate::client::mount) fn step_compaction(&mut self, now: Instant) -> More {
        match self.lifecycle {
            Lifecycle::Joining | Lifecycle::Mounted => {}
            Lifecycle::Leaving | Lifecycle::Left | Lifecycle::Evicted | Lifecycle::Refused => {
                self.space.compactor.close();
            }
        }
        let mut more = if self.may_submit() { self.space.compactor.step() } else { More::No };
        if self.space.compactor.read_from(self.reader.cache()) {
            more = More::Yes;
        }
        if self.link.is_up() && !self.shutdown.quiescing && self.space.compact_at <= now {
            self.space.send_compaction_messages(&mut self.link);
        }
        more
    }

    /// The time at which a message is due, if it can be sent. Otherwise the next event is the
    /// answer to an earlier one.
    pub(in crate::client::mount) fn compaction_timeout(&self) -> Option<Instant> {
        let can = |kind| self.link.can_send(kind);
        let waits = self.space.compactor.ready().is_some() && can(Kind::CompactReady)
            || self.space.compactor.has_result() && can(Kind::Compacted);
        (waits && self.link.is_up() && !self.shutdown.quiescing).then_some(self.space.compact_at)
    }

    /// Handles the answer to a compaction message.
    pub(in crate::client::mount) fn on_compaction_answered(
        &mut self,
        now: Instant,
        kind: Kind,
        error: Option<ErrorCode>,
    ) -> Result<(), Violation> {
        match kind {
            Kind::CompactReady => self.space.compactor.handle_ready_answered(error),
            Kind::Compacted => self.space.compactor.handle_result_answered(error),
            _ => return Err(Violation),
        }
        if error.is_some() {
            self.space.compact_at = now.plus(self.config.timing.retry);
        }
        Ok(())
    }
}
