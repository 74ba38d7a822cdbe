//! Scheduling of remote compaction, and its messages to the leader.
//!
//! # Invariants
//!
//! * Compaction has the lowest priority: in a step it runs after operations, transactions and
//!   locks, and its block requests are submitted only when there are no others.
//! * The farewell is sent only when no compaction is in flight.

use crate::client::compact::Compactor;
use crate::client::mount::link::Link;
use crate::client::mount::{Lifecycle, Mount, Violation};
use crate::format::wire::message::ClientRequest;
use crate::format::wire::{ErrorCode, Kind};
use crate::node::More;
use outrider_hal::Instant;

impl Mount<'_> {
    /// Advances the compactions, and reports their results.
    pub(crate) fn step_compaction(&mut self, now: Instant) -> More {
        match self.lifecycle {
            Lifecycle::Joining | Lifecycle::Mounted => {}
            Lifecycle::Leaving | Lifecycle::Left | Lifecycle::Evicted | Lifecycle::Refused => {
                self.engine.compactor.close();
            }
        }
        let mut more = if self.may_submit() { self.engine.compactor.step() } else { More::No };
        if self.engine.compactor.read_from(self.engine.reader.cache()) {
            more = More::Yes;
        }
        if self.link.is_up() && !self.shutdown.quiescing && self.space.compact_at <= now {
            send_messages(&mut self.engine.compactor, &mut self.link);
        }
        more
    }

    /// The time at which a message is due, if it can be sent. Otherwise the next event is the
    /// answer to an earlier one.
    pub(crate) fn compaction_timeout(&self) -> Option<Instant> {
        let can = |kind| self.link.can_send(kind);
        let waits = self.engine.compactor.ready().is_some() && can(Kind::CompactReady)
            || self.engine.compactor.has_result() && can(Kind::Compacted);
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
            Kind::CompactReady => self.engine.compactor.handle_ready_answered(error),
            Kind::Compacted => self.engine.compactor.handle_result_answered(error),
            _ => return Err(Violation),
        }
        if error.is_some() {
            self.space.compact_at = self.engine.retry_time(now);
        }
        Ok(())
    }
}

fn send_messages(compactor: &mut Compactor<'_>, link: &mut Link<'_>) {
    if let Some(ready) = compactor.ready()
        && link.send(&ClientRequest::CompactReady(ready))
    {
        compactor.handle_ready_sent();
    }
    if link.can_send(Kind::Compacted)
        && let Some(result) = compactor.result()
        && link.send(&ClientRequest::Compacted(result))
    {
        compactor.handle_result_sent();
    }
}
