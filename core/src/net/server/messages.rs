//! The owner's interface to established sessions: list them, take messages, and send requests and
//! answers.

use super::ServerSessions;
use super::member::{Occupant, SessionId};
use crate::format::ClientId;
use crate::format::wire::message::{Client, Outcome, Server, ServerAnswer, ServerRequest};
use crate::format::wire::{Kind, Message, PAYLOAD_BYTES_MAX};
use crate::net::session::{Incoming, NotSent, RequestId, Session, Stale, Ticket};
use outrider_hal::Instant;

impl ServerSessions<'_> {
    /// Returns the client of a session, or `None` for an admin session or one that has ended.
    #[must_use]
    pub fn client(&self, id: SessionId) -> Option<ClientId> {
        match self.members[self.member(id)?].occupant {
            Occupant::Client(client) => Some(client),
            Occupant::Vacant | Occupant::Admin => None,
        }
    }

    /// Returns all client sessions.
    pub fn sessions(&self) -> impl Iterator<Item = (SessionId, ClientId)> {
        self.members.iter().enumerate().filter_map(|(index, member)| match member.occupant {
            Occupant::Client(client) => Some((member.id(index), client)),
            Occupant::Vacant | Occupant::Admin => None,
        })
    }

    /// Returns true if the session has a connection.
    #[must_use]
    pub fn is_up(&self, id: SessionId) -> bool {
        self.member(id).is_some_and(|index| self.members[index].slot.is_some())
    }

    /// Returns the last time the session's peer was both responsive and taking the messages sent to
    /// it.
    #[must_use]
    pub fn last_seen(&self, id: SessionId) -> Option<Instant> {
        let member = &self.members[self.member(id)?];
        Some(
            member
                .slot
                .map_or(member.last_seen, |slot| self.slots[usize::from(slot)].framed.last_seen()),
        )
    }

    /// Returns the number of messages kept for retransmission in a session.
    #[must_use]
    pub fn resend_queue_len(&self, id: SessionId) -> usize {
        self.member(id).map_or(0, |index| self.members[index].session.resend_queue_len())
    }

    /// Returns the message at the head of a session. It stays there until it is taken or the
    /// connection ends.
    #[must_use]
    pub fn head(&self, id: SessionId) -> Option<Incoming<'_, Client>> {
        let slot = self.members[self.member(id)?].slot?;
        self.slots[usize::from(slot)].framed.head::<Server>()
    }

    /// Like [`head`](Self::head), but the payload is copied to `buffer`, so that the message can be
    /// used after it is taken.
    #[must_use]
    pub fn copy_head<'b>(
        &self,
        id: SessionId,
        buffer: &'b mut [u8; PAYLOAD_BYTES_MAX],
    ) -> Option<Incoming<'b, Client>> {
        let slot = self.members[self.member(id)?].slot?;
        let message = self.slots[usize::from(slot)].framed.message()?;
        let payload = &mut buffer[..message.payload.len()];
        payload.copy_from_slice(message.payload);
        let Message { seq, request, kind, part, .. } = message;
        Session::<Server>::parse(&Message { seq, request, kind, part, payload }).ok()
    }

    /// Takes the message at the head of a session.
    pub fn take(&mut self, now: Instant, id: SessionId) -> Option<Ticket> {
        let member = &mut self.members[self.member(id)?];
        let slot = usize::from(member.slot?);
        let ticket = self.slots[slot].framed.take(now, &mut member.session)?;
        member.message_reported = false;
        self.advance_or_end(now, slot);
        Some(ticket)
    }

    /// Reports that the outcome of this message is recorded.
    pub fn recorded(&mut self, id: SessionId, ticket: Ticket) {
        if let Some(index) = self.member(id) {
            self.members[index].session.recorded(ticket);
        }
    }

    /// Checks that a request of this kind can be sent.
    pub fn can_request(&self, id: SessionId, kind: Kind) -> Result<(), NotSent> {
        let index = self.member(id).ok_or(NotSent::NotConnected)?;
        self.members[index].session.can_request(kind)
    }

    /// Queues a request for a client, which need not be connected.
    pub fn request(
        &mut self,
        id: SessionId,
        request: &ServerRequest<'_>,
    ) -> Result<RequestId, NotSent> {
        let index = self.member(id).ok_or(NotSent::NotConnected)?;
        self.members[index].session.request(request)
    }

    /// Sends a block frame before all queued messages, if the client is connected and supports
    /// them. `fill` writes the payload, and returns its length, or 0 for no frame.
    pub fn send_blocks(
        &mut self,
        now: Instant,
        id: SessionId,
        fill: impl FnOnce(&mut [u8]) -> usize,
    ) {
        if let Some(slot) = self.member(id).and_then(|index| self.members[index].slot) {
            self.slots[usize::from(slot)].framed.push_blocks(now, fill);
        }
    }

    /// Answers a request that was taken. The answer to a farewell is the last message that a client
    /// receives.
    ///
    /// # Panics
    ///
    /// If the request was already answered, or the answer is of a different kind.
    pub fn answer(
        &mut self,
        id: SessionId,
        ticket: Ticket,
        outcome: &Outcome<ServerAnswer<'_>>,
    ) -> Result<(), Stale> {
        let index = self.member(id).ok_or(Stale)?;
        let member = &mut self.members[index];
        member.session.answer(ticket, outcome)?;
        member.farewell_done |= ticket.kind().is_last() && outcome.error().is_none();
        Ok(())
    }
}
