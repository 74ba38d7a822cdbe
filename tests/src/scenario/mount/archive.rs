//! The scenario `archive`: on each of three mounts a user reads and changes a few files, while an
//! agent copies, releases and stages them. Mounts and leaders die, and the power fails.
//!
//! # Invariants
//!
//! * A version that a seal has answered has one content.
//! * Every offline file has a version of which there is a copy.
//! * A read returns what was last synced, or something written later: releases and stages are
//!   invisible. When the faults have stopped, every file can be read.
//!
//! The faults leave out what a seal and an added checksum cannot cover: writes that land after the
//! I/O lifetime, and flushes that leave a failed write, or a dead host's, in the device's cache.

mod programs;

pub use programs::{RELEASED, STAGED, WAITED};

use super::{MOUNTS, SERVERS};
use crate::check::Checker;
use crate::check::checksums::ChecksumChecker;
use crate::check::late_writes::LateWriteChecker;
use crate::check::volume::VolumeChecker;
use crate::scenario::Scenario;
use crate::scenario::events::{Event, Rules};
use crate::scenario::session::{Process, Session};
use crate::sim::cluster::{Builder, Cluster};
use crate::sim::faults::{Fault, FaultBudget, FaultInjector, FaultSet};
use crate::sim::platform::Platform;
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::node::{MountLimits, MountState};
use programs::{Model, Program};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

const EVENTS: Rules = Rules { always: &[Event::Reload], ..super::EVENTS };

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "archive",
    required_faults: || FaultSet::of(&[Fault::NodeCrash, Fault::NetDrop, Fault::NetReset]),
    required_work: &[RELEASED, STAGED, WAITED],
    goals: &[(RELEASED, 100_000), (STAGED, 100_000)],
    events: Some(EVENTS),
    world,
    ..super::SCENARIO
};

/// The hosts with their faults and events, and the checkers of the volume.
pub(super) fn cluster(events: Rules, seed: u64, has_faults: bool) -> (World, Vec<HostId>) {
    let survives = FaultSet::harmless().without(FaultSet::of(&[
        Fault::DiskNarrowFlush,
        Fault::DiskSlow,
        Fault::NodePause,
        Fault::NodePauseAtEffect,
        Fault::NodePauseAtWrite,
    ]));
    // With fewer outages, more work is done between the crashes.
    let outages = FaultSet::of(&[
        Fault::NetStall,
        Fault::NetOneWay,
        Fault::NetPartition,
        Fault::DiskPathDead,
        Fault::DiskFull,
        Fault::DiskReset,
        Fault::NodeCrashAtEffect,
        Fault::NodeClockJump,
        Fault::PowerLoss,
    ]);
    let (survives, hosts_impaired_max) =
        if seed.is_multiple_of(2) { (survives.without(outages), 1) } else { (survives, 3) };
    let survives = if has_faults { survives } else { FaultSet::of(&[]) };
    let promise = FaultBudget { survives, hosts_impaired_max, ..FaultBudget::nothing() };
    let (rng, schedule) = (Rng::new(seed), events.draw(seed));
    let mut limits = MountLimits::small();
    limits.journal_blocks = [0, 64, 256, 256][rng.fork("journals").below(4) as usize];
    let evicts_at_random = rng.fork("memory").below(2) == 0;
    let Cluster { mut world, volume, mounts: hosts, .. } = Builder::new(seed)
        .servers(SERVERS)
        .mounts(MOUNTS)
        .features(schedule.features())
        .aged(super::ageing::is_aged(seed))
        .injector(|root| FaultInjector::swarm(root, promise))
        .each_mount(|it| {
            (it.limits, it.evicts_at_random) = (limits, evicts_at_random);
            it.unbind_writes();
        })
        .build();
    world.disk_mut().flush_failed_writes();
    schedule.start(&mut world, volume, &hosts);
    world.add_checker(LateWriteChecker::new(volume));
    world.add_checker(VolumeChecker::new(volume));
    world.add_checker(ChecksumChecker::new(volume));
    super::ageing::add_readers(&mut world, seed, &hosts);
    (world, hosts)
}

fn world(seed: u64) -> World {
    let ((mut world, hosts), judge) = (cluster(EVENTS, seed, true), Judge::default());
    let (model, processes) = (Rc::clone(&judge.0), BTreeMap::new());
    world.add_workload(Hosts { hosts, processes, model, rng: Rng::new(seed).fork("programs") });
    world.add_checker(judge);
    world
}

/// Runs a user and an agent on each mount, and restarts evicted mounts.
struct Hosts {
    hosts: Vec<HostId>,
    processes: BTreeMap<HostId, [Process; 2]>,
    model: Rc<RefCell<Model>>,
    rng: Rng,
}

impl Hosts {
    fn start(&mut self, boots: u32, is_user: bool) -> Process {
        let (session, model) = (Rc::new(Session::default()), Rc::clone(&self.model));
        let (rng, until) = (Rng::new(self.rng.number()), Time(0).plus(SCENARIO.faulty));
        let program = Program { session: Rc::clone(&session), model, rng, until };
        let mut process = Process { boots, session, call: None, program: None };
        process.program = match is_user {
            true => Some(Box::pin(program.user())),
            false => Some(Box::pin(program.agent())),
        };
        process
    }
}

impl Workload for Hosts {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        for host in self.hosts.clone() {
            if world
                .guest(host)
                .is_some_and(|at: &Platform| at.mount.state() == MountState::Evicted)
            {
                world.crash(host);
                world.boot(host);
            }
            let boots = world.boots(host);
            if self.processes.get(&host).is_none_or(|[user, _]| user.boots != boots) {
                let started = [true, false].map(|is_user| self.start(boots, is_user));
                self.processes.insert(host, started);
            }
            let processes = self.processes.get_mut(&host).into_iter().flatten();
            processes.for_each(|process| process.poll(world, host));
        }
        let is_done = self.processes.values().all(|[user, _]| user.program.is_none());
        self.model.borrow_mut().is_done = is_done;
        (!is_done).then_some(MILLI * 5)
    }
}

/// Reports what the model has found.
#[derive(Default)]
struct Judge(Rc<RefCell<Model>>);

impl Checker for Judge {
    fn name(&self) -> &'static str {
        "archive"
    }

    fn after_step(&mut self, _: &World, _: HostId) -> Result<(), String> {
        self.0.borrow().violation.clone().map_or(Ok(()), Err)
    }

    fn at_rest(&mut self, world: &World) -> Result<(), String> {
        self.after_step(world, HostId(0))
    }

    fn unsettled(&self, _: &World) -> Option<String> {
        (!self.0.borrow().is_done).then(|| "a user has not read all files".to_owned())
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        self.0.borrow().counts.iter().map(|(name, count)| (*name, *count)).collect()
    }
}
