//! Application processes that make system calls on all mounts at once, in the same directories.
//! They are signalled and killed, and FUSE connections are aborted.
//!
//! # Invariants
//!
//! * The results are linearizable: see [`History`].
//! * Once faults have stopped, every process completes some calls and exits. Then no file is open
//!   and no mount has an inode in use.
//! * A call that starts after faults have stopped fails with neither EIO nor ENOSPC.
//! * A mount whose connection is aborted leaves the volume, and its host reboots.

use crate::check::Checker;
use crate::check::leaders::is_slow;
use crate::fixtures::journals::quarantined;
use crate::model::kernel::calls::{File, OpenFlags, Path, Process};
use crate::model::kernel::history::History;
use crate::model::kernel::host::{Host, Kernels};
use crate::model::kernel::{Behaviour, Failure, Pid, Signal};
use crate::model::name;
use crate::sim::cluster::state;
use crate::sim::cluster::volume::volume;
use crate::sim::platform::{Platform, Visibility};
use crate::sim::rng::{Chance, Rng};
use crate::sim::time::{MICRO, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::node::{Mount, MountState};
use outrider_core::client::op::{FallocateMode, Op, OpError, RenameMode, XattrMode, XattrNameBuf};
use outrider_core::format::records::OwnerKind;
use outrider_hal::Instant;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

mod contention;

/// Processes of each mount.
const PROCESSES: usize = 4;
/// Files that a process has open at most.
const FILES: usize = 3;
/// Calls of the processes of each mount that must succeed once faults have stopped.
const GOAL: u64 = 60;
/// The host of an evicted mount reboots in a tick.
const REBOOT: Chance = Chance(10_000);
/// How long a tick is.
const TICK: Duration = MICRO.saturating_mul(500);

/// Probabilities of disruptions on a mount, per tick.
#[derive(Debug, Clone, Copy)]
pub struct Disruptions {
    /// A process gets a signal that it handles.
    pub signal: Chance,
    /// A process is killed.
    pub kill: Chance,
    /// The FUSE connection is aborted.
    pub cut: Chance,
}

impl Disruptions {
    /// The default rates.
    pub const SOME: Disruptions =
        Disruptions { signal: Chance(3_000), kill: Chance(300), cut: Chance(5) };
    /// Signals only.
    pub const SIGNALS: Disruptions = Disruptions { cut: Chance::NEVER, ..Disruptions::SOME };
}

/// State shared by the applications and their checker.
#[derive(Debug, Default)]
pub struct ApplicationLog {
    history: Rc<RefCell<History>>,
    /// Successful calls of each mount: now, and when faults stopped.
    calls: BTreeMap<HostId, u64>,
    calls_when_faults_stopped: Option<BTreeMap<HostId, u64>>,
    /// The last EIO or ENOSPC of a call that started after faults had stopped.
    broken: Option<String>,
    violation: Option<String>,
    /// A description of each mount that is not idle.
    busy: BTreeMap<HostId, String>,
    failed: BTreeMap<OpError, u64>,
    kills: u64,
    cuts: u64,
}

impl ApplicationLog {
    fn has_done_enough(&self, host: HostId) -> bool {
        let count = |of: &BTreeMap<HostId, u64>| of.get(&host).copied().unwrap_or(0);
        self.calls_when_faults_stopped
            .as_ref()
            .is_some_and(|calm| count(&self.calls) - count(calm) >= GOAL)
    }

    /// How many calls failed with this error.
    #[must_use]
    pub fn failures(&self, error: OpError) -> u64 {
        self.failed.get(&error).copied().unwrap_or(0)
    }
}

/// A machine with a mount and its processes.
struct ApplicationHost {
    host: HostId,
    mounted: Option<Mounted>,
    visibility: Visibility,
}

/// The calls that processes make.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Calls {
    /// Root makes calls of all kinds.
    Root,
    /// Several users race for names.
    Users { changes_modes: bool },
}

struct Mounted {
    host: Host,
    processes: Vec<Process>,
    /// Whether its connection was aborted.
    cut: bool,
    /// World time and host clock at the last tick.
    clock: Option<(Time, Instant)>,
    /// The clock was frozen up to this time. Only later requests prove that the lease is valid.
    clock_frozen_until: Option<Instant>,
}

/// All applications.
pub struct Applications {
    kernels: Kernels,
    behaviour: Behaviour,
    app_hosts: Vec<ApplicationHost>,
    rng: Rng,
    disruptions: Disruptions,
    pids: u32,
    calls: Calls,
    seen: Rc<RefCell<ApplicationLog>>,
}

impl Applications {
    /// Applications on these machines.
    #[must_use]
    pub fn new(
        world: &mut World,
        hosts: impl Iterator<Item = HostId>,
        rng: Rng,
        disruptions: Disruptions,
        seen: Rc<RefCell<ApplicationLog>>,
    ) -> Applications {
        let app_host = |host| ApplicationHost { host, mounted: None, visibility: Visibility::Full };
        let kernels = Kernels::new(world, Rc::clone(&seen.borrow().history));
        let mut draws = rng.fork("behaviour");
        let behaviour = Behaviour {
            stalls: [Chance::NEVER, Chance(30_000)][draws.below(2) as usize],
            reclaim: Chance(20_000),
            opendir_keeps_pages: draws.chance(Chance::EVEN),
            ..Behaviour::default()
        };
        Applications {
            kernels,
            behaviour,
            app_hosts: hosts.map(app_host).collect(),
            rng,
            disruptions,
            pids: 0,
            calls: Calls::Root,
            seen,
        }
    }

    /// Switches to calls of several users. `visibilities` is how much each mount sees of their
    /// credentials.
    #[must_use]
    pub fn with_users(mut self, visibilities: &[Visibility]) -> Applications {
        self.app_hosts
            .iter_mut()
            .zip(visibilities)
            .for_each(|(app_host, it)| app_host.visibility = *it);
        let changes_modes = visibilities.iter().all(|it| *it == Visibility::Full);
        self.calls = Calls::Users { changes_modes };
        self.seen.borrow().history.borrow_mut().share_directories();
        self
    }

    fn drive(&mut self, world: &mut World, at: usize) {
        let host = self.app_hosts[at].host;
        if self.app_hosts[at].mounted.as_ref().is_some_and(|it| it.host.has_crashed(world)) {
            self.end(at, false);
        }
        if !world.is_running(host) {
            return;
        }
        let state = state(world, host);
        if state == Some(MountState::Evicted) && self.rng.chance(REBOOT) {
            world.crash(host);
            return world.boot(host);
        }
        if let Some(mounted @ Mounted { cut: true, .. }) = &mut self.app_hosts[at].mounted {
            mounted.host.tick(world);
            if state == Some(MountState::Left) {
                self.end(at, true);
                world.crash(host);
                world.boot(host);
            }
            return;
        }
        self.begin(world, at);
        self.disrupt(world, at);
        self.advance(world, at);
    }

    /// Mounts if necessary, and replaces processes that have exited.
    fn begin(&mut self, world: &mut World, at: usize) {
        let app_host = &mut self.app_hosts[at];
        let mounted = app_host.mounted.get_or_insert_with(|| {
            world.with(app_host.host, |at: &mut Platform, _| at.visibility = app_host.visibility);
            let rng = Rng::new(self.rng.number());
            let host = self.kernels.boot(world, app_host.host, self.behaviour, rng);
            Mounted {
                host,
                processes: Vec::new(),
                cut: false,
                clock: None,
                clock_frozen_until: None,
            }
        });
        let enough = self.seen.borrow().has_done_enough(app_host.host);
        mounted.processes.retain(|process| !process.has_ended());
        while mounted.processes.len() < PROCESSES && !enough {
            self.pids += 1;
            let process = Process::new(&mounted.host.kernel, Pid(self.pids));
            mounted.processes.push(process.clone());
            let rng = Rng::new(self.rng.number());
            let application = Application {
                process,
                calls: self.calls,
                rng: RefCell::new(rng),
                seen: Rc::clone(&self.seen),
                files: RefCell::new(Vec::new()),
            };
            mounted.host.threads.spawn(application.run());
        }
    }

    /// Randomly signals or kills a process, or aborts the connection.
    fn disrupt(&mut self, world: &mut World, at: usize) {
        let Disruptions { signal, kill, cut } = self.disruptions;
        let app_host = &mut self.app_hosts[at];
        let Some(mounted) = &mut app_host.mounted else { return };
        let calm = self.seen.borrow().calls_when_faults_stopped.is_some();
        for (chance, sent) in [(signal, Signal::Handled), (kill, Signal::Kill)] {
            if self.rng.chance(chance)
                && let Some(process) = self.rng.pick(&mounted.processes)
            {
                process.signal(sent);
                self.seen.borrow_mut().kills += u64::from(sent == Signal::Kill);
            }
        }
        if !calm && self.rng.chance(cut) {
            self.seen.borrow_mut().cuts += 1;
            mounted.cut = true;
            mounted.host.abort();
            world.with(app_host.host, |platform: &mut Platform, now| platform.mount.leave(now));
        }
    }

    /// Exchanges requests and replies, and runs the processes.
    fn advance(&mut self, world: &mut World, at: usize) {
        let app_host = &mut self.app_hosts[at];
        let Some(mounted) = app_host.mounted.as_mut().filter(|mounted| !mounted.cut) else {
            return;
        };
        let kernel = mounted.host.kernel.clone();
        if world.guest(app_host.host).is_some_and(|at: &Platform| at.has_lost_overwrite) {
            world.with(app_host.host, |at: &mut Platform, _| at.has_lost_overwrite = false);
            // Like a crash, the loss undoes an acknowledged change.
            let history = &self.seen.borrow().history;
            history.borrow_mut().died(kernel.mount_id(), kernel.lease_valid_at());
        }
        let clock = (world.now(), world.clock(app_host.host));
        if mounted.clock.replace(clock).is_some_and(|before| is_slow(before, clock)) {
            mounted.clock_frozen_until = Some(clock.1);
        }
        let mount = world.guest(app_host.host).map(|platform: &Platform| &platform.mount);
        mounted.clock_frozen_until = mounted.clock_frozen_until.filter(|since| {
            let asked_before = |mount: &Mount<'_>| {
                let length = mount.config().timing.lease;
                mount.lease_end().is_none_or(|end| end <= since.plus(length))
            };
            mount.is_none_or(asked_before)
        });
        kernel.set_replies_prove_lease(mounted.clock_frozen_until.is_none());
        mounted.host.tick(world);
        let mut seen = self.seen.borrow_mut();
        // A mount evicted before faults stopped finds out later, and fails calls until it exits.
        let state = world.guest(app_host.host).map(|platform: &Platform| platform.mount.state());
        let broken = seen.broken.take().filter(|_| state != Some(MountState::Evicted));
        let space = || world.guest(app_host.host).map(|platform: &Platform| platform.mount.space());
        let broken = broken.map(|broken| {
            let image = world.disk().durable();
            let of_clients = volume(image).map(|it| quarantined(image, &it, OwnerKind::Client));
            format!("{broken}; its volume has {:?}, and dead clients keep {of_clients:?}", space())
        });
        seen.violation = seen.violation.take().or(broken);
        if seen.has_done_enough(app_host.host) && mounted.host.threads.count() == 0 {
            kernel.shrink_all();
        }
        let rests = mounted.host.is_idle() && kernel.is_idle();
        match seen.calls_when_faults_stopped.is_some() && !rests {
            true => drop(seen.busy.insert(app_host.host, kernel.describe())),
            false => drop(seen.busy.remove(&app_host.host)),
        }
    }

    /// Records the end of a mount: a clean unmount if `left`, otherwise a crash.
    fn end(&mut self, at: usize, left: bool) {
        let Some(mut mounted) = self.app_hosts[at].mounted.take() else { return };
        mounted.host.abort();
        assert_eq!(mounted.host.threads.count(), 0, "processes outlived their mount");
        let seen = self.seen.borrow();
        let life = mounted.host.kernel.mount_id();
        match left {
            true => seen.history.borrow_mut().unmounted(life),
            false => seen.history.borrow_mut().died(life, mounted.host.kernel.lease_valid_at()),
        }
    }
}

impl Workload for Applications {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        for at in 0..self.app_hosts.len() {
            self.drive(world, at);
        }
        let seen = self.seen.borrow();
        if seen.calls_when_faults_stopped.is_some()
            && self.app_hosts.iter().all(|app_host| seen.has_done_enough(app_host.host))
        {
            seen.history.borrow_mut().close();
        }
        Some(TICK)
    }
}

/// The program of one process.
struct Application {
    process: Process,
    calls: Calls,
    rng: RefCell<Rng>,
    seen: Rc<RefCell<ApplicationLog>>,
    /// Open files, with the round in which each was opened.
    files: RefCell<Vec<(u32, File)>>,
}

impl Application {
    fn below(&self, bound: u64) -> u64 {
        self.rng.borrow_mut().below(bound)
    }

    async fn run(self) {
        let host = self.process.kernel().mount_id().host;
        let history = Rc::clone(&self.seen.borrow().history);
        while !self.process.should_exit() && !self.seen.borrow().has_done_enough(host) {
            self.process.sleep(self.below(6)).await;
            let round = history.borrow().round();
            self.close_others(round).await;
            if !self.enter(&history, round).await {
                continue;
            }
            self.process.set_round(Some(round));
            let calm = self.seen.borrow().calls_when_faults_stopped.is_some();
            let result = match self.calls {
                Calls::Root => self.call(round).await,
                Calls::Users { changes_modes } => self.contend(round, changes_modes).await,
            };
            let mut seen = self.seen.borrow_mut();
            match result {
                Ok(()) => *seen.calls.entry(host).or_default() += 1,
                Err(Failure::Op(error)) => {
                    *seen.failed.entry(error).or_default() += 1;
                    if calm && matches!(error, OpError::Io | OpError::NoSpace) {
                        seen.broken =
                            Some(format!("{host} returned {error:?} after faults stopped"));
                    }
                }
                Err(Failure::Interrupted | Failure::NotConnected) => {}
            }
        }
        self.close_others(u32::MAX).await;
        self.process.exit();
    }

    /// Returns whether the round's directory exists, and otherwise tries to create it.
    async fn enter(&self, history: &Rc<RefCell<History>>, round: u32) -> bool {
        if history.borrow().dir(round).is_some() {
            return true;
        }
        if history.borrow_mut().claim_dir_creation(round) {
            self.process.set_round(None);
            let maker = self.process.with_mode(history.borrow().dir_permissions());
            let made = maker.mkdir(&root_of(round)).await;
            let life = self.process.kernel().mount_id();
            let made = made.ok().map(|attr| (attr.ino, attr.crtime));
            history.borrow_mut().dir_created(round, life, made);
        }
        false
    }

    /// Closes the files that were opened in other rounds.
    async fn close_others(&self, round: u32) {
        while let Some((opened, file)) = self.take_other(round) {
            self.process.set_round(Some(opened));
            // The file is closed even if close fails.
            let _ = self.process.close(file).await;
        }
    }

    fn take_other(&self, round: u32) -> Option<(u32, File)> {
        let mut files = self.files.borrow_mut();
        let at = files.iter().position(|(opened, _)| *opened != round)?;
        Some(files.remove(at))
    }

    fn path(&self, round: u32) -> Path {
        let mut path = root_of(round);
        let names = ["a", "b", "c", "d"];
        while path.len() < 3 && self.below(100) < 35 {
            path.push(name(names[self.below(4) as usize]));
        }
        path.push(name(names[self.below(4) as usize]));
        path
    }

    async fn call(&self, round: u32) -> Result<(), Failure> {
        let path = self.path(round);
        match self.below(100) {
            0..9 => self.process.mkdir(&path).await.map(|_| ()),
            9..14 => self.process.remove(&path, true).await,
            14..23 => self.process.remove(&path, false).await,
            23..27 => self.process.link(&path, &self.path(round)).await,
            27..29 => self.process.symlink(&path, b"target").await.map(|_| ()),
            29..31 => self.process.readlink(&path).await.map(|_| ()),
            31..43 => {
                let modes = [RenameMode::Replace, RenameMode::NoReplace, RenameMode::Exchange];
                let mode = modes[self.below(5).saturating_sub(2) as usize];
                self.process.rename(&path, &self.path(round), mode).await
            }
            43..50 => self.process.stat(&path).await,
            50..55 => self.process.list(&path).await,
            55..57 => {
                let root = root_of(round);
                self.process.list(&root).await
            }
            57..60 => {
                let permissions = 0o600 + self.below(0o200) as u16;
                self.process.chmod(&path, permissions).await
            }
            60..64 => self.xattr(&path).await,
            64..77 => self.open(round, &path).await,
            _ => self.use_file().await,
        }
    }

    /// Makes a call on extended attributes that every kind of inode may have.
    async fn xattr(&self, path: &Path) -> Result<(), Failure> {
        const NAMES: [&str; 6] = [
            "trusted.a",
            "scoutfs.hide.srch.a",
            "scoutfs.srch.indx.1.2",
            "scoutfs.indx.b.1.2",
            "scoutfs.totl.1.2.3",
            "scoutfs.hide.srch.totl.1.2.3",
        ];
        let text = NAMES[self.below(NAMES.len() as u64) as usize];
        let name = XattrNameBuf::parse(text.as_bytes()).expect("a name");
        let modes = [XattrMode::Any, XattrMode::Create, XattrMode::Replace];
        let mode = modes[self.below(5).saturating_sub(2) as usize];
        let value = match (self.below(256), self.below(1000)) {
            _ if text.contains("indx") => Vec::new(),
            (_, number) if text.contains("totl") => number.to_string().into_bytes(),
            (byte, len) => vec![byte as u8; len as usize],
        };
        let name = || name.clone();
        match self.below(8) {
            0..4 => {
                let set = |ino| Op::Setxattr { ino, name: name(), mode };
                self.process.xattr(path, set, &value).await
            }
            4..6 => self.process.xattr(path, |ino| Op::Getxattr { ino, name: name() }, &[]).await,
            6 => self.process.xattr(path, |ino| Op::Listxattr { ino }, &[]).await,
            _ => self.process.xattr(path, |ino| Op::Removexattr { ino, name: name() }, &[]).await,
        }
    }

    async fn open(&self, round: u32, path: &Path) -> Result<(), Failure> {
        if self.files.borrow().len() >= FILES {
            return self.close_one().await;
        }
        let flags = OpenFlags {
            create: self.below(3) > 0,
            exclusive: self.below(3) == 0,
            truncate: self.below(5) == 0,
            append: self.below(3) == 0,
            access: None,
        };
        let file = self.process.open(path, flags).await?;
        self.files.borrow_mut().push((round, file));
        Ok(())
    }

    async fn close_one(&self) -> Result<(), Failure> {
        let count = self.files.borrow().len() as u64;
        if count == 0 {
            return Ok(());
        }
        let (_, file) = self.files.borrow_mut().remove(self.below(count) as usize);
        self.process.close(file).await
    }

    /// Syncs a file. A failed flush is reported once, so a retry must succeed.
    async fn fsync(&self, file: &File) -> Result<(), Failure> {
        match self.process.fsync(file).await {
            Err(Failure::Op(OpError::Io)) => self.process.fsync(file).await,
            result => result,
        }
    }

    async fn use_file(&self) -> Result<(), Failure> {
        let count = self.files.borrow().len() as u64;
        if count == 0 {
            return Ok(());
        }
        // It is put back afterwards: no other call of this process needs it meanwhile.
        let (round, file) = self.files.borrow_mut().remove(self.below(count) as usize);
        let at = self.below(5) * 4096 + self.below(2) * self.below(4096);
        let long = if self.below(6) == 0 { 20_000 } else { 3_000 };
        let len = 1 + self.below(long);
        let result = match self.below(32) {
            0..8 => self.process.read(&file, at, len as u32).await.map(|_| ()),
            8..18 => {
                let first = self.below(256) as usize;
                let data: Vec<u8> = (0..len as usize).map(|at| (first + at * 7) as u8).collect();
                self.process.write(&file, at, &data).await.map(|_| ())
            }
            18..22 => self.process.ftruncate(&file, at).await,
            22..25 => self.fsync(&file).await,
            25..27 => self.process.fstat(&file).await.map(drop),
            27..29 => {
                use FallocateMode as F;
                let modes = [F::Allocate, F::AllocateKeepSize, F::PunchHole, F::Zero];
                let mode = modes[self.below(4) as usize];
                self.process.fallocate(&file, at, len, mode).await
            }
            _ => return self.process.close(file).await,
        };
        self.files.borrow_mut().push((round, file));
        result
    }
}

fn root_of(round: u32) -> Path {
    vec![name(&format!("round-{round}"))]
}

/// Checks that the applications' history is linearizable, that they make progress, and that they
/// leak nothing.
pub struct Linearizable {
    seen: Rc<RefCell<ApplicationLog>>,
    /// No faults are injected, so every history must be decided.
    strict: bool,
}

impl Linearizable {
    /// A checker.
    #[must_use]
    pub fn new(seen: Rc<RefCell<ApplicationLog>>, strict: bool) -> Linearizable {
        Linearizable { seen, strict }
    }
}

impl Checker for Linearizable {
    fn name(&self) -> &'static str {
        "linearizable"
    }

    fn after_step(&mut self, _world: &World, _host: HostId) -> Result<(), String> {
        let seen = self.seen.borrow();
        let history = seen.history.borrow();
        if self.strict && history.checked().undecided > 0 {
            return Err(String::from("a history is undecided"));
        }
        if let Some(wrong) = &seen.violation {
            return Err(wrong.clone());
        }
        history.violation().cloned().map_or(Ok(()), Err)
    }

    fn unsettled(&self, world: &World) -> Option<String> {
        let seen = &mut *self.seen.borrow_mut();
        seen.calls_when_faults_stopped.get_or_insert_with(|| seen.calls.clone());
        world.hosts().find_map(|host| {
            let platform = world.guest::<Platform>(host)?;
            if let Some(busy) = seen.busy.get(&host) {
                return Some(format!("{host}: {busy}, {}", platform.describe()));
            }
            if !seen.has_done_enough(host) {
                return Some(format!("{host} makes no calls, {}", platform.describe()));
            }
            let (inodes, handles) = (platform.mount.inodes_used(), platform.mount.handles_open());
            let left = inodes > 0 || handles > 0;
            left.then(|| format!("{host} keeps {inodes} inodes and {handles} handles"))
        })
    }

    fn is_settled(&self, world: &World) -> bool {
        let seen = &mut *self.seen.borrow_mut();
        seen.calls_when_faults_stopped.get_or_insert_with(|| seen.calls.clone());
        world.hosts().all(|host| {
            world.guest::<Platform>(host).is_none_or(|Platform { mount, .. }| {
                let is_empty = mount.inodes_used() == 0 && mount.handles_open() == 0;
                !seen.busy.contains_key(&host) && seen.has_done_enough(host) && is_empty
            })
        })
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        let seen = self.seen.borrow();
        let checked = seen.history.borrow().checked();
        let (done, failed) = (seen.calls.values().sum::<u64>(), seen.failed.values().sum::<u64>());
        vec![
            ("system calls", done + failed),
            ("system calls failed", failed),
            (
                "system calls denied",
                seen.failures(OpError::AccessDenied) + seen.failures(OpError::NotPermitted),
            ),
            ("system calls failed as stale", seen.failures(OpError::Stale)),
            ("processes killed", seen.kills),
            ("connections cut", seen.cuts),
            ("rounds linearizable", checked.rounds),
            ("rounds cut short", checked.truncated),
            ("rounds undecided", checked.undecided),
            ("operations compared", checked.operations),
            ("operations at the same time", checked.overlaps),
        ]
    }
}
