//! A register test of mount caches: users store numbers in file attributes and read those of other
//! hosts.
//!
//! Each host writes increasing numbers to a few files of its own, and syncs them. Users on all
//! hosts read the numbers, mostly from the mount's cache, which is valid while the mount has its
//! locks and its lease.
//!
//! # Invariants
//!
//! * A file's number only grows. A read returns no number older than one that was durable, or had
//!   been read on another host, before the read started.
//! * Only a server evicts a mount. Lease expiry alone does not.
//!
//! A host whose clock is frozen during a pause would serve stale data when it resumes. The watchdog
//! kills such a mount, but is not simulated, so clocks do not freeze here.

use crate::check::Checker;
use crate::check::checksums::ChecksumChecker;
use crate::check::leaders::LeaderChecker;
use crate::model::{OpOutput, User as Name};
use crate::scenario::Scenario;
use crate::scenario::events::Rules;
use crate::sim::cluster::{Builder, Cluster};
use crate::sim::faults::{Fault, FaultSet};
use crate::sim::platform::{Call, Platform};
use crate::sim::rng::{Chance, Rng};
use crate::sim::time::{MILLI, MINUTE};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::{MountState, Refusal};
use outrider_core::client::op::{
    Handle, NameBuf, NewMode, Op, OpError, OpenAccess, OpenHow, Reply, SetAttr, SetTime,
};
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use outrider_core::server::Server;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// Servers; the mounts come after them.
pub const SERVERS: u16 = 2;
const MOUNTS: u16 = 3;
/// Files of each machine.
const FILES: u64 = 2;
/// Numbers that each machine must have looked up after faults have stopped.
const GOAL: u64 = 60;

const EVENTS: Rules = Rules::lasting(MINUTE.saturating_mul(2));

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "register",
    required_faults,
    required_work: &[],
    goals: &[],
    fault_goal: None,
    events: Some(EVENTS),
    world,
    faulty: MINUTE.saturating_mul(2),
    settles_within: MINUTE.saturating_mul(6),
};

fn required_faults() -> FaultSet {
    FaultSet::harmless().without(FaultSet::of(&[Fault::NodeClockFrozen]))
}

fn world(seed: u64) -> World {
    let schedule = EVENTS.draw(seed);
    let cluster = Builder::new(seed).features(schedule.features()).random_faults(required_faults());
    schedule.start_on(populate(cluster, seed)).world
}

/// The same hosts without random faults.
#[must_use]
pub fn quiet(seed: u64) -> World {
    populate(Builder::new(seed), seed).world
}

fn populate(cluster: Builder<'_>, seed: u64) -> Cluster {
    let mut cluster = cluster.servers(SERVERS).mounts(MOUNTS).build();
    let (world, volume, mounts) = (&mut cluster.world, cluster.volume, &cluster.mounts);
    let log = Rc::new(RefCell::new(Log::default()));
    let users = mounts.iter().flat_map(|host| {
        let watching = mounts.iter().map(|watched| User::new(*host, Some(*watched)));
        watching.chain([User::new(*host, None)])
    });
    let rng = Rng::new(seed).fork("users");
    world.add_workload(Users { users: users.collect(), rng, log: Rc::clone(&log) });
    world.add_checker(Registers {
        log,
        evictions: BTreeMap::new(),
        reads_when_faults_stopped: RefCell::new(None),
    });
    world.add_checker(ChecksumChecker::new(volume));
    world.add_checker(LeaderChecker::new(volume));
    cluster
}

/// A file: its machine, and which of its files it is.
type Register = (HostId, u64);

/// The bounds on a file's number.
#[derive(Debug, Default, Clone, Copy)]
struct Numbers {
    /// The last number whose write has started.
    begun: i64,
    /// The oldest number that a read may return.
    least: i64,
}

#[derive(Debug, Default)]
struct Log {
    registers: BTreeMap<Register, Numbers>,
    /// Numbers that were looked up on each machine.
    reads: BTreeMap<HostId, u64>,
    changes: u64,
    durable: u64,
    failed: u64,
    /// Mounts that report being evicted.
    evicted: u64,
    violation: Option<String>,
}

impl Log {
    /// Checks a number returned by a read that started when the lower bound was `least`.
    fn read(&mut self, reader: HostId, of: Register, least: i64, number: i64) {
        *self.reads.entry(reader).or_default() += 1;
        let numbers = self.registers.entry(of).or_default();
        if !(least..=numbers.begun).contains(&number) {
            let most = numbers.begun;
            self.violation.get_or_insert(format!(
                "file {} of {} has number {number} on {reader}, not {least} to {most}",
                of.1, of.0
            ));
        }
        // A number that another host reads was made durable before its lock was released.
        if reader != of.0 {
            numbers.least = numbers.least.max(number);
        }
    }

    fn least(&self, of: Register) -> i64 {
        self.registers.get(&of).map_or(0, |numbers| numbers.least)
    }
}

/// A user's next call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Begin,
    Create { file: u64 },
    Change { file: u64, ino: Ino, handle: Handle, number: i64 },
    Fsync { file: u64, ino: Ino, handle: Handle, number: i64 },
    Release { ino: Ino, handle: Handle },
    Lookup { of: Register, least: i64 },
    Getattr { of: Register, least: i64, ino: Ino },
    Forget { ino: Ino },
}

#[derive(Debug, Clone, Copy)]
struct User {
    host: HostId,
    /// The host whose files it reads. If `None`, it writes its own host's files.
    watches: Option<HostId>,
    boots: u32,
    stage: Stage,
    call: Option<u64>,
}

impl User {
    fn new(host: HostId, watches: Option<HostId>) -> User {
        User { host, watches, boots: 0, stage: Stage::Begin, call: None }
    }
}

struct Users {
    users: Vec<User>,
    rng: Rng,
    log: Rc<RefCell<Log>>,
}

fn name(of: Register) -> NameBuf {
    NameBuf::parse(format!("{}-{}", of.0, of.1).as_bytes()).expect("a name")
}

impl Users {
    /// Chooses the first call of a new sequence.
    fn begin(&mut self, at: usize) -> Stage {
        let file = self.rng.below(FILES);
        match self.users[at].watches {
            Some(host) => Stage::Lookup { of: (host, file), least: 0 },
            None => Stage::Create { file },
        }
    }

    fn op(&mut self, at: usize) -> Op {
        if self.users[at].stage == Stage::Begin {
            self.users[at].stage = self.begin(at);
        }
        let mut log = self.log.borrow_mut();
        let user = &mut self.users[at];
        match &mut user.stage {
            Stage::Begin => unreachable!("it was just left"),
            Stage::Create { file } => Op::Create {
                dir: ROOT,
                name: name((user.host, *file)),
                mode: NewMode { permissions: 0o644, umask: 0 },
                how: OpenHow::new(OpenAccess::ReadWrite),
                exclusive: false,
            },
            Stage::Change { file, ino, number, .. } => {
                let numbers = log.registers.entry((user.host, *file)).or_default();
                numbers.begun += 1;
                *number = numbers.begun;
                let mtime = Some(SetTime::To(Time { sec: *number, nsec: 0 }));
                Op::Setattr {
                    ino: *ino,
                    handle: None,
                    set: SetAttr { mtime, ..SetAttr::default() },
                }
            }
            Stage::Fsync { ino, handle, .. } => {
                Op::Fsync { ino: *ino, handle: *handle, data_only: false }
            }
            Stage::Release { ino, handle } => Op::Release { ino: *ino, handle: *handle },
            Stage::Lookup { of, least } => {
                *least = log.least(*of);
                Op::Lookup { dir: ROOT, name: name(*of) }
            }
            Stage::Getattr { of, least, ino } => {
                *least = log.least(*of);
                Op::Getattr { ino: *ino }
            }
            Stage::Forget { ino } => Op::Forget { ino: *ino, lookups: 1 },
        }
    }

    /// Advances a user's state with the result of its call.
    fn on_ended(&mut self, at: usize, result: Result<OpOutput, OpError>) {
        let mut log = self.log.borrow_mut();
        let again = self.rng.chance(Chance::EVEN);
        let User { host, stage, .. } = self.users[at];
        let next = match (stage, result.map(|done| done.reply)) {
            (Stage::Create { file }, Ok(Reply::Created(attr, handle))) => {
                Stage::Change { file, ino: attr.ino, handle, number: 0 }
            }
            (Stage::Change { file, ino, handle, number }, Ok(Reply::Attr(_))) => {
                log.changes += 1;
                Stage::Fsync { file, ino, handle, number }
            }
            (Stage::Fsync { file, ino, handle, number }, Ok(Reply::Empty)) => {
                log.durable += 1;
                let numbers = log.registers.entry((host, file)).or_default();
                numbers.least = numbers.least.max(number);
                match again {
                    true => Stage::Change { file, ino, handle, number },
                    false => Stage::Release { ino, handle },
                }
            }
            (Stage::Lookup { of, least }, Ok(Reply::Entry(attr))) => {
                log.read(host, of, least, attr.mtime.sec);
                Stage::Getattr { of, least, ino: attr.ino }
            }
            (Stage::Getattr { of, least, ino }, Ok(Reply::Attr(attr))) => {
                log.read(host, of, least, attr.mtime.sec);
                match again {
                    true => stage,
                    false => Stage::Forget { ino },
                }
            }
            (Stage::Release { ino, .. }, _) => Stage::Forget { ino },
            (Stage::Forget { .. }, _) => Stage::Begin,
            (stage, Err(error)) => {
                log.failed += 1;
                match (stage, error) {
                    (Stage::Lookup { of, least }, OpError::NotFound) if least > 0 => {
                        let what = format!("file {} of {} is lost", of.1, of.0);
                        log.violation.get_or_insert(what);
                        Stage::Begin
                    }
                    (Stage::Change { ino, handle, .. } | Stage::Fsync { ino, handle, .. }, _) => {
                        Stage::Release { ino, handle }
                    }
                    (Stage::Getattr { ino, .. }, _) => Stage::Forget { ino },
                    (_, _) => Stage::Begin,
                }
            }
            (stage, Ok(reply)) => panic!("{reply:?} to {stage:?}"),
        };
        self.users[at].stage = next;
    }

    fn drive(&mut self, world: &mut World, at: usize) {
        let host = self.users[at].host;
        let boots = world.boots(host);
        if self.users[at].boots != boots {
            self.users[at] = User { boots, ..User::new(host, self.users[at].watches) };
        }
        let state = world.guest::<Platform>(host).map(|at| at.mount.state());
        if state == Some(MountState::Evicted) && world.is_running(host) {
            // A mount withdraws by itself if a flush fails after an event has written file data.
            let refusal = world.guest::<Platform>(host).and_then(|at| at.mount.refusal());
            self.log.borrow_mut().evicted += u64::from(refusal != Some(Refusal::LostWrite));
            world.crash(host);
            return world.boot(host);
        }
        if let Some(call) = self.users[at].call {
            let ended = world.with(host, |platform: &mut Platform, _| platform.take(call));
            let Some(result) = ended.flatten() else { return };
            self.users[at].call = None;
            self.on_ended(at, result);
        }
        if state != Some(MountState::Mounted) && state != Some(MountState::Suspended) {
            return;
        }
        let op = self.op(at);
        let (user, now) = (Name::ROOT, Time { sec: 0, nsec: 0 });
        let call = Call { user, now, op, data: Vec::new() };
        self.users[at].call = world.with(host, |platform: &mut Platform, _| platform.call(call));
    }
}

impl Workload for Users {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        for at in 0..self.users.len() {
            self.drive(world, at);
        }
        Some(10 * MILLI)
    }
}

/// The checker.
struct Registers {
    log: Rc<RefCell<Log>>,
    /// Evictions begun in each boot of each server.
    evictions: BTreeMap<(HostId, u32), u64>,
    /// The read counts when faults stopped.
    reads_when_faults_stopped: RefCell<Option<BTreeMap<HostId, u64>>>,
}

impl Registers {
    /// A mount that has read too few numbers since faults stopped, and how many.
    fn lagging<'w>(&self, world: &'w World) -> Option<(HostId, &'w Platform, u64)> {
        let log = self.log.borrow();
        let mut baseline = self.reads_when_faults_stopped.borrow_mut();
        let baseline = baseline.get_or_insert_with(|| log.reads.clone());
        world.hosts().find_map(|host| {
            let platform = world.guest::<Platform>(host)?;
            let count = |of: &BTreeMap<HostId, u64>| of.get(&host).copied().unwrap_or(0);
            let done = count(&log.reads) - count(baseline);
            (done < GOAL).then_some((host, platform, done))
        })
    }
}

impl Checker for Registers {
    fn name(&self) -> &'static str {
        "registers"
    }

    fn after_step(&mut self, world: &World, host: HostId) -> Result<(), String> {
        let log = self.log.borrow();
        if let Some(server) = world.guest::<Server<'static>>(host) {
            self.evictions.insert((host, world.boots(host)), server.counters().evictions);
        }
        if let Some(platform) = world.guest::<Platform>(host)
            && platform.mount.counters().violations > 0
        {
            return Err(format!("{host} reports a protocol violation by a server"));
        }
        let begun = self.evictions.values().sum::<u64>();
        if log.evicted > begun {
            return Err(format!(
                "{} mounts report an eviction, servers began {begun}",
                log.evicted
            ));
        }
        log.violation.clone().map_or(Ok(()), Err)
    }

    fn unsettled(&self, world: &World) -> Option<String> {
        let (host, platform, done) = self.lagging(world)?;
        Some(format!("{host}: {done} looked up, {}", platform.describe()))
    }

    fn is_settled(&self, world: &World) -> bool {
        self.lagging(world).is_none()
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        let log = self.log.borrow();
        vec![
            ("numbers looked up", log.reads.values().sum()),
            ("numbers changed", log.changes),
            ("numbers made durable", log.durable),
            ("mounts evicted and restarted", log.evicted),
            ("evictions begun", self.evictions.values().sum()),
            ("calls failed", log.failed),
        ]
    }
}
