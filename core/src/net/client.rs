//! A client's session with the current leader.
//!
//! ```text
//!   Idle --connect--> Greeting --> Open
//!    ^                   |          |      refused, timeout, closed, protocol violation,
//!    |                   v          v      disconnect, farewell answered
//!    +----poll_close--- Over <------+
//! ```
//!
//! # Invariants
//!
//! * There is at most one connection, so the old one is closed before another server is greeted.
//! * Messages are exchanged only with a server of `term`, the newest term that has admitted this
//!   client. A server of an older term is refused. Admission in a newer term renews the session:
//!   requests taken from the old server can no longer be answered, and none of its remaining
//!   messages is offered.
//! * `client` is set by the first welcome, and only `restart` changes it.
//!
//! The caller finds the leader and decides when to reconnect.

use super::client_greeting::ClientGreeting;
use super::framed_stream::{BufferLimits, FramedStream};
use super::greeting::Admitted;
use super::session::{
    Incoming, NotSent, RequestId, Session, SessionLimits, Sessions, Stale, Ticket,
};
use super::{Cluster, End, ProtocolViolation, Timing};
use crate::arena::{Arena, ArenaFull};
use crate::format::quorum::Incarnation;
use crate::format::wire::blocks::PackedBlocks;
use crate::format::wire::greeting::{FEATURE_ENCRYPTION, Greeting, Machine, RANDOM_BYTES, Role};
use crate::format::wire::message::{Client, ClientAnswer, ClientRequest, Outcome, Server};
use crate::format::wire::{Kind, Part};
use crate::format::{ClientId, Term};
use crate::mutant;
use outrider_hal::{Instant, StreamId};

mod reload;

/// Sizes of a client's session and its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientSessionLimits {
    /// The session's window sizes.
    pub session: SessionLimits,
    /// The connection's buffer sizes.
    pub buffers: BufferLimits,
}

/// The configuration of a client's session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientSessionConfig {
    /// The parameters on which both ends must agree.
    pub cluster: Cluster,
    /// Timeouts and intervals.
    pub timing: Timing,
    /// The purpose of the session's connections.
    pub role: Role,
    /// A random value, new for each mount.
    pub nonce: [u8; 16],
    /// The machine and boot on which the client runs.
    pub machine: Machine,
    /// The mount is read-only.
    pub read_only: bool,
}

/// An event of a client's session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientSessionEvent {
    /// A server has admitted the client.
    Up {
        /// The server's term.
        term: Term,
        /// The client's id.
        client: ClientId,
        /// True if the session was renewed, because this is the first server or a different one
        /// than before. Such an event is reported even if the connection has ended since.
        renewed: bool,
    },
    /// A message is ready at the head. Reported once per message.
    Message,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    Idle,
    Greeting(ClientGreeting),
    Open,
    Over(End),
}

/// A client's session and its connection, if any.
pub struct ClientSession<'m> {
    config: ClientSessionConfig,
    client: Option<ClientId>,
    /// The newest term that has admitted this client.
    term: Term,
    /// The term of the current session; `Term::NONE` before the first welcome.
    session_term: Term,
    attempt: u64,
    session: Session<'m, Client>,
    framed: FramedStream<'m>,
    phase: Phase,
    stream: Option<StreamId>,
    /// The features negotiated with the last server.
    features: u64,
    /// Deadline for the greeting.
    deadline: Instant,
    /// The answer to the farewell was taken.
    farewell_done: bool,
    up: Option<ClientSessionEvent>,
    message_reported: bool,
}

impl<'m> ClientSession<'m> {
    /// Carves a session.
    ///
    /// # Panics
    ///
    /// If the limits or the timing are not valid.
    pub fn carve(
        arena: &mut Arena<'m>,
        limits: &ClientSessionLimits,
        config: ClientSessionConfig,
    ) -> Result<ClientSession<'m>, ArenaFull> {
        assert!(limits.buffers.is_valid() && config.timing.is_valid());
        Ok(ClientSession {
            config,
            client: None,
            term: Term::NONE,
            session_term: Term::NONE,
            attempt: 0,
            session: Sessions::carve::<Client>(arena, limits.session, 1)?.next(),
            framed: FramedStream::new(
                arena.slice(limits.buffers.recv_bytes, |_| 0)?,
                arena.slice(limits.buffers.send_bytes, |_| 0)?,
            ),
            phase: Phase::Idle,
            stream: None,
            features: 0,
            deadline: Instant(0),
            farewell_done: false,
            up: None,
            message_reported: false,
        })
    }

    /// Records the incarnation, read from its quorum block, of the server to be greeted next.
    pub fn set_server_incarnation(&mut self, server: Incarnation) {
        self.config.cluster.server = server;
    }

    /// Offers encryption in all later greetings.
    pub fn offer_encryption(&mut self) {
        self.config.cluster = self.config.cluster.with_encryption(true);
    }

    /// Returns true if the last server that admitted the client did so with encryption.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.has_features(FEATURE_ENCRYPTION)
    }

    /// Starts the greeting on a new connection.
    ///
    /// # Panics
    ///
    /// If there is already a connection. Close it first.
    pub fn connect(&mut self, now: Instant, stream: StreamId, random: [u8; RANDOM_BYTES]) {
        assert!(self.is_idle(), "a connection is still open");
        self.attempt += 1;
        let greeting = Greeting {
            role: self.config.role,
            farewell: self.session.is_leaving(),
            read_only: self.config.read_only,
            nonce: self.config.nonce,
            client: self.client,
            term: self.session_term,
            received: self.session.received(),
            attempt: self.attempt,
            machine: self.config.machine,
            requests_max: self.session.limits().own_requests_max,
        };
        let cluster = &self.config.cluster;
        let handshake = ClientGreeting::begin(now, cluster, &greeting, random, &mut self.framed);
        self.stream = Some(stream);
        self.deadline = now.plus(self.config.timing.greeting);
        self.phase = Phase::Greeting(handshake);
    }

    /// Restarts as a new client after an eviction or a farewell, with a new nonce, no id and no
    /// messages. Servers of older terms are still refused.
    ///
    /// # Panics
    ///
    /// If there is a connection. Close it first.
    pub fn restart(&mut self, nonce: [u8; 16]) {
        assert!(self.is_idle(), "a connection is still open");
        self.config.nonce = nonce;
        self.client = None;
        self.session_term = Term::NONE;
        self.attempt = 0;
        self.farewell_done = false;
        self.session.clear();
    }

    /// Discards all messages after an eviction, when only a farewell remains to be sent. The client
    /// keeps its identity.
    ///
    /// # Panics
    ///
    /// If there is a connection. Close it first.
    pub fn discard_messages(&mut self) {
        assert!(self.is_idle(), "a connection is still open");
        self.session_term = Term::NONE;
        self.session.clear();
    }

    /// Closes the connection, if any. The session persists.
    pub fn disconnect(&mut self) {
        self.end(End::Dropped);
    }

    /// Reports that the peer or the network closed the connection.
    pub fn closed(&mut self, stream: StreamId) {
        if self.stream == Some(stream) {
            self.end(End::Closed);
        }
    }

    /// Returns true if there is no connection, so that `connect` may be called.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Idle)
    }

    /// Returns true if the connection is open for messages.
    #[must_use]
    pub fn is_up(&self) -> bool {
        matches!(self.phase, Phase::Open)
    }

    /// Returns true if all of `features` were negotiated with the last server that admitted the
    /// client.
    #[must_use]
    pub fn has_features(&self, features: u64) -> bool {
        self.features & features == features
    }

    /// Returns true if the farewell was answered, which permanently ends the session.
    #[must_use]
    pub fn is_farewell_done(&self) -> bool {
        self.farewell_done
    }

    /// Returns the newest term that has admitted this client.
    #[must_use]
    pub fn term(&self) -> Term {
        self.term
    }

    /// Returns the client's id, once a server has assigned one.
    #[must_use]
    pub fn client(&self) -> Option<ClientId> {
        self.client
    }

    /// Returns the buffer for the next received bytes. It is empty while no more input can be
    /// accepted.
    pub fn recv_space(&mut self, stream: StreamId) -> &mut [u8] {
        match (self.stream == Some(stream), &self.phase) {
            (true, Phase::Greeting(_) | Phase::Open) => self.framed.recv_space(),
            (true, Phase::Idle | Phase::Over(_)) | (false, _) => &mut [],
        }
    }

    /// Reports that `len` bytes were written to the start of the buffer just returned by
    /// `recv_space`.
    pub fn received(&mut self, now: Instant, stream: StreamId, len: usize) {
        if self.stream != Some(stream) {
            return;
        }
        self.framed.on_received(len);
        if let Err(end) = self.advance(now) {
            self.end(end);
        }
    }

    /// Returns the next bytes to send.
    #[must_use]
    pub fn send_bytes(&self, stream: StreamId) -> &[u8] {
        match (self.stream == Some(stream), &self.phase) {
            (true, Phase::Greeting(_) | Phase::Open) => self.framed.send_bytes(),
            (true, Phase::Idle | Phase::Over(_)) | (false, _) => &[],
        }
    }

    /// Reports that the first `len` bytes of `send_bytes` were sent.
    pub fn sent(&mut self, stream: StreamId, len: usize) {
        if self.stream == Some(stream) {
            self.framed.on_sent(len);
        }
    }

    /// Handles timeouts and fills the send buffer. Call this after any other call that may have
    /// produced work.
    pub fn step(&mut self, now: Instant) {
        if let Err(end) = self.try_step(now) {
            self.end(end);
        }
    }

    fn try_step(&mut self, now: Instant) -> Result<(), End> {
        match self.phase {
            Phase::Idle | Phase::Over(_) => Ok(()),
            Phase::Greeting(_) if self.deadline <= now => Err(End::GreetingTimeout),
            Phase::Greeting(_) => self.advance(now),
            Phase::Open => {
                self.framed.advance(now, &mut self.session)?;
                self.framed.check_idle_timeout(now, &self.config.timing)?;
                self.framed.fill(now, &self.config.timing, &mut self.session);
                self.finish_farewell(now)
            }
        }
    }

    /// Returns the time at which `step` must be called even if no event occurs.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        match self.phase {
            Phase::Idle | Phase::Over(_) => None,
            Phase::Greeting(_) => Some(self.deadline),
            Phase::Open => Some(self.framed.deadline(&self.config.timing)),
        }
    }

    /// Returns the time at which the server becomes suspect unless input arrives first, or `None`
    /// if the connection is not open. Call this after `step`.
    #[must_use]
    pub fn suspect_at(&self) -> Option<Instant> {
        self.is_up().then(|| self.framed.suspect_at(&self.config.timing))
    }

    /// Returns the next event.
    pub fn poll_event(&mut self) -> Option<ClientSessionEvent> {
        if let Some(up) = self.up.take() {
            return Some(up);
        }
        if self.message_reported || !self.is_up() || self.framed.message().is_none() {
            return None;
        }
        self.message_reported = true;
        Some(ClientSessionEvent::Message)
    }

    /// Returns a connection that has ended and must be closed, with the reason. The session is idle
    /// afterwards.
    pub fn poll_close(&mut self) -> Option<(StreamId, End)> {
        let Phase::Over(end) = self.phase else {
            return None;
        };
        self.phase = Phase::Idle;
        self.stream.take().map(|stream| (stream, end))
    }

    /// Returns the number of messages kept for retransmission.
    #[must_use]
    pub fn resend_queue_len(&self) -> usize {
        self.session.resend_queue_len()
    }

    /// Returns the message at the head. It stays there until it is taken or the connection ends.
    #[must_use]
    pub fn head(&self) -> Option<Incoming<'_, Server>> {
        if self.is_up() { self.framed.head::<Client>() } else { None }
    }

    /// If a block frame is at the head, passes it to `use_blocks`, takes it and returns true.
    pub fn take_blocks(&mut self, now: Instant, use_blocks: impl FnOnce(PackedBlocks<'_>)) -> bool {
        let Some(blocks) = self.framed.blocks().filter(|_| self.is_up()) else { return false };
        use_blocks(blocks);
        self.framed.consume();
        if let Err(end) = self.framed.advance(now, &mut self.session) {
            self.end(end);
        }
        true
    }

    /// Takes the message at the head.
    pub fn take(&mut self, now: Instant) -> Option<Ticket> {
        if !self.is_up() {
            return None;
        }
        let part = self.framed.message()?.part;
        let ticket = self.framed.take(now, &mut self.session)?;
        self.farewell_done |= ticket.kind().is_last() && part == Part::Answer(None);
        self.message_reported = false;
        if let Err(end) = self.framed.advance(now, &mut self.session) {
            self.end(end);
        }
        Some(ticket)
    }

    /// Reports that the outcome of this message is recorded.
    pub fn recorded(&mut self, ticket: Ticket) {
        self.session.recorded(ticket);
    }

    /// Checks that a request of this kind can be sent.
    pub fn can_request(&self, kind: Kind) -> Result<(), NotSent> {
        if self.farewell_done { Err(NotSent::Leaving) } else { self.session.can_request(kind) }
    }

    /// Queues a request for the current or a future leader.
    pub fn request(&mut self, request: &ClientRequest<'_>) -> Result<RequestId, NotSent> {
        if self.farewell_done { Err(NotSent::Leaving) } else { self.session.request(request) }
    }

    /// Answers a request that was taken.
    ///
    /// # Panics
    ///
    /// If the request was already answered, or the answer is of a different kind.
    pub fn answer(
        &mut self,
        ticket: Ticket,
        outcome: &Outcome<ClientAnswer<'_>>,
    ) -> Result<(), Stale> {
        self.session.answer(ticket, outcome)
    }

    fn end(&mut self, end: End) {
        match self.phase {
            Phase::Idle | Phase::Over(_) => {}
            Phase::Greeting(_) | Phase::Open => {
                // The server may close the connection as soon as it has the acknowledgement.
                self.phase = Phase::Over(if self.farewell_done { End::Farewell } else { end });
                // Keep a renewal event: the owner must learn that the previous term's requests were
                // dropped before it makes new ones.
                self.up =
                    self.up.filter(|up| matches!(up, ClientSessionEvent::Up { renewed: true, .. }));
                self.message_reported = false;
            }
        }
    }

    fn advance(&mut self, now: Instant) -> Result<(), End> {
        loop {
            match self.phase {
                Phase::Idle | Phase::Over(_) => return Ok(()),
                Phase::Greeting(mut handshake) => {
                    let admitted =
                        handshake.advance(now, &self.config.cluster, &mut self.framed)?;
                    self.phase = Phase::Greeting(handshake);
                    let Some(admitted) = admitted else { return Ok(()) };
                    self.on_admitted(now, &admitted)?;
                }
                Phase::Open => return self.framed.advance(now, &mut self.session),
            }
        }
    }

    fn on_admitted(&mut self, now: Instant, admitted: &Admitted) -> Result<(), End> {
        let Admitted { term, features, admission, keys } = *admitted;
        self.features = features;
        let renewed = match self.config.role {
            Role::ReachProbe => return Err(End::ProbeAnswered),
            Role::Admin => true,
            Role::Mount => self.renews(term, admission.client, admission.fresh)?,
        };
        if admission.requests_max > self.session.limits().peer_requests_max {
            return Err(ProtocolViolation::Window.into());
        }
        if renewed {
            self.session.renew();
        }
        if renewed && admission.received != 0 {
            return Err(ProtocolViolation::Resume.into());
        }
        self.session.resume(admission.received)?;
        self.term = term;
        self.session_term = term;
        self.client = Some(admission.client).filter(|client| *client != ClientId(0));
        self.framed.rekey(now, keys.to_client, keys.to_server);
        self.framed.set_features(features);
        self.phase = Phase::Open;
        let renewed = renewed || self.up.is_some();
        self.up = Some(ClientSessionEvent::Up { term, client: admission.client, renewed });
        Ok(())
    }

    /// Checks that this server is acceptable. Returns true if the session must be renewed.
    fn renews(&self, term: Term, client: ClientId, fresh: bool) -> Result<bool, End> {
        let is_old = term < self.term;
        mutant!(GrantOfOldTerm => let is_old = false);
        if is_old {
            return Err(End::OldTerm(term));
        }
        if client == ClientId(0) || self.client.is_some_and(|known| known != client) {
            return Err(ProtocolViolation::Identity.into());
        }
        // Within a term, a server drops a session only after it has answered the farewell.
        if term == self.session_term && fresh && !self.session.is_leaving() {
            return Err(ProtocolViolation::Resume.into());
        }
        Ok(term != self.session_term || fresh)
    }

    /// Ends the connection once the answer to the farewell is taken, recorded and acknowledged.
    fn finish_farewell(&mut self, now: Instant) -> Result<(), End> {
        let ack = self.session.ack();
        if !self.farewell_done || ack != self.session.received() {
            return Ok(());
        }
        if self.framed.ack_sent() != ack {
            self.framed.push_ack(now, ack);
        }
        let flushed = self.framed.ack_sent() == ack && self.framed.send_bytes().is_empty();
        if flushed { Err(End::Farewell) } else { Ok(()) }
    }
}
