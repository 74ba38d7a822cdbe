//! The `server` scenario under heavy, targeted faults. Successive leaders are paused with writes in
//! flight, killed, partitioned and shut down. Mounts are paused until they are evicted, or all
//! restart at once. Evicted mounts are fenced, which may fail.
//!
//! # Invariants
//!
//! * Injected faults stay within the fault budget.
//! * A fence reports success only if no I/O of the host reaches the device until it restarts as a
//!   new client. Any other outcome proves nothing: a fence may fail with or without having fenced
//!   the host, or never report.
//! * Each seed draws the number of hosts, the timeouts, the fault rates and the servers' limits.

mod fences;

use super::server::rogue::Rogue;
use super::server::{self, Compactors, SERVERS, Setting};
use crate::check::Checker;
use crate::check::compaction::{BEGUN, COMPLETED, DROPPED, EVICTED, INTERRUPTED, LOST};
use crate::scenario::Scenario;
use crate::scenario::events::Rules;
use crate::sim::cluster::{Builder, leader};
use crate::sim::faults::{Fault, FaultBudget, FaultInjector, FaultSet};
use crate::sim::node::ScheduledFault;
use crate::sim::platform::Platform;
use crate::sim::rng::{Chance, Rng};
use crate::sim::time::{MILLI, MINUTE, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use fences::{FAILED, Fences, LATE, SUCCEEDED};
use outrider_core::server::Server;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

const EVENTS: Rules = Rules {
    duration: MINUTE.saturating_mul(2),
    more_for_snapshots: Duration::from_secs(20),
    ..server::EVENTS
};

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "chaos",
    required_faults,
    required_work: &[BEGUN, COMPLETED, LOST, EVICTED, DROPPED, SUCCEEDED, FAILED, LATE],
    goals: &[
        ("failovers", 100_000),
        ("wake-ups late, and it landed", 100_000),
        ("commits confirmed", 1_000_000),
        ("crashes", 10_000),
        ("evictions begun", 10_000),
        (INTERRUPTED, 10_000),
        (SUCCEEDED, 1_000),
        (FAILED, 1_000),
        (LATE, 1_000),
    ],
    fault_goal: Some(1_000),
    events: Some(EVENTS),
    world,
    faulty: MINUTE.saturating_mul(2),
    settles_within: MINUTE.saturating_mul(4),
};

fn required_faults() -> FaultSet {
    FaultSet::harmless()
}

fn world(seed: u64) -> World {
    let root = Rng::new(seed);
    let mut rng = root.fork("storm");
    let promise = FaultBudget {
        survives: required_faults(),
        hosts_impaired_max: rng.within(3..=5) as u32,
        ..FaultBudget::nothing()
    };
    let setting = Setting {
        events: Some(EVENTS),
        mounts: rng.within(2..=4) as u16,
        clients: rng.within(10..=48) as u16,
        recovery: MILLI * rng.within(1_500..=6_000) as u32,
        io_lifetime: MILLI * rng.within(500..=8_000) as u32,
        sends_machine_id: true,
        rest: MILLI * rng.within(10..=60) as u32,
        data_blocks: rng.within(1..=10),
        ..Setting::new(seed, Compactors::Mixed)
    };
    // Writes in flight at a pause should land after the node resumes.
    let injector = FaultInjector::swarm(&root, promise).with(Fault::DiskHeldWrite, Chance(900_000));
    let cluster = Builder::new(seed).injector(|_| injector);
    let (mut world, log) = server::populate(cluster, &setting);
    let seen = Rc::new(RefCell::new(FaultCounts::default()));
    world.add_checker(FaultReport(Rc::clone(&seen)));
    world.add_workload(ChaosWorkload::new(rng, &setting, Fences::new(log, Rc::clone(&seen)), seen));
    world
}

/// Counts of the injected faults.
#[derive(Debug, Default)]
struct FaultCounts(BTreeMap<&'static str, u64>);

impl FaultCounts {
    fn count(&mut self, what: &'static str) {
        *self.0.entry(what).or_default() += 1;
    }
}

/// A checker that only reports the counts.
struct FaultReport(Rc<RefCell<FaultCounts>>);

impl Checker for FaultReport {
    fn name(&self) -> &'static str {
        "chaos"
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        self.0.borrow().0.iter().map(|(what, count)| (*what, *count)).collect()
    }
}

/// The kinds of injected faults.
#[derive(Debug, Clone, Copy)]
enum Kind {
    /// The leader is paused past its lease, with writes in flight.
    LeaderPaused,
    /// A random voter is paused likewise.
    VoterPaused,
    /// A mount is paused past its lease or until it is evicted, with writes in flight.
    MountPaused,
    /// The leader crashes with writes in flight.
    LeaderKilled,
    /// A mount crashes with writes in flight.
    MountKilled,
    /// The leader loses its disk, not its network.
    LeaderWithoutDisk,
    /// The leader loses its network, in one direction or both, and not its disk.
    LeaderWithoutNet,
    /// The leader is shut down.
    HandOver,
    /// All mounts crash, and come back at once.
    AllMountsKilled,
}

impl Kind {
    /// Each kind, its label in reports, and its weight.
    const ALL: [(Kind, &'static str, u64); 9] = [
        (Kind::LeaderPaused, "chaos: leader paused", 8),
        (Kind::VoterPaused, "chaos: voter paused", 3),
        (Kind::MountPaused, "chaos: mount paused", 5),
        (Kind::LeaderKilled, "chaos: leader killed", 2),
        (Kind::MountKilled, "chaos: mount killed", 1),
        (Kind::LeaderWithoutDisk, "chaos: leader's disk cut", 1),
        (Kind::LeaderWithoutNet, "chaos: leader's net cut", 1),
        (Kind::HandOver, "chaos: leader shut down", 1),
        (Kind::AllMountsKilled, "chaos: all mounts killed", 1),
    ];
}

/// The workload's tick interval.
const EVERY: Duration = Duration::from_millis(100);

/// The workload that injects the faults.
struct ChaosWorkload {
    rng: Rng,
    seen: Rc<RefCell<FaultCounts>>,
    fences: Fences,
    recovery: Duration,
    mounts: u16,
    /// Each kind, repeated according to its weight.
    kinds: Vec<(Kind, &'static str)>,
    /// The longest interval between two faults, in milliseconds.
    pace: u64,
    inject_at: Time,
    /// A paused host is resumed after this long.
    pause_max: Duration,
    /// Pending restarts: when, which host, and its boot count when it was scheduled.
    restarts: Vec<(Time, HostId, u32)>,
}

impl ChaosWorkload {
    fn new(
        mut rng: Rng,
        setting: &Setting,
        fences: Fences,
        seen: Rc<RefCell<FaultCounts>>,
    ) -> ChaosWorkload {
        let mut kinds = Vec::new();
        for (kind, name, weight) in Kind::ALL {
            let times = if rng.below(4) == 0 { 0 } else { weight << rng.below(3) };
            kinds.extend((0..times).map(|_| (kind, name)));
        }
        let pace = rng.within(200..=1_500);
        let pause_max = MILLI * rng.within(4_000..=12_000) as u32;
        let Setting { recovery, mounts, .. } = *setting;
        let (inject_at, restarts) = (Time(0), Vec::new());
        ChaosWorkload {
            rng,
            seen,
            fences,
            recovery,
            mounts,
            kinds,
            pace,
            inject_at,
            pause_max,
            restarts,
        }
    }

    fn millis(&mut self, range: RangeInclusive<u64>) -> Duration {
        Duration::from_millis(self.rng.within(range))
    }

    /// The hosts of the mounts and of the rogue.
    fn mounts(&self) -> impl Iterator<Item = HostId> + use<> {
        (SERVERS..=SERVERS + self.mounts).map(HostId)
    }

    /// Picks a mount, preferably one that is compacting.
    fn mount(&mut self, world: &World) -> HostId {
        let any = HostId(SERVERS + self.rng.below(self.mounts.into()) as u16);
        server::merging_mount(world).unwrap_or(any)
    }

    /// Longer than a leader's lease, and most often not by much.
    fn past_a_lease(&mut self) -> Duration {
        match self.rng.below(8) {
            0 => self.millis(1_050..=20_000),
            _ => self.millis(1_050..=3_500),
        }
    }

    /// Injects one fault, if the budget allows it. Returns whether it did.
    fn inject(&mut self, world: &mut World) -> bool {
        let Some(&(kind, name)) = self.rng.pick(&self.kinds) else { return false };
        let host = match kind {
            Kind::LeaderPaused
            | Kind::LeaderKilled
            | Kind::LeaderWithoutDisk
            | Kind::LeaderWithoutNet
            | Kind::HandOver => leader(world),
            Kind::VoterPaused => Some(HostId(self.rng.below(SERVERS.into()) as u16)),
            Kind::MountPaused | Kind::MountKilled | Kind::AllMountsKilled => {
                Some(self.mount(world))
            }
        };
        let runs = |host: &HostId| world.is_running(*host) && world.injector().may_impair(*host);
        let Some(host) = host.filter(runs) else { return false };
        self.seen.borrow_mut().count(name);
        let soon = self.millis(10..=1_500);
        match kind {
            Kind::LeaderPaused | Kind::VoterPaused => {
                let how_long = self.past_a_lease();
                world.inject_at_write(host, ScheduledFault::Pause(how_long));
            }
            Kind::MountPaused => {
                let lease = self.recovery.as_millis() as u64 * 7 / 12;
                let how_long = self.millis(lease + 50..=2 * lease + 500);
                world.inject_at_write(host, ScheduledFault::Pause(how_long));
            }
            Kind::LeaderKilled | Kind::MountKilled => {
                world.inject_at_write(host, ScheduledFault::Crash(soon));
            }
            Kind::LeaderWithoutDisk => {
                world.fail_disk_path(host);
                self.restart_later(world, host, soon * 4);
            }
            Kind::LeaderWithoutNet => self.cut_net(world, host),
            Kind::HandOver => {
                world.with(host, |server: &mut Server<'static>, _| server.stop());
                self.restart_later(world, host, soon);
            }
            Kind::AllMountsKilled => {
                for mount in self.mounts() {
                    world.restart_after(mount, soon);
                }
            }
        }
        true
    }

    fn restart_later(&mut self, world: &World, host: HostId, how_long: Duration) {
        self.restarts.push((world.now().plus(how_long), host, world.boots(host)));
    }

    /// Blocks traffic between a leader and some or all mounts, in one direction or both.
    fn cut_net(&mut self, world: &mut World, leader: HostId) {
        let how_long = self.millis(500..=8_000);
        let (to, from, all) = (self.rng.below(3), self.rng.below(3), self.rng.below(2) == 0);
        for mount in self.mounts() {
            if !all && self.rng.below(2) == 0 {
                continue;
            }
            if to > 0 {
                world.block(leader, mount, how_long);
            }
            if from > 0 {
                world.block(mount, leader, how_long);
            }
        }
    }

    /// Acts as an operator: restarts stopped hosts and resumes paused ones.
    fn operate(&mut self, world: &mut World) {
        let now = world.now();
        let due = |restart: &(Time, HostId, u32)| restart.0 <= now;
        while let Some(at) = self.restarts.iter().position(due) {
            let (_, host, boots) = self.restarts.swap_remove(at);
            if world.boots(host) == boots {
                world.crash(host);
                world.boot(host);
            }
        }
        for host in world.hosts() {
            let is_down = || {
                world.guest::<Server<'static>>(host).is_none()
                    && world.guest::<Platform>(host).is_none()
                    && world.guest::<Rogue>(host).is_none()
            };
            if world.paused_for(host).is_some_and(|paused| paused > self.pause_max) {
                world.resume(host);
            } else if is_down() && self.rng.below(40) == 0 {
                world.boot(host);
            }
        }
    }
}

impl Workload for ChaosWorkload {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        self.operate(world);
        self.fences.step(world, &mut self.rng);
        while let Some((host, boots)) = self.fences.poll_fenced() {
            let at = world.now().plus(self.millis(100..=5_000));
            self.restarts.push((at, host, boots));
        }
        let is_due = !world.injector().has_stopped() && self.inject_at <= world.now();
        if is_due && self.inject(world) {
            let pace = self.pace;
            self.inject_at = world.now().plus(self.millis(pace / 8..=pace));
        }
        Some(EVERY)
    }
}
