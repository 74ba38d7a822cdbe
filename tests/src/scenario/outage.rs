//! Failover under load: how long users wait when the leader goes away.
//!
//! ```text
//!   leader exits --> slot released --> successor elected --> serves --> welcomes all mounts
//!                                                                                 |
//!                                        every user has synced a new file <-------+
//! ```
//!
//! Each mount has one user, which creates and syncs one file after another in its own directory.
//!
//! # Invariants
//!
//! * There are no other faults, so the times are due to the protocol. In virtual time a node's step
//!   costs a few microseconds, and a block transfer or a message a few tenths of a millisecond.

use crate::check::Violation;
use crate::model::User as Name;
use crate::sim::cluster::{Builder, leader};
use crate::sim::platform::{Call, Platform};
use crate::sim::time::{MILLI, MINUTE, SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountState;
use outrider_core::client::op::{
    Handle, NameBuf, NewMode, Op, OpError, OpenAccess, OpenHow, Reply,
};
use outrider_core::format::Ino;
use outrider_core::format::item::Time as FileTime;
use outrider_core::quorum::Role;
use outrider_core::server::Server;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

const SERVERS: u16 = 3;
const MOUNTS: u16 = 3;
/// Poll interval for completed calls.
const POLL: Duration = Duration::from_micros(500);

/// The event that ends the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// It is shut down.
    Stopped,
    /// It is shut down a few seconds after its predecessor was killed.
    StoppedSoon,
    /// Its process is killed, and its host ends its connections.
    Killed,
    /// Its host dies or is isolated, so its connections are not reset.
    HostDies,
}

/// Milestones of a failover, in virtual time since the leader's exit.
#[derive(Debug, Clone, Copy)]
pub struct FailoverTimes {
    /// The old leader marked its slot as stopped. Zero if it did not.
    pub slot_released: Duration,
    /// Another was elected.
    pub elected: Duration,
    /// It served.
    pub serving: Duration,
    /// It had welcomed the first mount.
    pub first: Duration,
    /// It had welcomed all.
    pub welcomed: Duration,
    /// The longest that any user waited for a file.
    pub waited: Duration,
    /// Blocks that were read meanwhile, by all machines.
    pub reads: u64,
}

/// Ends the leader at a time that depends on the seed, and waits until all users continue.
///
/// # Errors
///
/// A checker's violation, or a timeout.
///
/// # Panics
///
/// If a call fails.
pub fn run(seed: u64, end: End) -> Result<FailoverTimes, Violation> {
    let mut world = Builder::new(seed).servers(SERVERS).mounts(MOUNTS).boot_ids().build().world;
    let log = Rc::new(RefCell::new(Log::default()));
    let users = mounts().map(User::new).collect();
    world.add_workload(Users { users, log: Rc::clone(&log) });
    wait_until(&mut world, "all work", |world| {
        leader(world).is_some() && log.borrow().last.len() == usize::from(MOUNTS)
    })?;
    world.run_until(SECOND * 5 + MILLI * (seed as u32 * 37 % 1000), |_| false)?;
    if end == End::StoppedSoon {
        let killed = leader(&world).expect("nothing has gone wrong");
        world.crash(killed);
        wait_until(&mut world, "another serves", |world| leader(world).is_some())?;
        world.boot(killed);
        world.run_until(SECOND * 2 + MILLI * (500 + seed as u32 * 37 % 1000), |_| false)?;
    }
    let first = leader(&world).expect("nothing has gone wrong");
    let (ended, reads) = (world.now(), world.disk().stats().reads);
    log.borrow_mut().longest = Duration::ZERO;
    let mut seen = Milestones {
        welcomes: mounts().map(|host| welcomes(&world, host)).collect(),
        ..Milestones::default()
    };
    end_leader(&mut world, first, end);
    wait_until(&mut world, "all users continue", |world| {
        seen.update(world, first, world.now().since(ended));
        let begun = |host| log.borrow().last.get(&host).is_some_and(|begun| *begun >= ended);
        seen.welcomed.is_some() && mounts().all(begun)
    })?;
    Ok(FailoverTimes {
        slot_released: seen.slot_released.unwrap_or_default(),
        elected: seen.elected.unwrap_or_default(),
        serving: seen.serving.unwrap_or_default(),
        first: seen.first.unwrap_or_default(),
        welcomed: seen.welcomed.unwrap_or_default(),
        waited: log.borrow().longest,
        reads: world.disk().stats().reads - reads,
    })
}

fn end_leader(world: &mut World, leader: HostId, end: End) {
    match end {
        End::Stopped | End::StoppedSoon => {
            world.with(leader, |server: &mut Server<'_>, _| server.stop());
        }
        End::Killed => world.crash(leader),
        End::HostDies => {
            for host in world.hosts().filter(|host| *host != leader) {
                world.block(leader, host, MINUTE * 60);
                world.block(host, leader, MINUTE * 60);
            }
            world.crash(leader);
        }
    }
}

fn wait_until(
    world: &mut World,
    what: &str,
    so: impl FnMut(&World) -> bool,
) -> Result<(), Violation> {
    if world.run_until(MINUTE, so)? {
        return Ok(());
    }
    Err(Violation {
        at: world.now(),
        checker: "outage",
        what: format!("timed out waiting until {what}"),
    })
}

fn mounts() -> impl Iterator<Item = HostId> {
    (SERVERS..SERVERS + MOUNTS).map(HostId)
}

fn servers() -> impl Iterator<Item = HostId> {
    (0..SERVERS).map(HostId)
}

/// How often servers have welcomed a mount.
fn welcomes(world: &World, mount: HostId) -> u64 {
    world.guest::<Platform>(mount).map_or(0, |at| at.mount.counters().greetings)
}

/// The time at which each milestone was first reached.
#[derive(Default)]
struct Milestones {
    /// Each mount's greeting count before the leader's exit.
    welcomes: Vec<u64>,
    slot_released: Option<Duration>,
    elected: Option<Duration>,
    serving: Option<Duration>,
    first: Option<Duration>,
    welcomed: Option<Duration>,
}

impl Milestones {
    fn update(&mut self, world: &World, old: HostId, now: Duration) {
        let note = |at: &mut Option<Duration>, so: bool| *at = at.or(so.then_some(now));
        let role = |host| world.guest::<Server<'static>>(host).map(|at| at.voter().role());
        note(&mut self.slot_released, role(old) == Some(Role::Stopped));
        let others = || servers().filter(|host| *host != old);
        let leads = |host| matches!(role(host), Some(Role::Leading(_)));
        note(&mut self.elected, others().any(leads));
        let serves = leader(world).is_some_and(|host| host != old);
        note(&mut self.serving, serves);
        let mut again =
            mounts().zip(&self.welcomes).map(|(host, had)| welcomes(world, host) > *had);
        note(&mut self.first, again.any(|again| again));
        let mut again =
            mounts().zip(&self.welcomes).map(|(host, had)| welcomes(world, host) > *had);
        note(&mut self.welcomed, again.all(|again| again));
    }
}

/// The users' waiting times.
#[derive(Default)]
struct Log {
    longest: Duration,
    /// The time at which each user began its last durable file.
    last: BTreeMap<HostId, Time>,
}

#[derive(Debug, Clone, Copy)]
enum Stage {
    Begin,
    Mkdir,
    Create,
    Fsync { ino: Ino, handle: Handle },
    Release { ino: Ino, handle: Handle },
}

/// The user of a mount.
struct User {
    host: HostId,
    stage: Stage,
    dir: Ino,
    files: u64,
    begun: Time,
    call: Option<u64>,
}

impl User {
    fn new(host: HostId) -> User {
        User { host, stage: Stage::Begin, dir: ROOT, files: 0, begun: Time(0), call: None }
    }

    fn op(&self) -> Op {
        let mode = NewMode { permissions: 0o755, umask: 0 };
        let name = |text: String| NameBuf::parse(text.as_bytes()).expect("a name");
        match self.stage {
            Stage::Begin | Stage::Mkdir => {
                Op::Mkdir { dir: ROOT, name: name(format!("of{}", self.host.0)), mode }
            }
            Stage::Create => Op::Create {
                dir: self.dir,
                name: name(format!("file{}", self.files)),
                mode,
                how: OpenHow::new(OpenAccess::ReadWrite),
                exclusive: true,
            },
            Stage::Fsync { ino, handle } => Op::Fsync { ino, handle, data_only: false },
            Stage::Release { ino, handle } => Op::Release { ino, handle },
        }
    }

    /// The next stage, given the result of a call.
    fn next(&mut self, now: Time, reply: Result<Reply, OpError>, log: &mut Log) -> Stage {
        match (self.stage, reply) {
            (Stage::Mkdir, Ok(Reply::Entry(attr))) => {
                (self.dir, self.begun) = (attr.ino, now);
                Stage::Create
            }
            (Stage::Create, Ok(Reply::Created(attr, handle))) => {
                Stage::Fsync { ino: attr.ino, handle }
            }
            (Stage::Fsync { ino, handle }, Ok(Reply::Empty)) => Stage::Release { ino, handle },
            (Stage::Release { .. }, Ok(Reply::Empty)) => {
                log.longest = log.longest.max(now.since(self.begun));
                log.last.insert(self.host, self.begun);
                (self.files, self.begun) = (self.files + 1, now);
                Stage::Create
            }
            (stage, reply) => panic!("{reply:?} to {stage:?}"),
        }
    }
}

struct Users {
    users: Vec<User>,
    log: Rc<RefCell<Log>>,
}

impl Workload for Users {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        for user in &mut self.users {
            let host = user.host;
            let state = world.guest::<Platform>(host).map(|at| at.mount.state());
            match (user.call, user.stage) {
                (None, Stage::Begin) if state == Some(MountState::Mounted) => {
                    user.stage = Stage::Mkdir;
                }
                (None, _) => continue,
                (Some(call), _) => {
                    let ended = world.guest(host).is_some_and(|at: &Platform| at.has_ended(call));
                    if !ended {
                        continue;
                    }
                    let done = world.with(host, |at: &mut Platform, _| at.take(call)).flatten();
                    let Some(result) = done else { continue };
                    let reply = result.map(|done| done.reply);
                    user.stage = user.next(world.now(), reply, &mut self.log.borrow_mut());
                }
            }
            let now = FileTime { sec: 0, nsec: 0 };
            let call = Call { user: Name::ROOT, now, op: user.op(), data: Vec::new() };
            user.call = world.with(host, |at: &mut Platform, _| at.call(call));
        }
        Some(POLL)
    }
}
