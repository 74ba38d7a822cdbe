//! The way to a server: finds who leads, connects, greets, and begins again when that fails.
//!
//! ```text
//!    looking --a leader is known--> connecting --connected--> greeting --welcomed--> up
//!       ^                               |                        |                   |
//!       +-------- after a pause --------+------------------------+-------------------+
//!       +-------- at once, when a later term than theirs is seen to listen ----------+
//! ```
//!
//! # Invariants
//!
//! * One connection to a leader at a time. An attempt that takes too long is given up, and should
//!   it succeed after all, its connection is closed.
//! * Nobody is waited for who is overtaken: an attempt, a greeting and a connection end when the
//!   blocks show that a later term listens. The old connection is closed before the new leader is
//!   connected to.
//! * While a server has welcomed the mount, and is heard, no block is read. When it is in doubt,
//!   they are read until it is heard again.
//! * Only a leader is connected to whose block is seen to be written on this mount's device, and
//!   it is greeted by the incarnation that stands there. So no mount of a copy is served by a
//!   leader of the original, nor the other way round.
//! * A leader that was tried in vain is tried again only when its block shows that it lives, and a
//!   new one at once.
//! * As long as there is no server, the mount knocks at all voters.
//! * Pauses double with each failure, up to a bound, and are forgotten once a server has answered.
//!
//! # Who leads on another device
//!
//! Two things prove it of a server, without any clock:
//!
//! * It answers a knock as a leader, which it does when it has written its quorum block since; and
//!   here that block is what it was before.
//! * It refuses the incarnation that stands in the leader's block, which still stands there when it
//!   is read again. A server of this device would have written its own before it was heard.
//!
//! Where that is proven and nobody leads here, one of the devices is a copy of the other, and only
//! an operator can tell which.
//!
//! What this module deliberately doesn't know: what is said.

use super::reach_probe::{Claim, Knocks};
use crate::arena::{Arena, ArenaFull};
use crate::client::mount::MountConfig;
#[cfg(test)]
use crate::client::mount::tests;
use crate::format::layout::QUORUM_BLKNO;
use crate::format::quorum::Slot;
use crate::format::wire::ErrorCode;
use crate::format::wire::greeting::{RANDOM_BYTES, Role};
use crate::mutant::{Mutant, is_active};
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
    /// When it is given up.
    deadline: Instant,
}

/// The way to a server.
pub(in crate::client::mount) struct Way<'m> {
    pub(in crate::client::mount) session: ClientSession<'m>,
    pub(in crate::client::mount) watcher: Watcher<'m>,
    knocks: Knocks<'m>,
    secret: [u8; 32],
    draws: u64,
    redial: Duration,
    redial_max: Duration,
    patience: Duration,
    attempt: Option<Attempt>,
    attempts: u32,
    /// The leader that was last connected to, and its block as it was then.
    tried: Option<Leader>,
    /// A leader that was tried, and is another than its block says; and since when that is known.
    mistaken: Option<(Leader, Instant)>,
    /// Failures in a row.
    failures: u32,
    dial_at: Instant,
    /// When the last greeting was sent.
    greeted_at: Instant,
    /// Why the last server that knew the volume's key has not let the mount in.
    turned_away: Option<ErrorCode>,
    /// Connections to be closed.
    closes: heapless::Deque<StreamId, 4>,
    /// No server is wanted any more.
    over: bool,
}

impl<'m> Way<'m> {
    /// Carves it. `None` says that the constants don't fit together.
    pub(in crate::client::mount) fn carve(
        arena: &mut Arena<'m>,
        limits: &ClientSessionLimits,
        config: &MountConfig,
        tag_base: u64,
    ) -> Result<Option<Way<'m>>, ArenaFull> {
        let volume = &config.volume;
        let session = ClientSessionConfig {
            cluster: Cluster::new(volume.fsid(), ClusterKey(volume.fields().cluster_key)),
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
        let knocks = Knocks::carve(arena, config)?;
        Ok(Some(Way {
            session,
            watcher,
            knocks,
            secret: config.secret,
            draws: 0,
            redial: config.timing.redial,
            redial_max: config.timing.redial_max,
            patience: config.net.greeting,
            attempt: None,
            attempts: 0,
            tried: None,
            mistaken: None,
            failures: 0,
            dial_at: Instant(0),
            greeted_at: Instant(0),
            turned_away: None,
            closes: heapless::Deque::new(),
            over: false,
        }))
    }

    /// When the greeting was sent that led to the newest welcome.
    pub(in crate::client::mount) fn greeted_at(&self) -> Instant {
        self.greeted_at
    }

    /// Whom that was for, as its block had it.
    pub(in crate::client::mount) fn greeted(&self) -> Option<Leader> {
        self.tried
    }

    /// Why no server has welcomed the mount, if the last that answered has said so.
    pub(in crate::client::mount) fn turned_away(&self) -> Option<ErrorCode> {
        self.turned_away
    }

    /// A server has welcomed the mount: nobody else is looked for.
    pub(in crate::client::mount) fn welcomed(&mut self) {
        self.turned_away = None;
        if self.session.is_up() {
            self.watcher.rest();
        }
    }

    /// The server has answered: what failed before is forgotten.
    pub(in crate::client::mount) fn proven(&mut self) {
        self.failures = 0;
    }

    /// Ends it for good.
    pub(in crate::client::mount) fn end(&mut self) {
        self.over = true;
        self.watcher.rest();
        self.session.disconnect();
        self.knocks.end();
    }

    /// Connects to nobody, and goes on looking at the voters' blocks.
    pub(in crate::client::mount) fn only_watch(&mut self) {
        self.end();
        self.watcher.look();
    }

    /// Looks for a server again, after [`end`](Self::end).
    pub(in crate::client::mount) fn begin_again(&mut self) {
        self.over = false;
        self.watcher.look();
    }

    /// Looks for another leader while the one that has welcomed the mount is not heard, and lets go
    /// of one that is overtaken.
    pub(in crate::client::mount) fn step(&mut self, now: Instant) {
        match self.session.doubt_at() {
            Some(at) if at <= now && !self.over => self.watcher.look(),
            Some(_) => self.watcher.rest(),
            None => {}
        }
        if self.is_overtaken() {
            self.attempt = None;
            self.session.disconnect();
        }
    }

    /// Takes what has happened to connections.
    pub(in crate::client::mount) fn handle(&mut self, now: Instant, event: &Event<'m>) {
        match *event {
            Event::Accepted(stream) => self.close(stream),
            Event::Connected { attempt, stream } => self.on_connected(now, attempt, stream),
            Event::ConnectFailed { attempt } => {
                self.knocks.connect_failed(attempt);
                if self.attempt.take_if(|at| at.number == attempt).is_some() {
                    self.on_lost(now);
                }
            }
            Event::Received { stream, len } => match self.knocks.find_mut(stream) {
                Some(knock) => knock.received(now, stream, len),
                None => self.session.received(now, stream, len),
            },
            Event::Sent { stream, len } => match self.knocks.find_mut(stream) {
                Some(knock) => knock.sent(stream, len),
                None => self.session.sent(stream, len),
            },
            Event::Closed(stream) => match self.knocks.find_mut(stream) {
                Some(knock) => knock.closed(stream),
                None => self.session.closed(stream),
            },
            Event::Completed(_) | Event::ListenFailed => {}
        }
    }

    fn on_connected(&mut self, now: Instant, attempt: u32, stream: StreamId) {
        let random = self.draw();
        if self.knocks.connected(now, attempt, stream, self.session.term(), random) {
            return;
        }
        let awaited = self.attempt.take_if(|at| at.number == attempt).is_some();
        if !awaited || self.over || !self.session.is_idle() {
            return self.close(stream);
        }
        self.greeted_at = now;
        if let Some(leader) = self.tried {
            self.session.has_read(leader.incarnation);
        }
        self.session.connect(now, stream, random);
    }

    /// Greets whoever is at the other end, if a server is wanted now; says whether one was.
    #[cfg(test)]
    pub(in crate::client::mount) fn greet(&mut self, now: Instant, stream: StreamId) -> bool {
        if self.over || !self.session.is_idle() || self.dial_at > now {
            return false;
        }
        let random = self.draw();
        self.greeted_at = now;
        self.tried = Some(tests::LEADER);
        self.session.connect(now, stream, random);
        true
    }

    /// With so many to close, the peer is left to notice by itself.
    fn close(&mut self, stream: StreamId) {
        let _ = self.closes.push_back(stream);
    }

    fn on_lost(&mut self, now: Instant) {
        let pause = self.redial.saturating_mul(1 << self.failures.min(16));
        self.dial_at = now.plus(pause.min(self.redial_max));
        self.failures = self.failures.saturating_add(1);
        if !self.over {
            self.watcher.look();
        }
    }

    /// A connection that has ended, and why. To be closed unless its peer has done so.
    pub(in crate::client::mount) fn poll_lost(&mut self, now: Instant) -> Option<End> {
        let (stream, end) = self.session.poll_close()?;
        if let End::Refused { error, proven: true } = end {
            self.turned_away = Some(error);
        }
        let error = ErrorCode::BadMac;
        let is_mistaken =
            end == End::Refusing(error) || end == End::Refused { error, proven: false };
        self.mistaken = self.tried.filter(|_| is_mistaken).map(|leader| (leader, now));
        match end {
            End::Closed => {}
            End::Record(_)
            | End::Malformed(_)
            | End::Breach(_)
            | End::Silent
            | End::Late
            | End::Refused { .. }
            | End::Refusing(_)
            | End::OldTerm(_)
            | End::Replaced
            | End::Farewell
            | End::Knocked
            | End::Dropped => self.close(stream),
        }
        self.on_lost(now);
        Some(end)
    }

    /// The next thing to do about connections.
    pub(in crate::client::mount) fn poll_action(&mut self, now: Instant) -> Option<Action<'m>> {
        let is_lost = !self.over && !self.session.is_up();
        let unseen = self.watcher.leader().filter(|leader| !self.watcher.has_written(leader));
        let unseen = unseen.and_then(|leader| Slot::new(leader.term.slot()));
        self.knocks.step(now, is_lost, self.session.client().is_some(), unseen);
        if let Some(stream) = self.closes.pop_front().or_else(|| self.knocks.poll_close(now)) {
            return Some(Action::Close(stream));
        }
        if let Some(to) = self.knocks.poll_connect(now, self.attempts.wrapping_add(1)) {
            self.attempts = self.attempts.wrapping_add(1);
            return Some(Action::Connect { attempt: self.attempts, to });
        }
        if self.attempt.is_some_and(|at| at.deadline <= now) {
            self.attempt = None;
            self.on_lost(now);
        }
        if self.over || self.attempt.is_some() || !self.session.is_idle() || self.dial_at() > now {
            return None;
        }
        let leader = self.next_leader()?;
        self.tried = Some(leader);
        self.attempts = self.attempts.wrapping_add(1);
        let number = self.attempts;
        self.attempt = Some(Attempt { number, deadline: now.plus(self.patience) });
        Some(Action::Connect { attempt: number, to: leader.endpoint })
    }

    /// The leader, if it is seen to write, and has done so since it was tried.
    fn next_leader(&self) -> Option<Leader> {
        let leader = self.watcher.leader().filter(|leader| self.tried != Some(*leader))?;
        let is_seen = self.watcher.has_written(&leader) || is_active(Mutant::LeaderNotSeen);
        is_seen.then_some(leader)
    }

    /// Where a server leads this volume on another device, if that is proven, and nobody who can be
    /// reached leads it on this one.
    pub(in crate::client::mount) fn stranger(&self) -> Option<Endpoint> {
        if self.session.is_up() {
            return None;
        }
        if Slot::ALL.iter().any(|slot| self.watcher.is_written(*slot)) {
            let (leader, at) = self.mistaken?;
            let named = self.watcher.leader().map(|leader| leader.incarnation);
            let is_same = named == Some(leader.incarnation) && self.watcher.has_read_since(at);
            return is_same.then_some(leader.endpoint);
        }
        let is_elsewhere = |claim: &Claim| {
            self.watcher.has_read_since(claim.until)
                && self.watcher.is_unchanged_since(claim.slot, claim.since)
        };
        self.knocks.claims().find(is_elsewhere).map(|claim| claim.at)
    }

    /// Whether another leads now than who was connected to last, or has welcomed the mount: one
    /// whose host is gone is not waited for.
    fn is_overtaken(&self) -> bool {
        let tried = self.tried.map(|tried| tried.term);
        let current = if self.session.is_up() { Some(self.session.term()) } else { tried };
        let leads = self.watcher.leader().map(|leader| leader.term);
        current.is_some_and(|current| leads.is_some_and(|leads| leads > current))
    }

    /// When it may be connected to: a leader that was never tried, at once.
    fn dial_at(&self) -> Instant {
        let is_tried = |leader: Leader| self.tried.is_some_and(|tried| tried.term == leader.term);
        if self.watcher.leader().is_none_or(is_tried) { self.dial_at } else { Instant(0) }
    }

    /// Where the next bytes received from a connection go.
    pub(in crate::client::mount) fn recv_space(&mut self, stream: StreamId) -> &mut [u8] {
        match self.knocks.find_mut(stream) {
            Some(knock) => knock.recv_space(stream),
            None => self.session.recv_space(stream),
        }
    }

    /// The next bytes to send on a connection.
    pub(in crate::client::mount) fn send_bytes(&self, stream: StreamId) -> &[u8] {
        match self.knocks.find(stream) {
            Some(knock) => knock.send_bytes(stream),
            None => self.session.send_bytes(stream),
        }
    }

    /// When something is due although nothing happens.
    pub(in crate::client::mount) fn poll_timeout(&self) -> Option<Instant> {
        let idle = self.session.is_idle() && self.attempt.is_none() && !self.over;
        // Without a leader the watcher's next completion is what happens.
        let dial = (idle && self.next_leader().is_some()).then_some(self.dial_at());
        let times = [
            dial,
            self.attempt.map(|at| at.deadline),
            self.session.poll_timeout(),
            self.session.doubt_at().filter(|_| !self.watcher.is_looking()),
            self.watcher.poll_timeout(),
            self.knocks.poll_timeout(),
        ];
        times.into_iter().flatten().min()
    }

    /// Bytes that nobody foresees.
    fn draw(&mut self) -> [u8; RANDOM_BYTES] {
        self.draws += 1;
        let mut hash = Blake2s256::new();
        hash.update(self.secret);
        hash.update(self.draws.to_le_bytes());
        let digest = hash.finalize();
        core::array::from_fn(|at| digest[at])
    }
}
