//! Failover at scale: the maximum number of mounts, each with the maximum number of locks, and a
//! leader that crashes.
//!
//! ```text
//!   acquire: each mount takes its own locks for writing, and the shared ones for reading
//!   the leader is killed, another takes over
//!   recover: each mount reports its locks, and is granted one more, a neighbour's
//! ```
//!
//! # Invariants
//!
//! * There are no other faults, so the times are due to the protocol. In virtual time a node's step
//!   costs a few microseconds, and a message a few tenths of a millisecond.
//! * A mount holds a lock until it is revoked, and reports it in every recovery.

use super::leader_link::LeaderConnection;
use super::server::BLOCKS;
use crate::check::Violation;
use crate::sim::cluster::volume::{formatted_for, identity};
use crate::sim::cluster::{Builder, leader};
use crate::sim::node::{Boot, Guest, Program};
use crate::sim::rng::Rng;
use crate::sim::time::{MINUTE, Time};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::arena::Arena;
use outrider_core::format::Ino;
use outrider_core::format::features::INCOMPAT_DEFAULT;
use outrider_core::format::key::Key;
use outrider_core::format::super_block::{ClusterLimits, Identity, Super};
use outrider_core::format::wire::Kind;
use outrider_core::format::wire::greeting::{Machine, Role};
use outrider_core::format::wire::message::{
    ClientAnswer, ClientRequest, HELD_LOCKS_MAX, HeldLocks, HeldRecord, LockNotify, Outcome,
    ServerRequest,
};
use outrider_core::lock::{GROUP_KEYS, Held, LockName, Mode, ToClient, ToServer};
use outrider_core::net::{
    BufferLimits, ClientSessionEvent, ClientSessionLimits, Incoming, SessionLimits,
};
use outrider_core::node::{Action, Event, More, Node};
use outrider_core::server::{ServerLimits, ServerTiming};
use outrider_hal::{Instant, StreamId};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Servers; the mounts come after them.
const SERVERS: u16 = 2;
/// Locks that all mounts hold, to read.
const SHARED: u32 = 8;
/// Timeout of each phase.
const TIMEOUT: Duration = MINUTE.saturating_mul(60);

/// The size of the cluster.
#[derive(Debug, Clone, Copy)]
pub struct Scale {
    /// Mounts.
    pub mounts: u16,
    /// Locks that each of them holds for itself.
    pub locks: u32,
}

/// The results, in virtual time.
#[derive(Debug, Clone, Copy)]
pub struct RecoveryTimes {
    /// Locks granted to all mounts before the leader was killed.
    pub granted: u64,
    /// From the start until all locks were granted.
    pub acquisition: Duration,
    /// From the kill until another leader served.
    pub election: Duration,
    /// From then on until it had welcomed all mounts.
    pub welcome: Duration,
    /// From the election until all mounts had reported their locks and were granted one more.
    pub recovery: Duration,
    /// Locks reported in recovery.
    pub recovered: u64,
    /// Memory of one server, in bytes.
    pub server_bytes: usize,
}

/// A simulated cluster of a given size.
pub struct ScaleCluster {
    world: World,
    scale: Scale,
    server_bytes: usize,
}

impl Scale {
    fn limits(self) -> ClusterLimits {
        let each = self.locks + SHARED + 2;
        ClusterLimits {
            locks_per_client: each.into(),
            locks: (each * u32::from(self.mounts)).into(),
            ..ClusterLimits::for_clients(self.mounts.into())
        }
    }

    /// Builds the cluster.
    #[must_use]
    pub fn build(self, seed: u64) -> ScaleCluster {
        let identity = Identity { limits: self.limits(), ..identity(SERVERS, BLOCKS) };
        let (image, volume) = formatted_for(identity, INCOMPAT_DEFAULT);
        let limits = ServerLimits::of(&volume.fields().limits);
        let mut server_bytes = 0;
        let cluster = Builder::new(seed).on((image, volume)).each_server(|it| {
            (it.limits, it.timing) = (limits, ServerTiming::NORMAL);
            server_bytes = it.region_bytes();
        });
        let mut world = cluster.servers(SERVERS).build().world;
        for me in 0..self.mounts {
            world.add_host("mount", HolderProgram { me, scale: self, volume });
        }
        ScaleCluster { world, scale: self, server_bytes }
    }
}

impl ScaleCluster {
    /// Lets the mounts acquire their locks, kills the leader, and waits for recovery.
    ///
    /// # Errors
    ///
    /// A violation, or a phase that took more than an hour of virtual time.
    pub fn run(&mut self) -> Result<RecoveryTimes, Violation> {
        let Scale { mounts, locks } = self.scale;
        let each = locks + SHARED;
        self.until("all locks are granted", |holder| holder.granted() == each)?;
        let gathered = self.world.now();
        let first = leader(&self.world).expect("it has granted the locks");
        self.world.crash(first);
        let killed = self.world.now();
        let led = self.world.run_until(TIMEOUT, |world| leader(world).is_some())?;
        self.demand(led, "no server took over")?;
        let elected = self.world.now();
        self.until("all are welcomed", |holder| holder.servers == 2)?;
        let welcomed = self.world.now();
        self.until("all have recovered", Holder::has_recovered)?;
        let recovered = self.holders().map(|holder| holder.reported).sum();
        Ok(RecoveryTimes {
            granted: u64::from(each) * u64::from(mounts),
            acquisition: gathered.since(Time(0)),
            election: elected.since(killed),
            welcome: welcomed.since(elected),
            recovery: self.world.now().since(elected),
            recovered,
            server_bytes: self.server_bytes,
        })
    }

    fn demand(&self, holds: bool, what: &str) -> Result<(), Violation> {
        let violation = Violation { at: self.world.now(), checker: "scale", what: what.to_owned() };
        if holds { Ok(()) } else { Err(violation) }
    }

    fn holders(&self) -> impl Iterator<Item = &Holder> {
        self.world.hosts().filter_map(|host| self.world.guest::<Holder>(host))
    }

    fn until(&mut self, what: &str, so: impl Fn(&Holder) -> bool) -> Result<(), Violation> {
        let mounts = SERVERS..SERVERS + self.scale.mounts;
        // Checks first the host that failed the condition last time.
        let mut last = HostId(mounts.start);
        let is_so = |world: &World, host| world.guest::<Holder>(host).is_some_and(&so);
        let all = |world: &World| {
            if !is_so(world, last) {
                return false;
            }
            let other = mounts.clone().map(HostId).find(|host| !is_so(world, *host));
            last = other.unwrap_or(last);
            other.is_none()
        };
        let done = self.world.run_until(TIMEOUT, all)?;
        self.demand(done, &format!("timed out waiting until {what}"))
    }
}

/// A mount's program.
struct HolderProgram {
    me: u16,
    scale: Scale,
    volume: Super,
}

const LINK: ClientSessionLimits = ClientSessionLimits {
    session: SessionLimits { own_requests_max: 8, peer_requests_max: 16 },
    buffers: BufferLimits::MIN,
};

impl Program for HolderProgram {
    fn region_bytes(&self) -> usize {
        let mut arena = Arena::measuring();
        let machine = Machine::default();
        let _ =
            LeaderConnection::carve(&mut arena, &LINK, &self.volume, Role::Mount, [0; 16], machine);
        arena.bytes_used()
    }

    fn start(&self, mut boot: Boot) -> Box<dyn Guest> {
        let mut arena = Arena::new(boot.region).expect("regions are aligned");
        let mut nonce = [0; 16];
        boot.entropy.fill(&mut nonce);
        Box::new(Holder {
            me: self.me.into(),
            scale: self.scale,
            caller: LeaderConnection::carve(
                &mut arena,
                &LINK,
                &self.volume,
                Role::Mount,
                nonce,
                Machine::default(),
            ),
            entropy: boot.entropy,
            servers: 0,
            known: false,
            wanted: VecDeque::new(),
            held: BTreeMap::new(),
            replies: VecDeque::new(),
            more: None,
            reported: 0,
            actions: VecDeque::new(),
        })
    }
}

/// A mount.
struct Holder {
    me: u32,
    scale: Scale,
    caller: LeaderConnection,
    entropy: Rng,
    /// Servers that have welcomed it.
    servers: u32,
    /// Whether the current server has recovered its locks. No request may be sent before that.
    known: bool,
    /// Locks still to request.
    wanted: VecDeque<(LockName, Mode)>,
    /// In the order in which it is reported.
    held: BTreeMap<Key, Held>,
    /// Releases to send before any request.
    replies: VecDeque<ToServer>,
    /// The neighbour's lock requested from the second server, and whether it was granted.
    more: Option<(LockName, bool)>,
    /// Locks reported in recovery.
    reported: u64,
    actions: VecDeque<Action<'static>>,
}

/// The lock of a group of inodes.
fn lock(group: u32) -> LockName {
    LockName::inode(Ino(u64::from(group) * GROUP_KEYS))
}

impl Holder {
    fn granted(&self) -> u32 {
        self.held.len() as u32
    }

    /// Whether a second server has granted it something.
    fn has_recovered(&self) -> bool {
        self.more.is_some_and(|(_, granted)| granted)
    }

    /// A lock that this mount has for itself.
    fn own(&self, mount: u32, at: u32) -> LockName {
        lock(SHARED + mount * self.scale.locks + at)
    }

    fn on_up(&mut self, renewed: bool) {
        self.servers += u32::from(renewed);
        self.known &= !renewed;
        match (renewed, self.servers) {
            (true, 1) => {
                let own = (0..self.scale.locks).map(|at| (self.own(self.me, at), Mode::Write));
                let shared = (0..SHARED).map(|at| (lock(at), Mode::Read));
                self.wanted = shared.chain(own).collect();
            }
            (true, 2) => {
                let name = self.own((self.me + 1) % u32::from(self.scale.mounts), 0);
                self.more = Some((name, false));
                self.wanted.push_back((name, Mode::Write));
            }
            (true, _) => panic!("nothing else goes wrong"),
            (false, _) => {}
        }
    }

    fn on_message(&mut self, now: Instant) {
        match self.caller.session.head() {
            Some(Incoming::Request(ServerRequest::LockNotify(notify))) => {
                let ticket = self.caller.session.take(now).expect("it was there");
                let acknowledgement = Outcome::Done(ClientAnswer::LockNotify);
                self.caller.session.answer(ticket, &acknowledgement).expect("it was asked");
                self.on_lock_notify(&notify);
            }
            Some(Incoming::Request(ServerRequest::Recover(from))) => {
                let ticket = self.caller.session.take(now).expect("it was there");
                let held = self.held.range(Key::from(from)..).take(HELD_LOCKS_MAX);
                let records: Vec<HeldRecord> = held.map(|(_, held)| held.emit()).collect();
                let held = HeldLocks::new(&records).expect("in order");
                let answer = Outcome::Done(ClientAnswer::Recover(held));
                self.caller.session.answer(ticket, &answer).expect("it was asked");
                self.reported += records.len() as u64;
                self.known = records.is_empty();
            }
            Some(Incoming::Request(ServerRequest::SettingsNotify(_))) => {
                self.caller.answer_notice(now, BLOCKS);
            }
            Some(Incoming::Request(ServerRequest::RetainedFiles(_))) => {
                let ticket = self.caller.session.take(now).expect("it was there");
                let answer = Outcome::Done(ClientAnswer::RetainedFiles);
                self.caller.session.answer(ticket, &answer).expect("it was asked");
            }
            Some(Incoming::Request(ServerRequest::ExposedFiles(_))) => {
                let ticket = self.caller.session.take(now).expect("it was there");
                let answer = Outcome::Done(ClientAnswer::ExposedFiles);
                self.caller.session.answer(ticket, &answer).expect("it was asked");
            }
            Some(Incoming::Request(ServerRequest::VersionsNotify(_))) => {
                let ticket = self.caller.session.take(now).expect("it was there");
                let answer = Outcome::Done(ClientAnswer::VersionsNotify);
                self.caller.session.answer(ticket, &answer).expect("it was asked");
            }
            Some(Incoming::Answer(..)) => {
                let ticket = self.caller.session.take(now).expect("it was there");
                self.caller.session.recorded(ticket);
            }
            Some(Incoming::Request(_)) | None => panic!("nothing else is asked"),
        }
    }

    fn on_lock_notify(&mut self, notify: &LockNotify) {
        match ToClient::parse(&notify.lock).expect("from a server") {
            ToClient::Grant { name, mode, .. } => {
                self.held.insert(name.start(), Held { name, mode });
                if let Some((more, granted)) = &mut self.more {
                    *granted |= *more == name;
                }
            }
            ToClient::Revoke { name, generation, .. } => {
                self.held.remove(&name.start());
                self.replies.push_back(ToServer::Release { name, generation, kept: Mode::Null });
            }
            ToClient::Refuse { name, mode, .. } => self.wanted.push_back((name, mode)),
            ToClient::Recover { .. } => unreachable!("not a message of this kind"),
        }
    }

    fn send(&mut self) {
        while self.known
            && self.caller.session.is_up()
            && self.caller.session.can_request(Kind::LockRequest).is_ok()
        {
            let message = match self.replies.pop_front() {
                Some(reply) => Some(reply),
                None => {
                    self.wanted.pop_front().map(|(name, mode)| ToServer::Request { name, mode })
                }
            };
            let Some(message) = message else { return };
            let request = ClientRequest::LockRequest(message.emit());
            self.caller.session.request(&request).expect("there was room");
        }
    }
}

impl Node<'static> for Holder {
    fn handle(&mut self, now: Instant, event: Event<'static>) {
        self.caller.handle(now, event, &mut self.entropy, &mut self.actions);
    }

    fn step(&mut self, now: Instant) -> More {
        let evicted = self.caller.step(now, &mut self.actions);
        assert!(!evicted, "no mount is evicted");
        self.caller.dial(now, &mut self.actions);
        while let Some(event) = self.caller.session.poll_event() {
            match event {
                ClientSessionEvent::Up { renewed, .. } => self.on_up(renewed),
                ClientSessionEvent::Message => self.on_message(now),
            }
        }
        self.send();
        self.caller.session.step(now);
        self.caller.poll_requests(now, &mut self.actions);
        More::No
    }

    fn poll_action(&mut self) -> Option<Action<'static>> {
        self.actions.pop_front()
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.caller.poll_timeout()
    }

    fn recv_space(&mut self, stream: StreamId) -> &mut [u8] {
        self.caller.session.recv_space(stream)
    }

    fn send_bytes(&self, stream: StreamId) -> &[u8] {
        self.caller.session.send_bytes(stream)
    }
}
