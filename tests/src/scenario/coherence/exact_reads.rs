//! Programs read, splice, map and open a file, while their host and another change its size and its
//! mode.
//!
//! The threads of the first host stall wherever Linux can, in some seeds for seconds: in a read,
//! before they apply a reply, and before they raise the size. Their kernel discards attributes as
//! Linux does. One thread makes the changes, through either kernel. Others append, allocate, seek
//! and touch beside it, so that replies are overtaken.
//!
//! # Invariants
//!
//! * No call fails.
//! * The file never holds a zero, so no read returns one, [except beside a
//!   cut](Oracle::allows_zeros_since).
//! * A read and a `stat` cover each append that had completed when they began.
//! * The size that `stat` has reported can be mapped.
//! * An open follows each change of the mode that had completed when it began.

use super::files::Files;
use super::hosts::{Boot, Hosts, Log, Thread};
use super::{BUSY, SCENARIO};
use crate::check::Violation;
use crate::model::User;
use crate::model::kernel::calls::{File, OpenFlags, Path, Process, WriteStep, path};
use crate::model::kernel::threads::until;
use crate::model::kernel::{Failure, Pid};
use crate::sim::rng::{Chance, Rng};
use crate::sim::time::MILLI;
use crate::sim::world::World;
use oracle::Oracle;
use outrider_core::client::op::{OpError, OpenAccess, SetAttr, SetTime};
use outrider_core::format::item::Time;
use std::ops::Range;
use std::rc::Rc;

mod oracle;

/// The thread that makes the changes on the readers' host.
const LOCAL_CHANGER: u32 = 30;
const READERS: usize = 4;
/// A user other than the file's owner.
pub(super) const OTHER_USER: User = User { uid: 1000, gid: 1000, groups: Vec::new() };

type Called = Result<(), Failure>;

/// What happens to the file's size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Changes {
    Appends,
    AppendsAndCuts,
    /// A thread of the readers' host also allocates the first byte, without a pause.
    AppendsAndAllocations,
}

/// The knobs of a seed.
#[derive(Debug, Clone, Copy)]
struct Plan {
    changes: Changes,
    /// The readers' mount runs as root. Otherwise only wrong access and failures are checked.
    is_privileged: bool,
    /// A second thread appends on the readers' host.
    has_appender: bool,
}

/// What a thread does.
#[derive(Debug, Clone, Copy)]
enum Role {
    Change,
    Read,
    OpenAsOther,
    Look,
    Touch,
    Append,
    Allocate,
}

pub(in crate::scenario) fn followed() -> Result<(), Violation> {
    run_seeds(0..12, |seed| world_with(seed, Changes::Appends, true))
}

pub(in crate::scenario) fn resized() -> Result<(), Violation> {
    run_seeds(0..24, |seed| world_with(seed, Changes::AppendsAndCuts, true))
}

pub(in crate::scenario) fn allocated() -> Result<(), Violation> {
    run_seeds(0..4, |seed| world_with(seed, Changes::AppendsAndAllocations, true))
}

pub(in crate::scenario) fn unprivileged() -> Result<(), Violation> {
    run_seeds(0..12, |seed| world_with(seed, Changes::AppendsAndCuts, false))
}

pub(super) fn run_seeds(seeds: Range<u64>, world: impl Fn(u64) -> World) -> Result<(), Violation> {
    for seed in seeds {
        if let Some(mut found) = SCENARIO.run(&mut world(seed)).violation {
            found.what += &format!(" in seed {seed}");
            return Err(found);
        }
    }
    Ok(())
}

/// The world of a seed of the scenario.
pub(super) fn world(seed: u64) -> World {
    let changes = match Rng::new(seed).fork("changes").below(8) {
        0 => Changes::AppendsAndAllocations,
        1..=3 => Changes::Appends,
        _ => Changes::AppendsAndCuts,
    };
    world_with(seed, changes, true)
}

fn world_with(seed: u64, changes: Changes, is_privileged: bool) -> World {
    let (cluster, _) = Files::make(seed, 1, 0);
    let plan = Plan { changes, is_privileged, has_appender: seed % 5 < 3 };
    let oracle = Rc::<Oracle>::default();
    let mut hosts = Hosts::new(seed, BUSY, move |boot| start(boot, plan, &oracle));

    let behaviour = &mut hosts.behaviour;
    behaviour.reads_pages = true;
    behaviour.reaches_own_files = is_privileged;
    behaviour.stalls = Chance([20_000, 60_000, 150_000][seed as usize % 3]);
    behaviour.starves = Chance(if seed % 7 < 3 { 10_000 } else { 0 });
    behaviour.is_mount_slow = seed % 4 == 3;
    behaviour.reloads = Chance(if seed.is_multiple_of(2) { 2_000 } else { 0 });
    hosts.run_on(cluster.mounts(2).build())
}

fn start(boot: &mut Boot, plan: Plan, oracle: &Rc<Oracle>) {
    let mut roles = vec![Role::Change];
    if boot.index == 0 {
        roles = vec![Role::Read; READERS];
        roles.extend([Role::OpenAsOther, Role::Look, Role::Touch]);
        if plan.has_appender {
            roles.push(Role::Append);
        }
        if plan.changes == Changes::AppendsAndAllocations {
            roles.push(Role::Allocate);
        }
    }

    for (id, role) in (10..).zip(roles) {
        let oracle = Rc::clone(oracle);
        boot.spawn(id, async move |thread| {
            let mut program = Program { thread, plan, oracle };
            let result = match role {
                Role::Change => program.change().await,
                Role::Read => program.read().await,
                Role::OpenAsOther => program.open_as_other().await,
                Role::Look => list_and_stat(&mut program.thread).await,
                Role::Touch => program.touch().await,
                Role::Append => program.append_now_and_then().await,
                Role::Allocate => program.allocate().await,
            };
            program.thread.log.ok(result);
        });
    }
}

pub(super) fn file_path() -> Path {
    path("one/file")
}

pub(super) fn flags(access: OpenAccess) -> OpenFlags {
    OpenFlags { access: Some(access), append: access == OpenAccess::Append, ..OpenFlags::default() }
}

/// Gives the kernel the file's attributes without opening it.
pub(super) async fn list_and_stat(thread: &mut Thread) -> Called {
    while thread.log.goes_on() {
        match thread.rng.below(2) {
            0 => thread.process.stat(&file_path()).await?,
            _ => thread.process.list(&path("one")).await?,
        }
        thread.pause(100 * MILLI).await;
    }
    Ok(())
}

fn require(log: &Log, holds: bool, what: impl FnOnce() -> String) {
    log.require(log.epoch(), holds, what);
}

struct Program {
    thread: Thread,
    plan: Plan,
    oracle: Rc<Oracle>,
}

/// The programs that check results.
impl Program {
    /// Opens the file, and uses it for a while, again and again.
    async fn read(&mut self) -> Called {
        while self.thread.log.goes_on() {
            let file = self.thread.process.open(&file_path(), flags(OpenAccess::Read)).await?;
            let most = if file.is_paged() { 400 } else { 3 };
            for _ in 0..=self.thread.rng.below(most) {
                if self.thread.log.goes_on() {
                    self.use_once(&file).await?;
                }
            }
            self.thread.process.close(file).await?;
            self.thread.pause(20 * MILLI).await;
        }
        Ok(())
    }

    async fn use_once(&mut self, file: &File) -> Called {
        let back = self.thread.rng.below(2 * self.thread.kernel.page_bytes());
        let at = self.oracle.least_size().saturating_sub(back);
        match self.thread.rng.below(16) {
            0 => self.thread.process.lseek(file).await?,
            1 => drop(self.thread.process.fault(file, at).await?),
            2..=5 if file.is_paged() => self.splice(file, at).await?,
            6..=12 if file.is_paged() => self.read_paged(file, at).await?,
            _ => self.stat_and_map(file).await?,
        }

        let Program { thread, .. } = self;
        match thread.rng.below(3) {
            // It computes, which only its run time shows.
            0 => thread.kernel.sleep(thread.rng.span(MILLI, 5 * MILLI)).await,
            1 => thread.pause(5 * MILLI).await,
            _ => thread.kernel.sleep(MILLI / 4).await,
        }
        Ok(())
    }

    async fn read_paged(&self, file: &File, at: u64) -> Called {
        let Program { thread: Thread { process, kernel, log, .. }, oracle, plan } = self;
        let began = oracle.moment();
        let least = oracle.least_size();
        let bytes = process.read_paged(file, at, 3 * kernel.page_bytes()).await?;

        if plan.is_privileged && !oracle.allows_zeros_since(began) {
            require(log, !bytes.contains(&0), || format!("a read at {at} returns zeros"));
        }
        if plan.is_privileged && !oracle.was_cut_since(began) {
            let end = at + bytes.len() as u64;
            require(log, end >= least, || format!("a read ends at {end} of {least} bytes"));
        }
        Ok(())
    }

    /// A splice sends no GETATTR, so it can end early, and it learns of no cut.
    async fn splice(&self, file: &File, at: u64) -> Called {
        let Program { thread: Thread { process, kernel, log, .. }, plan, .. } = self;
        let bytes = process.splice(file, at, 3 * kernel.page_bytes()).await?;
        if plan.changes != Changes::AppendsAndCuts {
            require(log, !bytes.contains(&0), || format!("a splice at {at} returns zeros"));
        }
        Ok(())
    }

    async fn stat_and_map(&self, file: &File) -> Called {
        let Program { thread: Thread { process, log, .. }, oracle, plan } = self;
        let began = oracle.moment();
        let least = oracle.least_size();
        let size = process.fstat(file).await?.size;
        let is_mapped = size == 0 || process.fault(file, size - 1).await?;

        if !oracle.was_cut_since(began) {
            require(log, size >= least, || format!("fstat reports {size} of {least} bytes"));
            require(log, is_mapped || !plan.is_privileged, || {
                format!("a mapping gets SIGBUS below the size {size} that fstat has reported")
            });
        }
        Ok(())
    }

    async fn open_as_other(&mut self) -> Called {
        let other = self.thread.process.as_user(OTHER_USER);
        while self.thread.log.goes_on() {
            let began = self.oracle.moment();
            let opened = match other.open(&file_path(), flags(OpenAccess::Read)).await {
                Err(Failure::Op(OpError::AccessDenied)) => None,
                result => Some(result?),
            };

            let log = &self.thread.log;
            match self.oracle.is_private_since(began) {
                Some(true) => require(log, opened.is_none(), || "an open ignores chmod 600".into()),
                Some(false) if self.plan.is_privileged => {
                    require(log, opened.is_some(), || "an open ignores chmod 644".into());
                }
                Some(false) | None => {}
            }

            if let Some(file) = opened {
                other.close(file).await?;
            }
            self.thread.pause(20 * MILLI).await;
        }
        Ok(())
    }
}

/// The programs that change the file.
impl Program {
    /// Changes the size and the mode, on either host. It keeps the file open for a few changes.
    async fn change(&mut self) -> Called {
        let there = until(|| self.thread.log.kernel(0)).await;
        let hosts = [self.thread.process.clone(), Process::new(&there, Pid(LOCAL_CHANGER))];
        while self.thread.log.goes_on() {
            let mut files = Vec::new();
            for (process, other) in hosts.iter().zip(hosts.iter().rev()) {
                let path = file_path();
                files.push(other.idle(process.open(&path, flags(OpenAccess::Append))).await?);
            }

            for _ in 0..self.thread.rng.below(12) {
                let host = self.thread.rng.below(2) as usize;
                hosts[1 - host].idle(self.change_once(&hosts[host], &files[host])).await?;
                hosts[1].idle(self.thread.pause(10 * MILLI)).await;
            }

            for (host, file) in files.into_iter().enumerate() {
                hosts[1 - host].idle(hosts[host].close(file)).await?;
            }
            hosts[1].idle(self.thread.pause(300 * MILLI)).await;
        }
        hosts[1].exit();
        Ok(())
    }

    async fn change_once(&mut self, process: &Process, file: &File) -> Called {
        let page_bytes = process.kernel().page_bytes();
        let cuts = self.plan.changes == Changes::AppendsAndCuts;
        let Program { thread: Thread { rng, .. }, oracle, .. } = self;

        match rng.below(16) {
            0..=2 => {
                let permissions = if oracle.begin_chmod() { 0o600 } else { 0o644 };
                process.chmod(&file_path(), permissions).await?;
                oracle.end_chmod();
            }
            3..=5 if cuts => {
                let size = oracle.least_size().saturating_sub(rng.below(page_bytes));
                oracle.begin_cut(size);
                process.ftruncate(file, size).await?;
                oracle.end_cut();
            }
            6 if cuts => {
                oracle.begin_cut(0);
                let flags = OpenFlags { truncate: true, ..flags(OpenAccess::Write) };
                let emptied = process.open(&file_path(), flags).await?;
                oracle.end_cut();
                // It computes first, so that nothing shows that it has left the call.
                process.kernel().sleep(rng.span(MILLI, 20 * MILLI)).await;
                process.close(emptied).await?;
            }
            _ => {
                let len = 1 + rng.below(page_bytes.min(8192) / 2) as usize;
                self.append(process, file, len).await?;
            }
        }
        Ok(())
    }

    async fn append(&self, process: &Process, file: &File, len: usize) -> Called {
        let oracle = &self.oracle;
        let readers = self.thread.log.kernel(0).expect("it has booted").mount_id();
        let is_local = process.kernel().mount_id() == readers;
        let watch = |step| match step {
            WriteStep::Placed(at) if is_local => oracle.place_append(process.pid().0, at),
            WriteStep::Answered if is_local => oracle.answer_append(process.pid().0),
            WriteStep::Placed(_) | WriteStep::Answered => {}
        };

        let began = oracle.moment();
        process.write_in_steps(file, 0, &vec![b'x'; len], watch).await?;
        oracle.end_append(began, len);
        Ok(())
    }

    /// Appends in bursts. It closes the file in between, so that opens can be paged.
    async fn append_now_and_then(&mut self) -> Called {
        while self.thread.log.goes_on() {
            let file = self.thread.process.open(&file_path(), flags(OpenAccess::Append)).await?;
            for _ in 0..self.thread.rng.below(40) {
                self.append(&self.thread.process, &file, 5).await?;
                if self.thread.rng.below(4) == 0 {
                    self.thread.pause(20 * MILLI).await;
                }
            }
            self.thread.process.close(file).await?;
            self.thread.pause(400 * MILLI).await;
        }
        Ok(())
    }

    /// Allocates the first byte until the readers have ended, so a wait for a pause never ends.
    async fn allocate(&mut self) -> Called {
        self.thread.pause(500 * MILLI).await;
        let Thread { process, kernel, log, .. } = &self.thread;
        let file = process.open(&file_path(), flags(OpenAccess::Append)).await?;
        self.append(process, &file, 1).await?;

        let is_running = |id| kernel.has_process(Pid(id));
        while log.goes_on() || (10..10 + READERS as u32).any(is_running) {
            process.allocate(&file, 1).await?;
        }
        process.close(file).await
    }

    /// Sets the file's time. The kernel never discards the attributes in that reply.
    async fn touch(&mut self) -> Called {
        while self.thread.log.goes_on() {
            let set = SetAttr { mtime: Some(SetTime::To(Time::default())), ..SetAttr::default() };
            self.thread.process.setattr(&file_path(), set).await?;
            self.thread.pause(200 * MILLI).await;
        }
        Ok(())
    }
}
