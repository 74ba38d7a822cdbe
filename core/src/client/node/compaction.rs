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
use crate::node::Next;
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
        &self,
        now: Instant,
        mount: Conditions,
        engine: &mut Engine<'_>,
        link: &mut Link<'_>,
    ) -> Next {
        let compactor = &mut engine.compactor;
        if !matches!(mount.lifecycle, Lifecycle::Joining | Lifecycle::Mounted) {
            compactor.close();
        }
        let mut next = if mount.may_submit { compactor.step().into() } else { Next::Idle };
        next |= Next::again_if(compactor.read_from(engine.reader.cache()));
        if now < self.retry_at {
            return next | Next::At(self.retry_at);
        }
        if link.is_up() && !mount.is_quiescing {
            send_messages(compactor, link);
        }
        next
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
