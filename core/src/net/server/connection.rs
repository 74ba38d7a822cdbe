//! The state of one server connection, from its first record to its last.

use crate::format::wire::greeting::RANDOM_BYTES;
use crate::net::End;
use crate::net::framed_stream::FramedStream;
use crate::net::greeting::Responder;
use outrider_hal::{Instant, StreamId};

#[derive(Debug, Clone, Copy)]
pub(super) enum Phase {
    Free,
    Hello { random: [u8; RANDOM_BYTES] },
    Proof(Responder),
    Admission { responder: Responder, reported: bool },
    Refusing(End),
    Open { member: u16 },
    Over(End),
}

impl Phase {
    /// Returns true if the connection is unauthenticated, so that a new connection may displace it.
    pub(super) fn is_displaceable(&self) -> bool {
        match self {
            Phase::Hello { .. } | Phase::Proof(_) | Phase::Refusing(_) => true,
            Phase::Free | Phase::Admission { .. } | Phase::Open { .. } | Phase::Over(_) => false,
        }
    }
}

/// A connection slot.
pub(super) struct Slot<'m> {
    pub(super) stream: StreamId,
    pub(super) phase: Phase,
    pub(super) framed: FramedStream<'m>,
    /// Deadline for the greeting, or for lingering after a refusal.
    pub(super) deadline: Instant,
}

impl Slot<'_> {
    /// Marks the connection as ended. A refusal in progress remains the reason.
    pub(super) fn end(&mut self, end: End) {
        self.phase = match self.phase {
            Phase::Free => Phase::Free,
            Phase::Over(reason) | Phase::Refusing(reason) => Phase::Over(reason),
            Phase::Hello { .. }
            | Phase::Proof(_)
            | Phase::Admission { .. }
            | Phase::Open { .. } => Phase::Over(end),
        };
    }

    /// Sends a final record and lingers so that the peer can read it. Closing immediately with
    /// unread input would discard the record.
    pub(super) fn refuse(&mut self, now: Instant, record: &[u8], linger: Instant, end: End) {
        self.framed.discard();
        let fits = self.framed.push(now, record, &[]);
        assert!(fits, "the buffer holds challenge and welcome");
        self.deadline = linger;
        self.phase = Phase::Refusing(end);
    }
}
