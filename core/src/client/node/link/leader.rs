//! The leader link: finds the leader, connects, greets, and reconnects with backoff.
//!
//! ```text
//! searching --leader known--> connecting --connected--> greeting --admitted--> up
//!     ^                            |                        |                   |
//!     +------ after a delay -------+------------------------+-------------------+
//!     +------ at once, when a leader of a later term is seen to listen ---------+
//! ```
//!
//! # Invariants
//!
//! * There is at most one connection to a leader. An attempt that times out is abandoned; if it
//!   succeeds later, its connection is closed.
//! * A superseded leader is never waited for: an attempt, a greeting or a connection ends when the
//!   quorum blocks show that a later term listens. The old connection is closed before the new one
//!   is made.
//! * No quorum block is read while the session is up and the leader responds. While the leader is
//!   suspect, they are read until it responds again.
//! * The client connects only to a leader whose block it has seen change on its own device, and
//!   greets it with the incarnation in that block. So a leader of the original volume never serves
//!   a client of a copy, nor the reverse.
//! * After a failed attempt, the same leader is retried only once its block shows that it is alive.
//!   A new leader is tried at once.
//! * While there is no session, the client sends reachability probes to all voters.
//! * The delay doubles with each failure, up to `redial_max`, and is reset when a server answers.
//!
//! # Detecting a leader on another device
//!
//! Either of two observations proves this without a clock:
//!
//! * A server answers a probe as leader, which it does only after writing its quorum block since
//!   the probe arrived; yet on this device the block is unchanged.
//! * A server rejects the incarnation in the leader's block, and a second read still shows that
//!   incarnation. A server on this device would have written its own before it responded.
//!
//! If so, and no leader is active on this device, one device is a copy of the other. Only an
//! operator can tell which.

use super::reach_probe::{Claim, ReachProbes};
use crate::arena::{Arena, ArenaFull};
use crate::client::node::MountConfig;
#[cfg(test)]
use crate::client::node::tests;
use crate::format::layout::QUORUM_BLKNO;
use crate::format::quorum::Slot;
use crate::format::wire::ErrorCode;
use crate::format::wire::greeting::{RANDOM_BYTES, Role};
use crate::mutant;
use crate::net::{
    ClientSession, ClientSessionConfig, ClientSessionLimits, Cluster, ClusterKey, End,
};
use crate::node::{Action, Event};
use crate::quorum::{Leader, Slots, Watcher, WatcherBlocks};
use blake2::{Blake2s256, Digest};
use core::time::Duration;
use outrider_hal::{Endpoint, Instant, StreamId};

/// An attempt to connect.
#[derive(Debug, Clone, Copy)]
struct Attempt {
    number: u32,
    /// The time at which it times out.
    deadline: Instant,
}

/// The connection to the leader, and the search for one.
pub(crate) struct LeaderLink<'m> {
    pub(crate) session: ClientSession<'m>,
    pub(crate) watcher: Watcher<'m>,
    probes: ReachProbes<'m>,
    secret: [u8; 32],
    draws: u64,
    redial: Duration,
    redial_max: Duration,
    connect_timeout: Duration,
    attempt: Option<Attempt>,
    attempts: u32,
    /// The leader that was last connected to, and its block as it was then.
    tried: Option<Leader>,
    /// A leader that rejected the incarnation in its block, and when.
    mismatched: Option<(Leader, Instant)>,
    /// Consecutive failures.
    failures: u32,
    dial_at: Instant,
    /// The send time of the last greeting.
    greeted_at: Instant,
    /// The error with which the last authenticated server refused the client.
    admission_error: Option<ErrorCode>,
    /// The last server that answered lacks a part of the protocol.
    is_too_old: bool,
    /// Connections to be closed.
    closes: heapless::Deque<StreamId, 4>,
    /// The link is shut down.
    is_ended: bool,
}

impl<'m> LeaderLink<'m> {
    /// Allocates the link. Returns `None` if the timeouts are inconsistent.
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        limits: &ClientSessionLimits,
        config: &MountConfig,
        tag_base: u64,
    ) -> Result<Option<LeaderLink<'m>>, ArenaFull> {
        let volume = &config.volume;
        let session = ClientSessionConfig {
            cluster: Cluster::new(volume.fsid(), ClusterKey(volume.fields().cluster_key))
                .with_blocks()
                .with_encryption(config.encrypts || volume.settings().requires_encryption()),
            timing: config.net,
            role: Role::Mount,
            nonce: config.nonce,
            machine: config.machine,
            read_only: config.read_only,
        };
        let session = ClientSession::carve(arena, limits, session)?;
        let blocks = WatcherBlocks::carve(arena)?;
        let (area, voters) = (volume.volume(), Slots::of(volume));
        let watcher = Watcher::new(area, QUORUM_BLKNO, voters, config.quorum, tag_base, blocks);
        let Ok(watcher) = watcher else { return Ok(None) };
        let probes = ReachProbes::carve(arena, config)?;
        Ok(Some(LeaderLink {
            session,
            watcher,
            probes,
            secret: config.secret,
            draws: 0,
            redial: config.timing.redial,
            redial_max: config.timing.redial_max,
            connect_timeout: config.net.greeting,
            attempt: None,
            attempts: 0,
            tried: None,
            mismatched: None,
            failures: 0,
            dial_at: Instant(0),
            greeted_at: Instant(0),
            admission_error: None,
            is_too_old: false,
            closes: heapless::Deque::new(),
            is_ended: false,
        }))
    }

    /// The send time of the last greeting.
    pub(super) fn greeted_at(&self) -> Instant {
        self.greeted_at
    }

    /// The leader that was last greeted, as its block described it.
    pub(crate) fn greeted(&self) -> Option<Leader> {
        self.tried
    }

    /// The error from the last server that refused the client, if none has admitted it since.
    pub(crate) fn admission_error(&self) -> Option<ErrorCode> {
        self.admission_error
    }

    /// Whether the last server that answered lacks a part of the protocol.
    pub(crate) fn is_too_old(&self) -> bool {
        self.is_too_old
    }

    /// Handles admission by a leader: stops the search.
    pub(crate) fn on_admitted(&mut self) {
        self.admission_error = None;
        self.is_too_old = false;
        if self.session.is_up() {
            self.watcher.stop_polling();
        }
    }

    /// Resets the backoff, because the server has answered.
    pub(super) fn reset_backoff(&mut self) {
        self.failures = 0;
    }

    /// Closes all connections and stops the search.
    pub(crate) fn end(&mut self) {
        self.is_ended = true;
        self.watcher.stop_polling();
        self.session.disconnect();
        self.probes.end();
    }

    /// Makes no connections, but keeps reading the quorum blocks.
    pub(super) fn only_watch(&mut self) {
        self.end();
        self.watcher.start_polling();
    }

    /// Resumes the search after [`end`](Self::end).
    pub(crate) fn restart(&mut self) {
        self.is_ended = false;
        self.watcher.start_polling();
    }

    /// Searches for another leader while the current one is unresponsive, and disconnects from a
    /// superseded one.
    pub(crate) fn step(&mut self, now: Instant) {
        match self.session.suspect_at() {
            Some(at) if at <= now && !self.is_ended => self.watcher.start_polling(),
            Some(_) => self.watcher.stop_polling(),
            None => {}
        }
        if self.is_superseded() {
            self.attempt = None;
            self.session.disconnect();
        }
    }

    /// Handles a network event.
    pub(crate) fn handle(&mut self, now: Instant, event: &Event<'m>) {
        match *event {
            Event::Accepted(stream) => self.close(stream),
            Event::Connected { attempt, stream } => self.on_connected(now, attempt, stream),
            Event::ConnectFailed { attempt } => {
                self.probes.connect_failed(attempt);
                if self.attempt.take_if(|at| at.number == attempt).is_some() {
                    self.on_lost(now);
                }
            }
            Event::Received { stream, len } => match self.probes.find_mut(stream) {
                Some(probe) => probe.received(now, stream, len),
                None => self.session.received(now, stream, len),
            },
            Event::Sent { stream, len } => match self.probes.find_mut(stream) {
                Some(probe) => probe.sent(stream, len),
                None => self.session.sent(stream, len),
            },
            Event::Closed(stream) => match self.probes.find_mut(stream) {
                Some(probe) => probe.closed(stream),
                None => self.session.closed(stream),
            },
            Event::Completed(_) | Event::ListenFailed => {}
        }
    }

    fn on_connected(&mut self, now: Instant, attempt: u32, stream: StreamId) {
        let random = self.random_bytes();
        if self.probes.connected(now, attempt, stream, self.session.term(), random) {
            return;
        }
        let awaited = self.attempt.take_if(|at| at.number == attempt).is_some();
        if !awaited || self.is_ended || !self.session.is_idle() {
            return self.close(stream);
        }
        self.greeted_at = now;
        if let Some(leader) = self.tried {
            self.session.set_server_incarnation(leader.incarnation);
        }
        self.session.connect(now, stream, random);
    }

    /// Greets the peer of `stream` if a server is wanted now. Returns whether one was.
    #[cfg(test)]
    pub(crate) fn greet(&mut self, now: Instant, stream: StreamId) -> bool {
        if self.is_ended || !self.session.is_idle() || self.dial_at > now {
            return false;
        }
        let random = self.random_bytes();
        self.greeted_at = now;
        self.tried = Some(tests::LEADER);
        self.session.connect(now, stream, random);
        true
    }

    /// Queues a connection to be closed. If the queue is full, the peer has to time it out.
    fn close(&mut self, stream: StreamId) {
        let _ = self.closes.push_back(stream);
    }

    fn on_lost(&mut self, now: Instant) {
        let pause = self.redial.saturating_mul(1 << self.failures.min(16));
        self.dial_at = now.plus(pause.min(self.redial_max));
        self.failures = self.failures.saturating_add(1);
        if !self.is_ended {
            self.watcher.start_polling();
        }
    }

    /// The reason why a connection has ended, if one has. Closes it unless the peer did.
    pub(crate) fn poll_lost(&mut self, now: Instant) -> Option<End> {
        let (stream, end) = self.session.poll_close()?;
        if let End::Refused { error, proven: true } = end {
            self.admission_error = Some(error);
        }
        if matches!(end, End::Refused { .. } | End::Refusing(_)) {
            self.is_too_old = end.is_server_too_old();
        }
        // The volume has come to require encryption since the mount last saw its settings.
        let must_encrypt = end == End::Refused { error: ErrorCode::BadFeature, proven: true };
        mutant!(RefusedMountNeverEncrypts => let must_encrypt = false);
        if must_encrypt {
            self.session.offer_encryption();
        }
        let error = ErrorCode::BadMac;
        let is_mistaken =
            end == End::Refusing(error) || end == End::Refused { error, proven: false };
        self.mismatched = self.tried.filter(|_| is_mistaken).map(|leader| (leader, now));
        match end {
            End::Closed => {}
            End::Record(_)
            | End::Malformed(_)
            | End::Violation(_)
            | End::IdleTimeout
            | End::GreetingTimeout
            | End::Refused { .. }
            | End::Refusing(_)
            | End::OldTerm(_)
            | End::Replaced
            | End::Farewell
            | End::ProbeAnswered
            | End::Dropped => self.close(stream),
        }
        self.on_lost(now);
        Some(end)
    }

    /// The next connect or close action.
    pub(crate) fn poll_action(&mut self, now: Instant) -> Option<Action<'m>> {
        let is_lost = !self.is_ended && !self.session.is_up();
        let unseen = self.watcher.leader().filter(|leader| !self.watcher.has_written(leader));
        let unseen = unseen.and_then(|leader| Slot::new(leader.term.slot()));
        if is_lost {
            self.probes.follow(&self.watcher);
        }
        self.probes.step(now, is_lost, self.session.client().is_some(), unseen);
        if let Some(stream) = self.closes.pop_front().or_else(|| self.probes.poll_close(now)) {
            return Some(Action::Close(stream));
        }
        if let Some(to) = self.probes.poll_connect(now, self.attempts.wrapping_add(1)) {
            self.attempts = self.attempts.wrapping_add(1);
            return Some(Action::Connect { attempt: self.attempts, to });
        }
        if self.attempt.is_some_and(|at| at.deadline <= now) {
            self.attempt = None;
            self.on_lost(now);
        }
        if self.is_ended
            || self.attempt.is_some()
            || !self.session.is_idle()
            || self.dial_at() > now
        {
            return None;
        }
        let leader = self.next_leader()?;
        self.tried = Some(leader);
        self.attempts = self.attempts.wrapping_add(1);
        let number = self.attempts;
        self.attempt = Some(Attempt { number, deadline: now.plus(self.connect_timeout) });
        Some(Action::Connect { attempt: number, to: leader.endpoint })
    }

    /// The leader, if it is seen to write and has done so since it was last tried.
    fn next_leader(&self) -> Option<Leader> {
        let leader = self.watcher.leader().filter(|leader| self.tried != Some(*leader))?;
        mutant!(LeaderNotSeen => return Some(leader));
        self.watcher.has_written(&leader).then_some(leader)
    }

    /// The address of a server that is proven to lead this volume on another device, if no
    /// reachable server leads it on this one.
    pub(crate) fn foreign_leader(&self) -> Option<Endpoint> {
        if self.session.is_up() {
            return None;
        }
        if Slot::ALL.iter().any(|slot| self.watcher.is_written(*slot)) {
            let (leader, at) = self.mismatched?;
            let named = self.watcher.leader().map(|leader| leader.incarnation);
            let is_same = named == Some(leader.incarnation) && self.watcher.has_read_since(at);
            return is_same.then_some(leader.endpoint);
        }
        let is_elsewhere = |claim: &Claim| {
            self.watcher.has_read_since(claim.until)
                && self.watcher.is_unchanged_since(claim.slot, claim.since)
        };
        self.probes.claims().find(is_elsewhere).map(|claim| claim.at)
    }

    /// Whether a later term leads than the one last connected to. The old leader's host may be
    /// dead, so it is not waited for.
    fn is_superseded(&self) -> bool {
        let tried = self.tried.map(|tried| tried.term);
        let current = if self.session.is_up() { Some(self.session.term()) } else { tried };
        let leads = self.watcher.leader().map(|leader| leader.term);
        current.is_some_and(|current| leads.is_some_and(|leads| leads > current))
    }

    /// The earliest time to connect. A leader that was never tried has no delay.
    fn dial_at(&self) -> Instant {
        let is_tried = |leader: Leader| self.tried.is_some_and(|tried| tried.term == leader.term);
        if self.watcher.leader().is_none_or(is_tried) { self.dial_at } else { Instant(0) }
    }

    /// The buffer for the next bytes received from a connection.
    pub(crate) fn recv_space(&mut self, stream: StreamId) -> &mut [u8] {
        match self.probes.find_mut(stream) {
            Some(probe) => probe.recv_space(stream),
            None => self.session.recv_space(stream),
        }
    }

    /// The next bytes to send on a connection.
    pub(crate) fn send_bytes(&self, stream: StreamId) -> &[u8] {
        match self.probes.find(stream) {
            Some(probe) => probe.send_bytes(stream),
            None => self.session.send_bytes(stream),
        }
    }

    /// The next timer.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let idle = self.session.is_idle() && self.attempt.is_none() && !self.is_ended;
        // Without a leader, the next event is a completion of the watcher.
        let dial = (idle && self.next_leader().is_some()).then_some(self.dial_at());
        let times = [
            dial,
            self.attempt.map(|at| at.deadline),
            self.session.poll_timeout(),
            self.session.suspect_at().filter(|_| !self.watcher.is_polling()),
            self.watcher.poll_timeout(),
            self.probes.poll_timeout(),
        ];
        times.into_iter().flatten().min()
    }

    /// Changes the secret.
    pub(crate) fn add_entropy(&mut self, fresh: [u8; 16]) {
        crate::net::mix_entropy(&mut self.secret, fresh);
    }

    /// Unpredictable bytes, derived from the secret.
    fn random_bytes(&mut self) -> [u8; RANDOM_BYTES] {
        self.draws += 1;
        let mut hash = Blake2s256::new();
        hash.update(self.secret);
        hash.update(self.draws.to_le_bytes());
        let digest = hash.finalize();
        core::array::from_fn(|at| digest[at])
    }
}
