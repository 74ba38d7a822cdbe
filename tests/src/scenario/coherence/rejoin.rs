//! Evictions and rejoins: the mount's real [rejoin](outrider_hosted::mount::rejoin) and coherence
//! modules, under programs that have files open, mapped and locked.
//!
//! Two hosts lose their network in turn, mostly for longer than the recovery window.
//!
//! # Invariants
//!
//! * No call by path, and none through a read-only file without a lock, fails.
//! * Nothing is written through a file or a mapping from before an eviction, and a program that
//!   has lost its lock changes nothing.
//! * What an fsync has acknowledged is never lost, and every host reads it.
//! * A mount that has rejoined holds a lock for everything that its kernel has cached.
//! * Every call ends, and no file is left open in a core or in the table of handles.

use super::Log;
use super::host::Host;
use crate::check::Checker;
use crate::check::volume::VolumeChecker;
use crate::cluster::{Builder, Cluster};
use crate::model::kernel::threads::{Progress, Threads, until};
use crate::scenario::{Scenario, features};
use crate::sim::faults::FaultSet;
use crate::sim::platform::{Platform, TIMING};
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, MINUTE, SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::mount::{MountLimits, MountState};
use outrider_core::client::op::OpError;
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::LockCommand;
use outrider_hosted::mount::rejoin::{RejoinCounters, RejoinPolicy, Task};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

mod programs;

const SERVER: HostId = HostId(0);
const OUTAGES: usize = 2;
/// How long programs start new calls. The outages end before that.
const BUSY: Duration = Duration::from_secs(40);
const TICK: Duration = MILLI.saturating_mul(5);

const REJOINS: &str = "mounts rejoined";
const FILES_LOST: &str = "open files lost";
const LOCKS_LOST: &str = "locked files lost";
const INODES_LOST: &str = "inodes with lost changes";
const CHANGES_REFUSED: &str = "changes refused after a lost lock";

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "rejoin",
    required_faults: || FaultSet::NONE,
    required_work: &[REJOINS, FILES_LOST, LOCKS_LOST, INODES_LOST, CHANGES_REFUSED],
    goals: &[(REJOINS, 1_000)],
    fault_goal: None,
    world,
    faulty: BUSY,
    settles_within: MINUTE,
};

fn world(seed: u64) -> World {
    let mut cluster = Builder::new(seed).features(features::draw(seed)).build();
    let mut rng = Rng::new(seed).fork("rejoin");
    let mut limits = MountLimits::small();
    (limits.locks.ttl, limits.journal_blocks) =
        (TIMING.lease / 10, [256, 0][seed as usize / 2 % 2]);
    let policy = if seed % 5 == 4 { RejoinPolicy::Strict } else { RejoinPolicy::Auto };
    let log = Rc::new(RefCell::new(Log { running: 1, ..Log::default() }));
    let (moves, mut threads) = (Progress::default(), Threads::default());
    let machines = [(); 2].map(|()| {
        let id = cluster
            .add_mount_with(|it| (it.limits, it.rejoins) = (limits, Some((policy, OUTAGES))));
        let host = Host::new(id, false, Rng::new(rng.number()), Rc::clone(&log), moves.clone());
        host.is_evictable.set(true);
        Rc::new(Machine::new(host, policy, seed % 2 == 1))
    });
    let Cluster { mut world, volume, .. } = cluster;
    programs::spawn(&machines, &mut rng, &mut threads);
    world.add_checker(Losses { machines: machines.clone(), log: Rc::clone(&log) });
    world.add_checker(VolumeChecker::new(volume));
    let next_outage = Time(0).plus(rng.span(3 * SECOND, 4 * SECOND));
    world.set_workload(Outages { machines, threads, moves, log, rng, outages: 0, next_outage });
    world
}

/// A host's one file lock call.
#[derive(Debug, Clone, Copy)]
enum LockCall {
    Queued(LockCommand, FileLock),
    Submitted(u64),
    Done(Result<(), OpError>),
}

/// A host, and what its programs may know of its mount.
struct Machine {
    host: Rc<Host>,
    policy: RejoinPolicy,
    /// It invalidates the kernel's caches when the lease expires. Otherwise that is delayed until
    /// after the rejoin.
    is_prompt: bool,
    state: Cell<MountState>,
    counters: Cell<RejoinCounters>,
    /// The number of evictions before the last client that has served requests.
    served: Cell<u64>,
    /// The threads that `/proc` would show with the lock file open.
    lock_holders: RefCell<BTreeSet<u32>>,
    lock_call: Cell<Option<LockCall>>,
}

impl Machine {
    fn new(host: Rc<Host>, policy: RejoinPolicy, is_prompt: bool) -> Machine {
        let (counters, served, lock_holders, lock_call) = Default::default();
        let state = Cell::new(MountState::Joining);
        Machine { host, policy, is_prompt, state, counters, served, lock_holders, lock_call }
    }

    fn evictions(&self) -> u64 {
        self.counters.get().evictions
    }

    async fn lock(&self, want: LockCommand, lock: FileLock) -> Result<(), OpError> {
        self.lock_call.set(Some(LockCall::Queued(want, lock)));
        until(|| match self.lock_call.get() {
            Some(LockCall::Done(result)) => Some(result),
            Some(LockCall::Queued(..) | LockCall::Submitted(_)) | None => None,
        })
        .await
    }

    /// Follows the mount's state.
    fn observe(&self, platform: &Platform) {
        let state = platform.mount.state();
        self.counters.set(platform.rejoin.as_ref().expect("it rejoins").counters());
        let has_changed = self.state.replace(state) != state;
        match state {
            MountState::Mounted => self.served.set(self.evictions()),
            MountState::Suspended | MountState::Evicted if has_changed && self.is_prompt => {
                self.host.lose_lease(state == MountState::Evicted);
            }
            _ => {}
        }
    }

    fn has_work(&self, platform: &Platform) -> bool {
        self.host.has_work(platform)
            || !platform.rejoin_tasks.is_empty()
            || match self.lock_call.get() {
                Some(LockCall::Queued(..)) => true,
                Some(LockCall::Submitted(id)) => platform.has_ended(id),
                Some(LockCall::Done(_)) | None => false,
            }
    }

    fn exchange(&self, platform: &mut Platform, now: outrider_hal::Instant) {
        self.host.exchange(platform, now);
        self.lock_call.update(|call| match call? {
            LockCall::Queued(want, lock) => {
                Some(LockCall::Submitted(platform.lock_file(want, &lock)))
            }
            LockCall::Submitted(id) if platform.has_ended(id) => {
                Some(LockCall::Done(platform.take(id)?.map(drop)))
            }
            call => Some(call),
        });
        while let Some(task) = platform.rejoin_tasks.pop_front() {
            match task {
                Task::InvalidateAll { held, number } => self.host.invalidate_all(&held, number),
                Task::Retry(_) => unreachable!("only a client has this task"),
                Task::Inquire(inquiry) => {
                    let is_holder = self.lock_holders.borrow().contains(&inquiry.thread);
                    platform.rejoin.as_mut().expect("it rejoins").resolve(&inquiry, is_holder);
                }
            }
        }
    }
}

/// Runs the hosts' kernels, and cuts their networks.
struct Outages {
    machines: [Rc<Machine>; 2],
    threads: Threads,
    moves: Progress,
    log: Rc<RefCell<Log>>,
    rng: Rng,
    outages: usize,
    next_outage: Time,
}

impl Outages {
    fn begin_outage(&mut self, world: &mut World) {
        let victim = self.machines[self.rng.below(2) as usize].host.id;
        let length = match self.rng.below(8) {
            0 => self.rng.span(SECOND, 11 * SECOND),
            _ => self.rng.span(11 * SECOND, 13 * SECOND),
        };
        world.block(victim, SERVER, length);
        world.block(SERVER, victim, length);
        self.outages += 1;
        // The next may begin during the rejoin.
        self.next_outage = world.now().plus(length + self.rng.span(MILLI, 6 * SECOND));
    }
}

impl Workload for Outages {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        if self.outages < OUTAGES && self.next_outage <= world.now() {
            self.begin_outage(world);
        }
        for machine in &self.machines {
            machine.host.set_clock(world.clock(machine.host.id));
            world.guest(machine.host.id).into_iter().for_each(|platform| machine.observe(platform));
        }
        self.threads.run(&self.moves);
        for machine in &self.machines {
            let host = &machine.host;
            if world.guest(host.id).is_some_and(|platform| machine.has_work(platform)) {
                world.with(host.id, |platform: &mut Platform, now| machine.exchange(platform, now));
            }
            for task in host.take_tasks() {
                self.threads.spawn(Rc::clone(host).run_task(task));
            }
        }
        self.log.borrow_mut().running = self.threads.count();
        Some(TICK)
    }
}

/// Checks the scenario's invariants.
struct Losses {
    machines: [Rc<Machine>; 2],
    log: Rc<RefCell<Log>>,
}

impl Checker for Losses {
    fn name(&self) -> &'static str {
        "rejoin"
    }

    fn after_step(&mut self, world: &World, stepped: HostId) -> Result<(), String> {
        if let Some(machine) = self.machines.iter().find(|machine| machine.host.id == stepped)
            && let Some(platform) = world.guest::<Platform>(stepped)
            && matches!(platform.mount.state(), MountState::Joining | MountState::Mounted)
        {
            machine.host.check_caches(platform).map_err(|what| format!("{stepped}: {what}"))?;
        }
        self.log.borrow_mut().violation.take().map_or(Ok(()), Err)
    }

    fn at_rest(&mut self, world: &World) -> Result<(), String> {
        for machine in &self.machines {
            let platform: &Platform = world.guest(machine.host.id).expect("it runs");
            let in_table = platform.rejoin.iter().flat_map(|it| it.handles().iter()).count();
            let in_core = platform.mount.handles_open();
            if (in_table, in_core) != (0, 0) {
                return Err(format!("{in_table} handles are left, and {in_core} in the core"));
            }
        }
        self.log.borrow_mut().violation.take().map_or(Ok(()), Err)
    }

    fn unsettled(&self, world: &World) -> Option<String> {
        let describe = |machine: &Rc<Machine>| {
            (machine.state.get(), machine.counters.get(), machine.host.describe())
        };
        let waiting = || self.machines.each_ref().map(describe);
        (!self.is_settled(world)).then(|| format!("threads wait for {:?}", waiting()))
    }

    fn is_settled(&self, _: &World) -> bool {
        let is_mounted = |machine: &Rc<Machine>| machine.state.get() == MountState::Mounted;
        self.log.borrow().running == 0 && self.machines.iter().all(is_mounted)
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        let sum = |of: fn(RejoinCounters) -> u64| {
            self.machines.iter().map(|machine| of(machine.counters.get())).sum()
        };
        vec![
            (REJOINS, sum(|it| it.rejoins)),
            (FILES_LOST, sum(|it| it.files_lost)),
            (LOCKS_LOST, sum(|it| it.locks_lost)),
            (INODES_LOST, sum(|it| it.inodes_lost)),
            (CHANGES_REFUSED, sum(|it| it.changes_refused)),
        ]
    }
}
