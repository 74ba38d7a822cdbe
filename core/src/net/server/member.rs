//! An entry of the server's session table: a session and its occupant.

use crate::format::ClientId;
use crate::format::wire::Message;
use crate::format::wire::greeting::Greeting;
use crate::format::wire::message::Server;
use crate::net::framed_stream::FramedStream;
use crate::net::session::Session;
use crate::net::{End, ProtocolViolation};
use outrider_hal::Instant;

/// Identifies a session. An id is never reused during the lifetime of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId {
    pub(super) index: u16,
    pub(super) generation: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Occupant {
    Vacant,
    Client(ClientId),
    Admin,
}

/// An entry of the session table.
pub(super) struct Member<'m> {
    pub(super) session: Session<'m, Server>,
    pub(super) generation: u32,
    pub(super) occupant: Occupant,
    pub(super) nonce: [u8; 16],
    pub(super) attempt: u64,
    /// The slot of the session's connection.
    pub(super) slot: Option<u16>,
    /// The reason why the last connection ended.
    pub(super) end: End,
    /// The connection state last reported to the owner.
    pub(super) up_reported: bool,
    pub(super) message_reported: bool,
    /// The farewell was answered.
    pub(super) farewell_done: bool,
    /// The time at which the peer was last seen. Valid while there is no connection.
    pub(super) last_seen: Instant,
}

impl<'m> Member<'m> {
    pub(super) fn vacant(session: Session<'m, Server>) -> Member<'m> {
        Member {
            session,
            generation: 0,
            occupant: Occupant::Vacant,
            nonce: [0; 16],
            attempt: 0,
            slot: None,
            end: End::Closed,
            up_reported: false,
            message_reported: false,
            farewell_done: false,
            last_seen: Instant(0),
        }
    }

    pub(super) fn id(&self, index: usize) -> SessionId {
        SessionId { index: index as u16, generation: self.generation }
    }

    pub(super) fn occupy(&mut self, now: Instant, occupant: Occupant, greeting: &Greeting) {
        self.session.clear();
        self.occupant = occupant;
        self.nonce = greeting.nonce;
        self.attempt = greeting.attempt;
        self.last_seen = now;
    }

    pub(super) fn vacate(&mut self) {
        if self.occupant != Occupant::Vacant {
            self.generation += 1;
        }
        self.occupant = Occupant::Vacant;
        self.slot = None;
        self.up_reported = false;
        self.message_reported = false;
        self.farewell_done = false;
    }

    /// Checks that an admin connection requests only reports, a pin, or a manual fence.
    pub(super) fn check_admin(&self, line: &FramedStream<'_>) -> Result<(), End> {
        let is_forbidden = |message: Message<'_>| !message.kind.is_for_admin();
        match self.occupant == Occupant::Admin && line.message().is_some_and(is_forbidden) {
            true => Err(ProtocolViolation::NotForAdmin.into()),
            false => Ok(()),
        }
    }
}
