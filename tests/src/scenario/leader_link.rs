//! A test client's connection to the leader: it reads the quorum blocks, connects, and greets.
//!
//! # Invariants
//!
//! * There is at most one connection or attempt at a time.

use crate::sim::rng::Rng;
use crate::sim::time::MILLI;
use outrider_core::arena::Arena;
use outrider_core::format::Term;
use outrider_core::format::features::INCOMPAT_KNOWN;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::greeting::{Machine, Role};
use outrider_core::format::wire::message::{ClientAnswer, Outcome, Readiness};
use outrider_core::net::{
    ClientSession, ClientSessionConfig, ClientSessionLimits, Cluster, ClusterKey, End,
    Timing as NetTiming,
};
use outrider_core::node::{Action, Event};
use outrider_core::quorum::{Slots, Timing, Watcher, WatcherBlocks};
use outrider_hal::{Instant, StreamId};
use std::collections::VecDeque;

/// A client's connection.
pub(super) struct LeaderConnection {
    pub(super) session: ClientSession<'static>,
    watcher: Watcher<'static>,
    stream: Option<StreamId>,
    attempt: Option<u32>,
    /// The leader's term at the last attempt.
    tried: Term,
    attempts_ever: u32,
    dial_at: Instant,
}

impl LeaderConnection {
    /// Carves the connection of a mount or an admin client.
    pub(super) fn carve(
        arena: &mut Arena<'static>,
        limits: &ClientSessionLimits,
        volume: &Super,
        role: Role,
        nonce: [u8; 16],
        machine: Machine,
    ) -> LeaderConnection {
        let config = ClientSessionConfig {
            cluster: Cluster::new(volume.fsid(), ClusterKey(volume.fields().cluster_key)),
            timing: NetTiming::DEFAULT,
            role,
            nonce,
            machine,
            read_only: false,
        };
        LeaderConnection::carve_with(arena, limits, volume, config)
    }

    /// Carves a connection that greets as `config` says.
    pub(super) fn carve_with(
        arena: &mut Arena<'static>,
        limits: &ClientSessionLimits,
        volume: &Super,
        config: ClientSessionConfig,
    ) -> LeaderConnection {
        let watcher = WatcherBlocks::carve(arena).expect("measured");
        let (area, voters) = (volume.volume(), Slots::of(volume));
        let watcher = Watcher::new(area, QUORUM_BLKNO, voters, Timing::NORMAL, 0, watcher);
        let mut watcher = watcher.expect("sane timing");
        watcher.start_polling();
        LeaderConnection {
            session: ClientSession::carve(arena, limits, config).expect("measured"),
            watcher,
            stream: None,
            attempt: None,
            tried: Term::NONE,
            attempts_ever: 0,
            dial_at: Instant(0),
        }
    }

    /// Whether there is a connection, or an attempt at one.
    pub(super) fn is_dialing(&self) -> bool {
        self.stream.is_some() || self.attempt.is_some()
    }

    /// Handles a network event or a completed read of a quorum block.
    pub(super) fn handle(
        &mut self,
        now: Instant,
        event: Event<'static>,
        entropy: &mut Rng,
        actions: &mut VecDeque<Action<'static>>,
    ) {
        match event {
            Event::Completed(done) => self.watcher.handle_completion(now, done),
            Event::Connected { attempt, stream } if self.attempt == Some(attempt) => {
                self.attempt = None;
                self.stream = Some(stream);
                let mut random = [0; 16];
                entropy.fill(&mut random);
                self.session.connect(now, stream, random);
            }
            Event::Connected { stream, .. } | Event::Accepted(stream) => {
                actions.push_back(Action::Close(stream));
            }
            Event::ConnectFailed { attempt } => {
                self.attempt = self.attempt.filter(|held| *held != attempt);
                self.dial_at = now.plus(500 * MILLI);
            }
            Event::ListenFailed => {}
            Event::Received { stream, len } => self.session.received(now, stream, len),
            Event::Sent { stream, len } => self.session.sent(stream, len),
            Event::Closed(stream) => {
                self.session.closed(stream);
                self.stream = self.stream.filter(|held| *held != stream);
                self.postpone_dial(now.plus(200 * MILLI));
            }
        }
    }

    /// Closes ended streams. Returns whether a leader has reported this client as evicted.
    pub(super) fn step(&mut self, now: Instant, actions: &mut VecDeque<Action<'static>>) -> bool {
        self.session.step(now);
        let mut evicted = false;
        while let Some((stream, end)) = self.session.poll_close() {
            evicted |= matches!(end, End::Refused { error: ErrorCode::Evicted, proven: true });
            actions.push_back(Action::Close(stream));
            self.stream = self.stream.filter(|held| *held != stream);
            self.postpone_dial(now.plus(200 * MILLI));
        }
        evicted
    }

    /// Connects to the leader if there is no connection and the backoff has passed. Abandons an
    /// attempt to reach a deposed leader.
    pub(super) fn dial(&mut self, now: Instant, actions: &mut VecDeque<Action<'static>>) {
        if self.watcher.leader().is_some_and(|leader| leader.term > self.tried) {
            self.attempt = None;
        }
        if self.is_dialing() || self.dial_at > now {
            return;
        }
        self.dial_at = now.plus(100 * MILLI);
        if let Some(leader) = self.watcher.leader().filter(|_| self.session.is_idle()) {
            self.attempts_ever += 1;
            self.tried = leader.term;
            self.session.set_server_incarnation(leader.incarnation);
            self.attempt = Some(self.attempts_ever);
            let (attempt, to) = (self.attempts_ever, leader.endpoint);
            actions.push_back(Action::Connect { attempt, to });
        }
    }

    /// Makes no attempt to connect before this time.
    pub(super) fn postpone_dial(&mut self, until: Instant) {
        self.dial_at = self.dial_at.max(until);
    }

    /// Queues the reads of the quorum blocks.
    pub(super) fn poll_requests(&mut self, now: Instant, actions: &mut VecDeque<Action<'static>>) {
        while let Some(request) = self.watcher.poll_request(now) {
            actions.push_back(Action::Block(request));
        }
    }

    /// The next deadline.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let dial = (!self.is_dialing()).then_some(self.dial_at);
        let times = [dial, self.session.poll_timeout(), self.watcher.poll_timeout()];
        times.into_iter().flatten().min()
    }

    /// Answers the notice of the settings at the head of the session.
    pub(super) fn answer_notice(&mut self, now: Instant, device_blocks: u64) {
        let ticket = self.session.take(now).expect("it was there");
        let ready = Readiness { device_blocks, features_known: INCOMPAT_KNOWN, objection: None };
        let answer = Outcome::Done(ClientAnswer::SettingsNotify(ready));
        self.session.answer(ticket, &answer).expect("it was asked");
    }
}
