//! Kernel cache coherence: the mount's real [coherence module](outrider_hosted::mount::coherence)
//! between real clients and a model of each host's kernel caches.
//!
//! Threads on three hosts look up, list, link, rename, change owners and ACLs, and map and write
//! pages of the same files. A thread can stall between receiving a reply and applying it.
//!
//! # Invariants
//!
//! * An entry, attribute, ACL or page that a kernel would use is covered by a lock that its mount
//!   holds, and a dirty page by a write lock.
//! * A call sees every change that had finished, on any host, when the call began.
//! * Every call and every invalidation ends.

use super::Scenario;
use crate::check::{Checker, Violation};
use crate::cluster::Builder;
use crate::cluster::programs::MountProgram;
use crate::model::kernel::threads::{Progress, Threads};
use crate::scenario::features;
use crate::sim::faults::FaultSet;
use crate::sim::platform::Platform;
use crate::sim::rng::Rng;
use crate::sim::time::{MICRO, MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use host::Host;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

mod calls;
mod host;
pub mod listings;
pub mod rejoin;
pub(super) mod sizes;

const HOSTS: u16 = 3;
/// How long threads start new calls.
const BUSY: Duration = Duration::from_secs(8);
const TICK: Duration = MICRO.saturating_mul(250);
/// The seeds of [`first_seeds`].
const FIRST_SEEDS: u64 = if cfg!(outrider_mutants) { 64 } else { 8 };

const CACHE_HITS: &str = "calls served by a kernel cache";
const STALLS: &str = "replies applied late";
const INVALIDATIONS: &str = "kernel caches recalled";

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "coherence",
    required_faults: || FaultSet::NONE,
    required_work: &[CACHE_HITS, STALLS, INVALIDATIONS],
    goals: &[(STALLS, 100_000), (INVALIDATIONS, 100_000)],
    fault_goal: None,
    world,
    faulty: SECOND,
    settles_within: MINUTE,
};

/// State shared by the threads of all hosts and the checker.
#[derive(Default)]
struct Log {
    violation: Option<String>,
    work: BTreeMap<&'static str, u64>,
    /// Threads and invalidation tasks that have not ended.
    running: usize,
    /// Set by the first thread when it has made the files.
    files: Option<Rc<calls::Files>>,
}

impl Log {
    fn count(&mut self, what: &'static str) {
        *self.work.entry(what).or_default() += 1;
    }

    fn fail(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }
}

/// Runs the scenario for a few seeds.
pub(super) fn first_seeds() -> Result<(), Violation> {
    (0..FIRST_SEEDS)
        .try_for_each(|seed| SCENARIO.run(&mut world(seed)).violation.map_or(Ok(()), Err))
}

fn world(seed: u64) -> World {
    let mut rng = Rng::new(seed).fork("coherence");
    let plan = calls::Plan::draw(seed, &mut rng);
    let features = features::draw(seed) | plan.features();
    world_of((seed, rng), features, HOSTS, plan.is_mount_slow, |hosts, rng, threads| {
        calls::spawn(hosts, plan, rng, threads);
    })
}

/// A world with this many hosts, whose threads `spawn` starts.
fn world_of(
    (seed, mut rng): (u64, Rng),
    features: u64,
    count: u16,
    is_mount_slow: bool,
    spawn: impl FnOnce(&[Rc<Host>], &mut Rng, &mut Threads),
) -> World {
    let cluster = Builder::new(seed).mounts(count).features(features).boot_ids();
    let mut world = cluster.each_mount(MountProgram::cache_metadata).build().world;
    let log = Rc::new(RefCell::new(Log { running: 1, ..Log::default() }));
    let moves = Progress::default();
    let mut threads = Threads::default();
    let new_host = |index| {
        let rng = Rng::new(rng.number());
        Host::new(HostId(1 + index), is_mount_slow, rng, Rc::clone(&log), moves.clone())
    };
    let hosts: Vec<_> = (0..count).map(new_host).collect();
    spawn(&hosts, &mut rng, &mut threads);
    world.add_checker(Caches { hosts: hosts.clone(), log: Rc::clone(&log) });
    world.set_workload(Hosts { hosts, threads, moves, log });
    world
}

/// Moves requests and replies between kernels and mounts, and runs the threads.
struct Hosts {
    hosts: Vec<Rc<Host>>,
    threads: Threads,
    moves: Progress,
    log: Rc<RefCell<Log>>,
}

impl Workload for Hosts {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        for host in &self.hosts {
            host.set_clock(world.clock(host.id));
        }
        self.threads.run(&self.moves);
        for host in &self.hosts {
            if world.guest(host.id).is_some_and(|platform| host.has_work(platform)) {
                world.with(host.id, |platform: &mut Platform, now| host.exchange(platform, now));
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
struct Caches {
    hosts: Vec<Rc<Host>>,
    log: Rc<RefCell<Log>>,
}

impl Checker for Caches {
    fn name(&self) -> &'static str {
        "coherence"
    }

    fn after_step(&mut self, world: &World, stepped: HostId) -> Result<(), String> {
        if let Some(host) = self.hosts.iter().find(|host| host.id == stepped)
            && let Some(platform) = world.guest::<Platform>(stepped)
        {
            host.check_caches(platform).map_err(|what| format!("{stepped}: {what}"))?;
        }
        self.log.borrow_mut().violation.take().map_or(Ok(()), Err)
    }

    fn at_rest(&mut self, _: &World) -> Result<(), String> {
        self.log.borrow_mut().violation.take().map_or(Ok(()), Err)
    }

    fn unsettled(&self, world: &World) -> Option<String> {
        let waiting = || self.hosts.iter().map(|host| host.describe()).collect::<Vec<_>>();
        (!self.is_settled(world)).then(|| format!("threads wait for {:?}", waiting()))
    }

    fn is_settled(&self, _: &World) -> bool {
        self.log.borrow().running == 0
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        let log = self.log.borrow();
        let count = |what| (what, log.work.get(what).copied().unwrap_or(0));
        [CACHE_HITS, STALLS, INVALIDATIONS].map(count).to_vec()
    }
}
