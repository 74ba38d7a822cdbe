//! The workload that runs programs on model kernels, and starts them again after a reboot.
//!
//! A crash, a pause, an expired lease or a failed write can lose a change, or let a host use what
//! it has cached for too long. Such an event ends an *epoch*. A result is compared only with the
//! changes that began and finished in its own epoch. A file that was open for writing at an
//! eviction fails whenever it is next used, so no epoch begins until it is closed.
//!
//! The last epoch can begin while all programs wait for the retained locks of an evicted client. So
//! their time counts only from when they have compared some results in it. A run that never gets
//! that far does not settle, and fails.

use super::page_sizes::PageSizes;
use crate::check::Checker;
use crate::model::kernel::calls::Process;
use crate::model::kernel::host::{Host, Kernels};
use crate::model::kernel::{Behaviour, Failure, Kernel, Pid};
use crate::sim::cluster::{Cluster, state};
use crate::sim::platform::{Platform, TIMING};
use crate::sim::rng::{Chance, Rng};
use crate::sim::time::{MICRO, SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::node::MountState;
use outrider_core::client::op::OpError;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

/// Counter of the results that were compared with an earlier change.
pub(super) const CHECKED: &str = "results compared";

/// State shared by the programs of all hosts and the checker.
#[derive(Default)]
pub(super) struct Log {
    violation: RefCell<Option<String>>,
    /// The last error of a call, until the next tick.
    error: RefCell<Option<String>>,
    epoch: Cell<u64>,
    is_disturbed: Cell<bool>,
    is_over: Cell<bool>,
    is_idle: Cell<bool>,
    checked: Cell<u64>,
    /// The results that the last epoch has yet to compare, once it has begun.
    results_missing: Cell<u64>,
    kernels: RefCell<BTreeMap<usize, Kernel>>,
    writers: RefCell<Vec<Weak<Writer>>>,
}

/// A file that is open for writing.
pub(super) struct Writer {
    host: HostId,
    /// The evictions of its host, at the first tick after the open.
    evictions: OnceCell<u64>,
}

impl Log {
    pub(super) fn fail(&self, what: String) {
        self.violation.borrow_mut().get_or_insert(what);
    }

    /// Whether programs start further calls.
    pub(super) fn goes_on(&self) -> bool {
        !self.is_over.get()
    }

    /// The current epoch. While changes can be lost, no two calls return the same.
    pub(super) fn epoch(&self) -> u64 {
        self.epoch.update(|epoch| epoch + u64::from(self.is_disturbed.get()));
        self.epoch.get()
    }

    /// Records the comparison of a result, unless an epoch has ended since the change.
    pub(super) fn require(&self, epoch: u64, holds: bool, what: impl FnOnce() -> String) {
        if epoch == self.epoch() {
            self.checked.update(|count| count + 1);
            self.results_missing.update(|count| count.saturating_sub(1));
            if !holds {
                self.fail(what());
            }
        }
    }

    /// The result of a call that may fail only under faults.
    pub(super) fn ok<T>(&self, result: Result<T, Failure>) -> Option<T> {
        let note = |error| {
            self.is_disturbed.set(true);
            self.error.replace(Some(format!("a call fails with {error:?}")));
        };
        result.map_err(note).ok()
    }

    /// Records that a file is open for writing, until the result is dropped.
    pub(super) fn note_writer(&self, kernel: &Kernel) -> Rc<Writer> {
        let writer = Rc::new(Writer { host: kernel.mount_id().host, evictions: OnceCell::new() });
        self.writers.borrow_mut().push(Rc::downgrade(&writer));
        writer
    }

    /// Whether one of those files has been open at an eviction.
    fn has_lost_writer(&self, world: &World) -> bool {
        let mut has_any = false;
        self.writers.borrow_mut().retain(|writer| {
            let Some(writer) = writer.upgrade() else { return false };
            if let Some(platform) = world.guest::<Platform>(writer.host) {
                let evictions = platform.rejoin_counters().evictions;
                has_any |= *writer.evictions.get_or_init(|| evictions) < evictions;
            }
            true
        });
        has_any
    }

    /// The kernel of a mount, by its number, once it has booted.
    pub(super) fn kernel(&self, index: usize) -> Option<Kernel> {
        self.kernels.borrow().get(&index).cloned()
    }
}

impl Checker for Rc<Log> {
    fn name(&self) -> &'static str {
        "programs"
    }

    fn after_step(&mut self, world: &World, _: HostId) -> Result<(), String> {
        self.at_rest(world)
    }

    fn at_rest(&mut self, _: &World) -> Result<(), String> {
        self.violation.take().map_or(Ok(()), Err)
    }

    fn unsettled(&self, world: &World) -> Option<String> {
        let describe = |it: &Kernel| (state(world, it.mount_id().host), it.describe());
        let waiting = || self.kernels.borrow().values().map(describe).collect::<Vec<_>>();
        let missing = match self.results_missing.get() {
            0 => String::new(),
            count => format!("{count} more results must be compared, and "),
        };
        (!self.is_idle.get()).then(|| format!("{missing}threads wait for {:?}", waiting()))
    }

    fn is_settled(&self, _: &World) -> bool {
        self.is_idle.get()
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        vec![(CHECKED, self.checked.get())]
    }
}

/// A host that has booted, and needs its programs.
pub(super) struct Boot {
    /// The number of its mount.
    pub(super) index: usize,
    host: Host,
    log: Rc<Log>,
    rng: Rng,
}

/// One thread of a program.
pub(super) struct Thread {
    pub(super) process: Process,
    pub(super) kernel: Kernel,
    pub(super) log: Rc<Log>,
    pub(super) rng: Rng,
}

impl Boot {
    /// Starts a thread with this id.
    pub(super) fn spawn(&mut self, id: u32, body: impl AsyncFnOnce(Thread) + 'static) {
        let (kernel, rng) = (self.host.kernel.clone(), Rng::new(self.rng.number()));
        let process = Process::new(&kernel, Pid(id));
        let thread = Thread { process: process.clone(), kernel, log: Rc::clone(&self.log), rng };
        self.host.threads.spawn(async move {
            body(thread).await;
            process.exit();
        });
    }
}

impl Thread {
    /// Sleeps for up to this long, where `/proc` can show that.
    pub(super) async fn pause(&mut self, longest: Duration) {
        self.process.idle(self.kernel.sleep(self.rng.span(MICRO, longest))).await;
    }
}

/// The plan of the workload.
pub(super) struct Hosts {
    pub(super) behaviour: Behaviour,
    /// Calls and write-backs may fail, and changes may be lost.
    pub(super) has_faults: bool,
    pub(super) tick: Duration,
    /// The results that must be compared once faults have stopped and an epoch has begun.
    pub(super) results_min: u64,
    /// How long programs go on after that.
    busy: Duration,
    page_sizes: PageSizes,
    programs: Box<dyn Fn(&mut Boot)>,
    rng: Rng,
}

impl Hosts {
    pub(super) fn new(seed: u64, busy: Duration, programs: impl Fn(&mut Boot) + 'static) -> Hosts {
        let behaviour =
            Behaviour { stalls: Chance(250_000), reaches_own_files: true, ..Behaviour::default() };
        let (programs, rng) = (Box::new(programs), Rng::new(seed).fork("hosts"));
        let page_sizes = PageSizes::draw(seed);
        Hosts {
            behaviour,
            has_faults: false,
            tick: 250 * MICRO,
            results_min: 0,
            busy,
            page_sizes,
            programs,
            rng,
        }
    }

    /// Adds the workload and its checkers to a cluster's world.
    pub(super) fn run_on(self, Cluster { mut world, mounts, .. }: Cluster) -> World {
        let (kernels, log) = (Kernels::new(&mut world, Rc::default()), Rc::<Log>::default());
        world.add_checker(Rc::clone(&log));
        let hosts = mounts.into_iter().map(|id| (id, None)).collect();
        world.add_workload(Running {
            plan: self,
            kernels,
            hosts,
            log,
            calm_at: Time(0),
            is_last_epoch: false,
            end: None,
        });
        world
    }
}

struct Running {
    plan: Hosts,
    kernels: Kernels,
    hosts: Vec<(HostId, Option<Host>)>,
    log: Rc<Log>,
    /// When the next epoch can begin.
    calm_at: Time,
    /// Faults have stopped and an epoch has begun, so no call may fail.
    is_last_epoch: bool,
    end: Option<Time>,
}

impl Running {
    /// Runs one host. An evicted mount that cannot rejoin is rebooted.
    fn drive(&mut self, world: &mut World, index: usize) {
        let (id, host) = &mut self.hosts[index];
        host.take_if(|host| host.has_crashed(world));
        let Some(platform) = world.guest::<Platform>(*id).filter(|_| world.is_running(*id)) else {
            return;
        };
        if platform.mount.state() == MountState::Evicted && !platform.has_rejoins_left() {
            self.log.error.replace(Some(format!("{id} is evicted")));
            world.crash(*id);
            return world.boot(*id);
        }
        let host = host.get_or_insert_with(|| {
            let rng = Rng::new(self.plan.rng.number());
            let page_order = self.plan.page_sizes.of(index);
            let behaviour = Behaviour { page_order, ..self.plan.behaviour };
            let host = self.kernels.boot(world, *id, behaviour, rng.fork("kernel"));
            self.log.kernels.borrow_mut().insert(index, host.kernel.clone());
            let mut boot = Boot { index, host, log: Rc::clone(&self.log), rng };
            (self.plan.programs)(&mut boot);
            boot.host
        });
        if platform.has_lost_overwrite | host.kernel.take_write_error() {
            world.with(*id, |at: &mut Platform, _| at.has_lost_overwrite = false);
            self.log.ok::<()>(Err(Failure::Op(OpError::Io)));
        }
        host.tick(world);
    }
}

impl Workload for Running {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        let works = |id| world.is_running(id) && state(world, id) == Some(MountState::Mounted);
        let (now, all_work) = (world.now(), self.hosts.iter().all(|(id, _)| works(*id)));
        let has_lost_writer = self.log.has_lost_writer(world);
        match self.log.error.take() {
            Some(error) if !self.plan.has_faults || self.is_last_epoch => self.log.fail(error),
            // A host whose clock has stopped trusts its lease for this long.
            error if self.plan.has_faults && (error.is_some() || !all_work || has_lost_writer) => {
                self.calm_at = now.plus(TIMING.lease + SECOND);
            }
            _ => {}
        }
        self.log.epoch();
        self.log.is_disturbed.set(now < self.calm_at);

        let is_calm = all_work && now >= self.calm_at && world.injector().has_stopped();
        if is_calm && !self.is_last_epoch {
            self.is_last_epoch = true;
            self.log.results_missing.set(self.plan.results_min);
        }
        if self.is_last_epoch && self.log.results_missing.get() == 0 {
            self.end.get_or_insert(now.plus(self.plan.busy));
        }
        self.log.is_over.set(self.end.is_some_and(|end| end <= now));

        (0..self.hosts.len()).for_each(|index| self.drive(world, index));
        let is_idle = self.hosts.iter().all(|(_, host)| host.as_ref().is_some_and(Host::is_idle));
        self.log.is_idle.set(is_idle && all_work);
        Some(self.plan.tick)
    }
}
