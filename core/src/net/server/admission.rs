//! Admission after the greeting: as a client with a session, as an admin connection, or not at all.
//!
//! The owner keeps the client records and decides which of these applies.

use super::ServerSessions;
use super::connection::{Phase, Slot};
use super::member::{Member, Occupant, SessionId};
use crate::format::ClientId;
use crate::format::wire::ErrorCode;
use crate::format::wire::greeting::{Admission, FEATURES_REQUIRED, Greeting, Role};
use crate::net::End;
use crate::net::greeting::Responder;
use outrider_hal::{Instant, StreamId};
use zerocopy::IntoBytes;

impl ServerSessions<'_> {
    /// Admits an authenticated mount as `client`. The owner must have a durable record of that id
    /// with the greeting's nonce, and must not have evicted it. If admission fails, the error is
    /// also sent to the client.
    pub fn admit(
        &mut self,
        now: Instant,
        stream: StreamId,
        client: ClientId,
    ) -> Result<SessionId, ErrorCode> {
        let (slot, responder) = self.waiting(stream).ok_or(ErrorCode::NotConnected)?;
        self.check_encryption(stream).inspect_err(|error| self.refuse(now, stream, *error))?;
        match self.find_or_create(now, responder.greeting(), client) {
            Ok((member, fresh)) => Ok(self.open(now, slot, member, &responder, fresh)),
            Err(error) => {
                self.refuse(now, stream, error);
                Err(error)
            }
        }
    }

    /// Whether the peer that is waiting for admission lacks a part of the protocol.
    #[must_use]
    pub fn is_too_old(&self, stream: StreamId) -> bool {
        self.waiting(stream).is_some_and(|(_, peer)| FEATURES_REQUIRED & !peer.features() != 0)
    }

    /// Admits an admin connection, which requests reports or a pin.
    pub fn admit_admin(&mut self, now: Instant, stream: StreamId) -> Result<SessionId, ErrorCode> {
        let (slot, responder) = self.waiting(stream).ok_or(ErrorCode::NotConnected)?;
        self.check_encryption(stream).inspect_err(|error| self.refuse(now, stream, *error))?;
        let is_admin = |member: &&Member<'_>| member.occupant == Occupant::Admin;
        let has_room = self.members.iter().filter(is_admin).count() < self.limits.admins_max.into();
        match self.vacant_member().filter(|_| has_room) {
            Some(member) => {
                self.members[member].occupy(now, Occupant::Admin, responder.greeting());
                Ok(self.open(now, slot, member, &responder, true))
            }
            None => {
                self.refuse(now, stream, ErrorCode::TooMany);
                Err(ErrorCode::TooMany)
            }
        }
    }

    /// Answers a reachability probe and ends the connection.
    pub fn answer_probe(&mut self, now: Instant, stream: StreamId) {
        let limits = self.limits.session;
        let admission = Admission {
            client: ClientId(0),
            received: 0,
            fresh: true,
            requests_max: limits.own_requests_max,
        };
        if let Some((slot, responder)) = self.waiting(stream) {
            self.dismiss_with(now, slot, &responder, Ok(&admission), End::ProbeAnswered);
        }
    }

    /// Sends `error` to a peer that is waiting for admission, and ends the connection.
    pub fn refuse(&mut self, now: Instant, stream: StreamId, error: ErrorCode) {
        if let Some((slot, responder)) = self.waiting(stream) {
            self.dismiss_with(now, slot, &responder, Err(error), End::Refusing(error));
        }
    }

    /// Returns the slot and greeting state of `stream`, if it is waiting for admission.
    pub(super) fn waiting(&self, stream: StreamId) -> Option<(usize, Responder)> {
        let index = self.slot(stream)?;
        match self.slots[index].phase {
            Phase::Admission { responder, .. } => Some((index, responder)),
            Phase::Free
            | Phase::Hello { .. }
            | Phase::Proof(_)
            | Phase::Refusing(_)
            | Phase::Open { .. }
            | Phase::Over(_) => None,
        }
    }

    /// Finds the session that a greeting resumes, or creates one. Returns its index and whether it
    /// is new.
    fn find_or_create(
        &mut self,
        now: Instant,
        greeting: &Greeting,
        client: ClientId,
    ) -> Result<(usize, bool), ErrorCode> {
        let is_this_term = greeting.term == self.term;
        if greeting.role != Role::Mount || greeting.term > self.term {
            return Err(ErrorCode::Stale);
        }
        if greeting.requests_max > self.limits.session.peer_requests_max {
            return Err(ErrorCode::Invalid);
        }
        if let Some(index) = self.find_member(client) {
            let member = &mut self.members[index];
            if greeting.nonce != member.nonce {
                return Err(ErrorCode::Invalid);
            }
            // A client that never saw this term's welcome has sent nothing in it.
            if greeting.attempt <= member.attempt || !is_this_term && member.session.received() != 0
            {
                return Err(ErrorCode::Stale);
            }
            let taken = if is_this_term { greeting.received } else { 0 };
            member.session.resume(taken).map_err(|_| ErrorCode::Invalid)?;
            member.attempt = greeting.attempt;
            return Ok((index, false));
        }
        if is_this_term && !greeting.farewell {
            return Err(ErrorCode::Evicted);
        }
        let vacant = self.vacant_member().filter(|_| !self.clients.is_full());
        let index = vacant.ok_or(ErrorCode::TooMany)?;
        self.members[index].occupy(now, Occupant::Client(client), greeting);
        self.clients.insert(client, index as u32);
        Ok((index, true))
    }

    /// Sends the welcome and attaches the session to the connection.
    fn open(
        &mut self,
        now: Instant,
        slot: usize,
        index: usize,
        responder: &Responder,
        fresh: bool,
    ) -> SessionId {
        if let Some(old) = self.members[index].slot {
            self.end(old.into(), End::Replaced);
        }
        let member = &mut self.members[index];
        let admission = Admission {
            client: match member.occupant {
                Occupant::Client(client) => client,
                Occupant::Vacant | Occupant::Admin => ClientId(0),
            },
            received: member.session.received(),
            fresh,
            requests_max: self.limits.session.own_requests_max,
        };
        let (welcome, keys) = responder.welcome(&self.config.cluster, self.term, Ok(&admission));
        let Slot { phase, framed, .. } = &mut self.slots[slot];
        let fits = framed.push(now, welcome.as_bytes(), &[]);
        assert!(fits, "the buffer holds challenge and welcome");
        framed.rekey(now, keys.to_server, keys.to_client);
        framed.set_features(responder.features());
        *phase = Phase::Open { member: index as u16 };
        member.slot = Some(slot as u16);
        member.id(index)
    }

    /// Ends a greeting with a welcome that opens no session.
    fn dismiss_with(
        &mut self,
        now: Instant,
        slot: usize,
        responder: &Responder,
        outcome: Result<&Admission, ErrorCode>,
        end: End,
    ) {
        let (welcome, _) = responder.welcome(&self.config.cluster, self.term, outcome);
        let linger = now.plus(self.config.timing.greeting);
        self.slots[slot].refuse(now, welcome.as_bytes(), linger, end);
    }
}
