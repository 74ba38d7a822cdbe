//! Users of mounts: each writes versions of its own files, and reads those of others.
//!
//! # Invariants
//!
//! * Only one host writes a file, each time with the next version in every word. A read returns a
//!   version in `Versions::synced..=Versions::begun`; without faults, none below
//!   `Versions::written`.
//! * No file is removed, so a lookup of a synced file succeeds.
//! * A call that starts after faults have stopped fails with neither EIO nor ENOSPC.
//! * A host whose mount was evicted is rebooted, as an operator would do.

use crate::check::Checker;
use crate::model::{OpOutput, User as Name, name};
use crate::sim::platform::{Call, Platform};
use crate::sim::rng::{Chance, Rng};
use crate::sim::time::MILLI;
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::{Counters, MountState};
use outrider_core::client::op::{
    Handle, NewMode, Op, OpError, OpenAccess, OpenHow, RenameMode, Reply, WriteAt,
};
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use outrider_core::server::Server;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// Files of each machine.
const FILES: u64 = 3;
/// Calls that each machine must get through once faults have stopped.
const GOAL: u64 = 60;
const WORD: usize = 8;

/// The versions of a file.
#[derive(Debug, Default, Clone, Copy)]
struct Versions {
    /// The last version whose write has started.
    begun: u64,
    /// The last version whose write has completed.
    written: u64,
    /// The last version that fsync has reported durable.
    synced: u64,
}

/// State shared by the users and their checker.
#[derive(Debug, Default)]
pub struct Log {
    files: BTreeMap<(HostId, u64), Versions>,
    /// Calls of each machine that have succeeded.
    calls: BTreeMap<HostId, u64>,
    /// `calls` when faults stopped.
    calls_when_faults_stopped: Option<BTreeMap<HostId, u64>>,
    /// No faults are injected, so every completed write must be visible.
    strict: bool,
    reads: u64,
    restarts: u64,
    errors: BTreeMap<OpError, u64>,
    violation: Option<String>,
}

impl Log {
    /// An empty log. `strict` is for worlds without faults.
    #[must_use]
    pub fn new(strict: bool) -> Log {
        Log { strict, ..Log::default() }
    }

    /// The oldest version that a read starting now may return.
    fn least(&self, of: (HostId, u64)) -> u64 {
        let versions = self.files.get(&of).copied().unwrap_or_default();
        if self.strict { versions.written } else { versions.synced }
    }

    /// Calls of a machine that have succeeded since faults have stopped, if they have.
    fn calls_since_faults_stopped(&self, host: HostId) -> Option<u64> {
        let count = |of: &BTreeMap<HostId, u64>| of.get(&host).copied().unwrap_or(0);
        self.calls_when_faults_stopped.as_ref().map(|calm| count(&self.calls) - count(calm))
    }
}

/// A user's next call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Begin,
    /// Finds, or makes, its own directory.
    FindOwn,
    MakeOwn,
    /// Opens an existing file under read locks, so that the write has to wait for its own.
    FindWritten {
        file: u64,
    },
    OpenWritten {
        file: u64,
        ino: Ino,
    },
    /// Works in its directory.
    Create {
        file: u64,
    },
    Write {
        file: u64,
        ino: Ino,
        handle: Handle,
        version: u64,
    },
    Fsync {
        file: u64,
        ino: Ino,
        handle: Handle,
        version: u64,
    },
    MakeScratch,
    MoveScratch,
    RemoveScratch,
    /// Reads another's.
    FindOther {
        other: HostId,
        file: u64,
    },
    FindFile {
        other: HostId,
        file: u64,
        dir: Ino,
    },
    Open {
        other: HostId,
        file: u64,
        ino: Ino,
    },
    Read {
        other: HostId,
        file: u64,
        ino: Ino,
        handle: Handle,
    },
    Release {
        ino: Ino,
        handle: Handle,
    },
    Forget,
}

/// One machine's user.
struct User {
    host: HostId,
    boots: u32,
    stage: Stage,
    /// Whether faults had stopped when the current sequence of calls began.
    faults_stopped: bool,
    /// Whether an fsync has failed since then. The first one after a failed flush may.
    saw_sync_error: bool,
    /// The call in flight.
    call: Option<u64>,
    /// The oldest version that this call may return.
    least: u64,
    /// Its own directory.
    dir: Option<Ino>,
    /// Inodes that were looked up and must be forgotten.
    looked_up: Vec<Ino>,
}

impl User {
    fn new(host: HostId, boots: u32) -> User {
        let (stage, looked_up) = (Stage::Begin, Vec::new());
        let (calm, saw_sync_error, call, least, dir) = (false, false, None, 0, None);
        User {
            host,
            boots,
            stage,
            faults_stopped: calm,
            saw_sync_error,
            call,
            least,
            dir,
            looked_up,
        }
    }

    /// The violation, if the current call must not fail with this error.
    fn violation(&self, error: OpError) -> Option<String> {
        let User { host, stage, faults_stopped, saw_sync_error, least, .. } = self;
        match error {
            OpError::NotFound | OpError::Stale if *least > 0 => {
                Some(format!("{host} misses a file with version {least}: {error:?} to {stage:?}"))
            }
            OpError::Io if matches!(stage, Stage::Fsync { .. }) && !saw_sync_error => None,
            OpError::Io | OpError::NoSpace if *faults_stopped => {
                Some(format!("{host}: {stage:?} failed with {error:?} after faults stopped"))
            }
            _ => None,
        }
    }
}

/// All users.
pub struct Users {
    users: Vec<User>,
    rng: Rng,
    log: Rc<RefCell<Log>>,
    clock: i64,
}

fn bytes_of(file: u64) -> usize {
    (WORD * 700) * (file as usize + 1)
}

impl Users {
    /// Users of these machines.
    #[must_use]
    pub fn new(hosts: impl Iterator<Item = HostId>, rng: Rng, log: Rc<RefCell<Log>>) -> Users {
        let users = hosts.map(|host| User::new(host, 0)).collect();
        Users { users, rng, log, clock: 1_000_000 }
    }

    /// The next operation and its data.
    fn op(&mut self, at: usize) -> (Op, Vec<u8>) {
        let all = OpenHow::new(OpenAccess::ReadWrite);
        let mode = NewMode { permissions: 0o755, umask: 0 };
        let others: Vec<HostId> = self.users.iter().map(|user| user.host).collect();
        let user = &mut self.users[at];
        let mut log = self.log.borrow_mut();
        if user.stage == Stage::Begin {
            user.faults_stopped = log.calls_when_faults_stopped.is_some();
            let file = self.rng.below(FILES);
            user.stage = match self.rng.below(8) {
                _ if user.dir.is_none() => Stage::FindOwn,
                0..=1 if log.least((user.host, file)) > 0 => Stage::FindWritten { file },
                0..=3 => Stage::Create { file },
                4 => Stage::MakeScratch,
                _ => Stage::FindOther { other: *self.rng.pick(&others).expect("one"), file },
            };
        }
        let own = user.dir.unwrap_or(ROOT);
        let home = |host: HostId| name(&format!("machine-{}", host.0));
        user.least = match user.stage {
            Stage::FindOther { other, file }
            | Stage::FindFile { other, file, .. }
            | Stage::Open { other, file, .. }
            | Stage::Read { other, file, .. } => log.least((other, file)),
            _ => 0,
        };
        let op = match user.stage {
            Stage::Begin => unreachable!("it was just left"),
            Stage::FindOwn => Op::Lookup { dir: ROOT, name: home(user.host) },
            Stage::MakeOwn => Op::Mkdir { dir: ROOT, name: home(user.host), mode },
            Stage::FindWritten { file } => {
                Op::Lookup { dir: own, name: name(&format!("file-{file}")) }
            }
            Stage::OpenWritten { ino, .. } => Op::Open { ino, how: all },
            Stage::Create { file } => {
                let name = name(&format!("file-{file}"));
                Op::Create { dir: own, name, mode, how: all, exclusive: false }
            }
            Stage::Write { file, ino, handle, version } => {
                let versions = log.files.entry((user.host, file)).or_default();
                versions.begun = version;
                let data = version.to_le_bytes().repeat(bytes_of(file) / WORD);
                let (at, len) = (WriteAt::Offset(0), data.len() as u32);
                return (Op::Write { ino, handle, at, len, clear_setid: false, sync: None }, data);
            }
            Stage::Fsync { ino, handle, .. } => Op::Fsync { ino, handle, data_only: false },
            Stage::MakeScratch => Op::Mkdir { dir: own, name: name("scratch"), mode },
            Stage::MoveScratch => Op::Rename {
                dir: own,
                name: name("scratch"),
                to_dir: own,
                to_name: name("moved"),
                mode: RenameMode::Replace,
            },
            Stage::RemoveScratch => Op::Rmdir { dir: own, name: name("moved") },
            Stage::FindOther { other, .. } => Op::Lookup { dir: ROOT, name: home(other) },
            Stage::FindFile { file, dir, .. } => {
                Op::Lookup { dir, name: name(&format!("file-{file}")) }
            }
            Stage::Open { ino, .. } => {
                Op::Open { ino, how: OpenHow { access: OpenAccess::Read, ..all } }
            }
            Stage::Read { file, ino, handle, .. } => {
                Op::Read { ino, handle, at: 0, len: bytes_of(file) as u32 }
            }
            Stage::Release { ino, handle } => Op::Release { ino, handle },
            Stage::Forget => {
                let ino = user.looked_up.pop().unwrap_or(ROOT);
                Op::Forget { ino, lookups: 1 }
            }
        };
        (op, Vec::new())
    }

    /// Advances a user's state with the result of its call.
    fn on_ended(&mut self, at: usize, result: Result<OpOutput, OpError>) {
        let mut log = self.log.borrow_mut();
        let user = &mut self.users[at];
        let done = match result {
            Ok(done) => done,
            Err(error) => {
                *log.errors.entry(error).or_default() += 1;
                log.violation = log.violation.take().or_else(|| user.violation(error));
                user.saw_sync_error |=
                    user.faults_stopped && matches!(user.stage, Stage::Fsync { .. });
                user.stage = match (user.stage, error) {
                    (Stage::FindOwn, OpError::NotFound) => Stage::MakeOwn,
                    (Stage::MakeScratch, OpError::Exists) => Stage::MoveScratch,
                    (Stage::MoveScratch, _) => Stage::RemoveScratch,
                    (
                        Stage::Write { ino, handle, .. }
                        | Stage::Fsync { ino, handle, .. }
                        | Stage::Read { ino, handle, .. },
                        _,
                    ) => Stage::Release { ino, handle },
                    (_, _) => Stage::Forget,
                };
                return;
            }
        };
        *log.calls.entry(user.host).or_default() += 1;
        user.stage = match (user.stage, done.reply) {
            (Stage::FindOwn | Stage::MakeOwn, Reply::Entry(attr)) => {
                user.dir = Some(attr.ino);
                Stage::Begin
            }
            (Stage::Create { file }, Reply::Created(attr, handle)) => {
                user.looked_up.push(attr.ino);
                let version = log.files.entry((user.host, file)).or_default().begun + 1;
                Stage::Write { file, ino: attr.ino, handle, version }
            }
            (Stage::FindWritten { file }, Reply::Entry(attr)) => {
                user.looked_up.push(attr.ino);
                Stage::OpenWritten { file, ino: attr.ino }
            }
            (Stage::OpenWritten { file, ino }, Reply::Opened(handle)) => {
                let version = log.files.entry((user.host, file)).or_default().begun + 1;
                Stage::Write { file, ino, handle, version }
            }
            (Stage::Write { file, ino, handle, version }, Reply::Count(count)) => {
                let whole = count as usize == bytes_of(file);
                if whole {
                    log.files.entry((user.host, file)).or_default().written = version;
                }
                match whole && self.rng.chance(Chance::EVEN) {
                    true => Stage::Fsync { file, ino, handle, version },
                    false => Stage::Release { ino, handle },
                }
            }
            (Stage::Fsync { file, ino, handle, version }, Reply::Empty) => {
                log.files.entry((user.host, file)).or_default().synced = version;
                Stage::Release { ino, handle }
            }
            (Stage::MakeScratch, Reply::Entry(attr)) => {
                user.looked_up.push(attr.ino);
                Stage::MoveScratch
            }
            (Stage::MoveScratch, _) => Stage::RemoveScratch,
            (Stage::FindOther { other, file }, Reply::Entry(attr)) => {
                user.looked_up.push(attr.ino);
                Stage::FindFile { other, file, dir: attr.ino }
            }
            (Stage::FindFile { other, file, .. }, Reply::Entry(attr)) => {
                user.looked_up.push(attr.ino);
                Stage::Open { other, file, ino: attr.ino }
            }
            (Stage::Open { other, file, ino }, Reply::Opened(handle)) => {
                Stage::Read { other, file, ino, handle }
            }
            (Stage::Read { other, file, ino, handle }, Reply::Count(_)) => {
                check(&mut log, (other, file), user.least, &done.data);
                Stage::Release { ino, handle }
            }
            (Stage::RemoveScratch | Stage::Release { .. }, _) => Stage::Forget,
            (Stage::Forget, _) if user.looked_up.is_empty() => Stage::Begin,
            (Stage::Forget, _) => Stage::Forget,
            (stage, reply) => panic!("{reply:?} to {stage:?}"),
        };
        if user.stage == Stage::Forget && user.looked_up.is_empty() {
            user.stage = Stage::Begin;
        }
    }

    /// Whether a user has completed its calls and released all its references.
    fn is_finished(&mut self, at: usize) -> bool {
        let user = &mut self.users[at];
        let calls = self.log.borrow().calls_since_faults_stopped(user.host);
        if user.stage != Stage::Begin || calls.is_none_or(|calls| calls < GOAL) {
            return false;
        }
        user.looked_up.extend(user.dir.take());
        if !user.looked_up.is_empty() {
            user.stage = Stage::Forget;
        }
        user.looked_up.is_empty()
    }

    fn drive(&mut self, world: &mut World, at: usize) {
        let (host, boots) = (self.users[at].host, self.users[at].boots);
        if world.boots(host) != boots {
            self.users[at] = User::new(host, world.boots(host));
        }
        let state = world.guest::<Platform>(host).map(|at| at.mount.state());
        assert!(state != Some(MountState::Refused), "server and mount disagree");
        if state == Some(MountState::Evicted) && world.is_running(host) {
            self.log.borrow_mut().restarts += 1;
            world.crash(host);
            return world.boot(host);
        }
        if let Some(call) = self.users[at].call {
            let ended = world.with(host, |platform: &mut Platform, _| platform.take(call));
            let Some(result) = ended.flatten() else { return };
            self.users[at].call = None;
            // The applications may abort the connection even after faults have stopped. Later calls
            // then fail.
            self.users[at].faults_stopped &=
                !matches!(state, Some(MountState::Leaving | MountState::Left));
            self.on_ended(at, result);
        }
        if state != Some(MountState::Mounted) && state != Some(MountState::Suspended) {
            return;
        }
        if self.is_finished(at) {
            return;
        }
        let (op, data) = self.op(at);
        self.clock += 1;
        let now = Time { sec: self.clock, nsec: 0 };
        let call = Call { user: Name::ROOT, now, op, data };
        self.users[at].call = world.with(host, |platform: &mut Platform, _| platform.call(call));
        assert!(self.users[at].call.is_some() || !world.is_running(host));
    }
}

/// Checks that each word read is a permitted version.
fn check(log: &mut Log, (owner, file): (HostId, u64), least: u64, data: &[u8]) {
    log.reads += 1;
    let most = log.files.get(&(owner, file)).map_or(0, |versions| versions.begun);
    if data.len() != bytes_of(file) && least > 0 {
        let what = format!("file {file} of {owner} has {} bytes", data.len());
        log.violation.get_or_insert(what);
    }
    for (at, word) in data.as_chunks::<WORD>().0.iter().enumerate() {
        let version = u64::from_le_bytes(*word);
        if !(least..=most).contains(&version) {
            let what = format!(
                "word {at} of file {file} of {owner} has version {version}, not {least} to {most}"
            );
            log.violation.get_or_insert(what);
            return;
        }
    }
}

impl Workload for Users {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        for at in 0..self.users.len() {
            self.drive(world, at);
        }
        Some(5 * MILLI)
    }
}

/// Checks the users' results and progress.
pub struct MountChecker {
    log: Rc<RefCell<Log>>,
    violations: Cell<u64>,
    durable: Cell<u64>,
    ghost_hits: Cell<u64>,
    recalls: Cell<u64>,
}

impl MountChecker {
    /// A checker.
    #[must_use]
    pub fn new(log: Rc<RefCell<Log>>) -> MountChecker {
        let zero = || Cell::new(0);
        let (violations, durable, ghost_hits, recalls) = (zero(), zero(), zero(), zero());
        MountChecker { log, violations, durable, ghost_hits, recalls }
    }
}

impl Checker for MountChecker {
    fn name(&self) -> &'static str {
        "mounts"
    }

    fn after_step(&mut self, world: &World, host: HostId) -> Result<(), String> {
        if let Some(platform) = world.guest::<Platform>(host) {
            let Counters { violations, transactions_durable: durable, .. } =
                platform.mount.counters();
            self.violations.set(self.violations.get().max(violations));
            self.durable.set(self.durable.get().max(durable));
            let ghost_hits = platform.mount.item_counters().filter_hits;
            self.ghost_hits.set(self.ghost_hits.get().max(ghost_hits));
            if violations > 0 {
                return Err(format!("{host} reports a protocol violation by a server"));
            }
        }
        if let Some(server) = world.guest::<Server<'_>>(host) {
            self.recalls.set(self.recalls.get().max(server.counters().recalls));
        }
        self.log.borrow().violation.clone().map_or(Ok(()), Err)
    }

    fn unsettled(&self, world: &World) -> Option<String> {
        let log = &mut *self.log.borrow_mut();
        log.calls_when_faults_stopped.get_or_insert_with(|| log.calls.clone());
        world.hosts().find_map(|host| {
            let platform = world.guest::<Platform>(host)?;
            let done = log.calls_since_faults_stopped(host).unwrap_or(0);
            (done < GOAL).then(|| format!("{host}: {done} calls, {}", platform.describe()))
        })
    }

    fn is_settled(&self, world: &World) -> bool {
        let log = &mut *self.log.borrow_mut();
        log.calls_when_faults_stopped.get_or_insert_with(|| log.calls.clone());
        let mut mounts = world.hosts().filter(|host| world.guest::<Platform>(*host).is_some());
        mounts.all(|host| log.calls_since_faults_stopped(host).unwrap_or(0) >= GOAL)
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        let log = self.log.borrow();
        let (done, failed) = (log.calls.values().sum::<u64>(), log.errors.values().sum::<u64>());
        vec![
            ("calls", done + failed),
            ("files read", log.reads),
            ("transactions of one mount", self.durable.get()),
            ("evicted-name filter hits", self.ghost_hits.get()),
            ("mounts asked for spare blocks", self.recalls.get()),
            ("mounts evicted and restarted", log.restarts),
            ("calls failed", failed),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::{Handle, HostId, Log, OpError, ROOT, Rc, RefCell, Rng, Stage, Users, Versions};

    /// The violation when a lookup of a file with these versions fails.
    fn objection(versions: Versions, is_calm: bool, error: OpError) -> Option<String> {
        let (host, file) = (HostId(1), 2);
        let log = Rc::new(RefCell::new(Log::new(false)));
        let mut users = Users::new([host].into_iter(), Rng::new(1), Rc::clone(&log));
        log.borrow_mut().files.insert((host, file), versions);
        users.users[0].stage = Stage::FindOther { other: host, file };
        users.users[0].faults_stopped = is_calm;
        let _ = users.op(0);
        users.on_ended(0, Err(error));
        log.borrow_mut().violation.take()
    }

    #[test]
    fn synced_file_must_exist() {
        let written = Versions { begun: 3, written: 2, synced: 0 };
        assert_eq!(objection(written, true, OpError::NotFound), None);
        let synced = Versions { synced: 1, ..written };
        assert!(objection(synced, false, OpError::NotFound).is_some());
    }

    #[test]
    fn io_error_after_faults_stop_is_a_violation() {
        for error in [OpError::Io, OpError::NoSpace] {
            assert_eq!(objection(Versions::default(), false, error), None);
            assert!(objection(Versions::default(), true, error).is_some());
        }
    }

    #[test]
    fn earlier_flush_failure_is_reported_once() {
        let log = Rc::new(RefCell::new(Log::new(false)));
        let mut users = Users::new([HostId(1)].into_iter(), Rng::new(1), Rc::clone(&log));
        users.users[0].faults_stopped = true;
        for is_wrong in [false, true] {
            let (ino, handle) = (ROOT, Handle(1));
            users.users[0].stage = Stage::Fsync { file: 0, ino, handle, version: 1 };
            users.on_ended(0, Err(OpError::Io));
            assert_eq!(log.borrow().violation.is_some(), is_wrong);
        }
    }
}
