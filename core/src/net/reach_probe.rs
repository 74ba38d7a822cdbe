//! Reachability probes: a greeting that opens no session, and shows a voter that this node can
//! reach it.
//!
//! ```text
//!   Idle --probe--> Greeting --welcome--> Over --poll_close--> Idle
//!                      |                   ^
//!                      +-------------------+  closed, timeout, refused, malformed
//! ```
//!
//! # Invariants
//!
//! * There is at most one connection. It ends with the welcome or at the greeting timeout.
//! * The buffers are sized for greeting records only.
//!
//! The caller decides which voter to probe, and when.

use super::client_greeting::ClientGreeting;
use super::framed_stream::FramedStream;
use super::greeting::Admitted;
use super::{Cluster, End, Timing};
use crate::arena::{Arena, ArenaFull};
use crate::format::Term;
use crate::format::wire::RecordHeader;
use crate::format::wire::greeting::{GREETING_BYTES_MAX, Greeting, Machine, RANDOM_BYTES, Role};
use outrider_hal::{Instant, StreamId};

/// Size of the largest greeting record.
const RECORD_BYTES: u32 = (GREETING_BYTES_MAX + size_of::<RecordHeader>()) as u32;

/// The configuration of a reachability probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReachProbeConfig {
    /// The parameters on which both ends must agree.
    pub cluster: Cluster,
    /// Timeouts and intervals.
    pub timing: Timing,
    /// A random value, new for each mount. A voter uses it to distinguish the mounts that probe it.
    pub nonce: [u8; 16],
    /// The machine and boot on which the mount runs.
    pub machine: Machine,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    Idle,
    Greeting(ClientGreeting),
    Over(End),
}

/// Sends one node's reachability probes to one voter.
pub struct ReachProbe<'m> {
    config: ReachProbeConfig,
    framed: FramedStream<'m>,
    phase: Phase,
    stream: Option<StreamId>,
    /// Number of connections made.
    attempt: u64,
    /// Deadline for the greeting.
    deadline: Instant,
    leader_term: Option<Term>,
}

impl<'m> ReachProbe<'m> {
    /// Carves the probe's buffers from `arena`.
    pub fn carve(
        arena: &mut Arena<'m>,
        config: ReachProbeConfig,
    ) -> Result<ReachProbe<'m>, ArenaFull> {
        let recv = arena.slice(RECORD_BYTES, |_| 0)?;
        // Space for the hello and the proof.
        let send = arena.slice(2 * RECORD_BYTES, |_| 0)?;
        Ok(ReachProbe {
            config,
            framed: FramedStream::new(recv, send),
            phase: Phase::Idle,
            stream: None,
            attempt: 0,
            deadline: Instant(0),
            leader_term: None,
        })
    }

    /// Starts a probe on a new connection to the voter. `lost` is the newest term that has admitted
    /// the mount.
    ///
    /// # Panics
    ///
    /// If there is already a connection. Close it first.
    pub fn start(
        &mut self,
        now: Instant,
        stream: StreamId,
        lost: Term,
        random: [u8; RANDOM_BYTES],
    ) {
        assert!(self.is_idle(), "a connection is still open");
        self.attempt += 1;
        let greeting = Greeting {
            role: Role::ReachProbe,
            farewell: false,
            read_only: false,
            nonce: self.config.nonce,
            client: None,
            term: lost,
            received: 0,
            attempt: self.attempt,
            machine: self.config.machine,
            requests_max: 0,
        };
        let cluster = &self.config.cluster;
        let handshake = ClientGreeting::begin(now, cluster, &greeting, random, &mut self.framed);
        self.stream = Some(stream);
        self.leader_term = None;
        self.deadline = now.plus(self.config.timing.greeting);
        self.phase = Phase::Greeting(handshake);
    }

    /// Returns true if there is no connection, so that a probe may be started.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Idle)
    }

    /// Closes the connection, if any.
    pub fn disconnect(&mut self) {
        self.end(End::Dropped);
    }

    /// Reports that the peer or the network closed the connection.
    pub fn closed(&mut self, stream: StreamId) {
        if self.stream == Some(stream) {
            self.end(End::Closed);
        }
    }

    /// Returns the voter's term if it answered the last probe as the leader. It has then rewritten
    /// its quorum block before it answered.
    #[must_use]
    pub fn leader_term(&self) -> Option<Term> {
        self.leader_term
    }

    /// Returns true if `stream` is this probe's connection.
    #[must_use]
    pub fn has(&self, stream: StreamId) -> bool {
        self.stream == Some(stream)
    }

    /// Returns the buffer for the next received bytes. It is empty while no more input can be
    /// accepted.
    pub fn recv_space(&mut self, stream: StreamId) -> &mut [u8] {
        match (self.has(stream), &self.phase) {
            (true, Phase::Greeting(_)) => self.framed.recv_space(),
            (true, Phase::Idle | Phase::Over(_)) | (false, _) => &mut [],
        }
    }

    /// Reports that `len` bytes were written to the start of the buffer just returned by
    /// `recv_space`.
    pub fn received(&mut self, now: Instant, stream: StreamId, len: usize) {
        if !self.has(stream) {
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
        match (self.has(stream), &self.phase) {
            (true, Phase::Greeting(_)) => self.framed.send_bytes(),
            (true, Phase::Idle | Phase::Over(_)) | (false, _) => &[],
        }
    }

    /// Reports that the first `len` bytes of `send_bytes` were sent.
    pub fn sent(&mut self, stream: StreamId, len: usize) {
        if self.has(stream) {
            self.framed.on_sent(len);
        }
    }

    /// Ends the connection if the greeting has timed out.
    pub fn step(&mut self, now: Instant) {
        if self.poll_timeout().is_some_and(|deadline| deadline <= now) {
            self.end(End::GreetingTimeout);
        }
    }

    /// Returns the time at which `step` must be called even if no event occurs.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        match self.phase {
            Phase::Greeting(_) => Some(self.deadline),
            Phase::Idle | Phase::Over(_) => None,
        }
    }

    /// Returns a connection that has ended and must be closed, with the reason. The reason is
    /// [`End::ProbeAnswered`] if the voter answered the probe.
    pub fn poll_close(&mut self) -> Option<(StreamId, End)> {
        let Phase::Over(end) = self.phase else {
            return None;
        };
        self.phase = Phase::Idle;
        self.stream.take().map(|stream| (stream, end))
    }

    fn end(&mut self, end: End) {
        match self.phase {
            Phase::Idle | Phase::Over(_) => {}
            Phase::Greeting(_) => self.phase = Phase::Over(end),
        }
    }

    fn advance(&mut self, now: Instant) -> Result<(), End> {
        let Phase::Greeting(handshake) = &mut self.phase else { return Ok(()) };
        let admitted = handshake.advance(now, &self.config.cluster, &mut self.framed)?;
        let Some(Admitted { term, .. }) = admitted else { return Ok(()) };
        self.leader_term = (term != Term::NONE).then_some(term);
        Err(End::ProbeAnswered)
    }
}
