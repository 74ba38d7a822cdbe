//! Scheduling of remote compaction, and its messages to the leader.
//!
//! # Invariants
//!
//! * Compaction has the lowest priority: in a step it runs after operations, transactions and
//!   locks, and its block requests are submitted only when there are no others.
//! * The farewell is sent only when no compaction is in flight.

use super::conditions::Conditions;
use super::engine::Engine;
use super::link::Link;
use super::{Lifecycle, Violation};
use crate::client::compact::Compactor;
use crate::format::wire::message::ClientRequest;
use crate::format::wire::{ErrorCode, Kind};
use crate::node::More;
use outrider_hal::Instant;

/// The part of a mount that compacts for the leader.
#[derive(Debug, Default)]
pub(super) struct Compaction {
    /// No message is sent before this time, because the last one was refused.
    retry_at: Instant,
}

impl Compaction {
    /// Advances the compactions, and reports their results.
    pub(super) fn step(
        &mut self,
        now: Instant,
        mount: Conditions,
        engine: &mut Engine<'_>,
        link: &mut Link<'_>,
    ) -> More {
        match mount.lifecycle {
            Lifecycle::Joining | Lifecycle::Mounted => {}
            Lifecycle::Leaving | Lifecycle::Left | Lifecycle::Evicted | Lifecycle::Refused => {
                engine.compactor.close();
            }
        }
        let mut more = if mount.may_submit { engine.compactor.step() } else { More::No };
        if engine.compactor.read_from(engine.reader.cache()) {
            more = More::Yes;
        }
        if link.is_up() && !mount.is_quiescing && self.retry_at <= now {
            send_messages(&mut engine.compactor, link);
        }
        more
    }

    /// The time at which a message is due, if it can be sent. Otherwise the next event is the
    /// answer to an earlier one.
    pub(super) fn poll_timeout(
        &self,
        mount: Conditions,
        engine: &Engine<'_>,
        link: &Link<'_>,
    ) -> Option<Instant> {
        let can = |kind| link.can_send(kind);
        let waits = engine.compactor.ready().is_some() && can(Kind::CompactReady)
            || engine.compactor.has_result() && can(Kind::Compacted);
        (waits && link.is_up() && !mount.is_quiescing).then_some(self.retry_at)
    }

    /// Handles the answer to a compaction message.
    pub(super) fn on_answered(
        &mut self,
        now: Instant,
        kind: Kind,
        error: Option<ErrorCode>,
        engine: &mut Engine<'_>,
    ) -> Result<(), Violation> {
        match kind {
            Kind::CompactReady => engine.compactor.handle_ready_answered(error),
            Kind::Compacted => engine.compactor.handle_result_answered(error),
            _ => return Err(Violation),
        }
        if error.is_some() {
            self.retry_at = engine.retry_time(now);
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
