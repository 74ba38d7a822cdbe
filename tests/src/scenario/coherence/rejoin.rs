//! Evictions and rejoins: the mount's real [rejoin](outrider_hosted::mount::rejoin) and coherence
//! modules, under programs that have files open, mapped and locked.
//!
//! Two hosts lose their network in turn, mostly for longer than the recovery window.
//!
//! # Invariants
//!
//! * No call through a read-only file without a lock fails. Nor does one by path, unless it is a
//!   change after a lost lock.
//! * Nothing is written through a file or a mapping from before an eviction, and a program that
//!   has lost its lock changes nothing. Nor do the other programs, which have the same user.
//! * What an fsync has acknowledged is never lost, and every host reads it.
//! * A mount that has rejoined holds a lock for everything that its kernel has cached.
//! * Every call ends, and no file is left open in a core or in the table of handles.

use super::files::Files;
use super::hosts::Hosts;
use super::with_events;
use crate::check::Checker;
use crate::model::kernel::threads::until;
use crate::scenario::Scenario;
use crate::scenario::events::Rules;
use crate::sim::faults::FaultSet;
use crate::sim::platform::Platform;
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, MINUTE, SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::node::MountState;
use outrider_core::client::op::OpError;
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::LockCommand;
use outrider_hosted::mount::rejoin::{RejoinCounters, RejoinPolicy};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

pub(in crate::scenario) mod page_faults;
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

const EVENTS: Rules = Rules::lasting(BUSY);

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "rejoin",
    required_faults: || FaultSet::NONE,
    required_work: &[REJOINS, FILES_LOST, LOCKS_LOST, INODES_LOST, CHANGES_REFUSED],
    goals: &[(REJOINS, 1_000)],
    fault_goal: None,
    events: Some(EVENTS),
    world,
    faulty: BUSY,
    settles_within: MINUTE,
};

fn world(seed: u64) -> World {
    let schedule = EVENTS.draw(seed);
    let (cluster, files) = Files::make(seed, 1, schedule.features());
    let policy = if seed % 5 == 4 { RejoinPolicy::Strict } else { RejoinPolicy::Auto };
    let cluster = cluster.each_mount(|it| {
        it.limits.journal_blocks = [256, 0][seed as usize / 2 % 2];
        it.rejoins = Some((policy, OUTAGES));
    });
    let mut cluster = cluster.mounts(2).build();
    let machines = [0, 1].map(|index| Rc::new(Machine::new(cluster.mounts[index], policy)));
    let mut hosts = Hosts::new(seed, Duration::ZERO, programs::all(machines.clone(), &files));
    (hosts.has_faults, hosts.tick, hosts.behaviour.ignores_lease) =
        (true, TICK, seed.is_multiple_of(2));
    cluster.world.add_checker(Losses { machines: machines.clone() });
    let mut rng = Rng::new(seed).fork("rejoin");
    let next_outage = Time(0).plus(rng.span(3 * SECOND, 4 * SECOND));
    cluster.world.add_workload(Outages { machines, rng, outages: 0, next_outage });
    hosts.run_on(with_events(cluster, &schedule, true))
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
    host: HostId,
    policy: RejoinPolicy,
    state: Cell<MountState>,
    counters: Cell<RejoinCounters>,
    /// The number of evictions before the last client that has served requests.
    served: Cell<u64>,
    /// While the host's locker has its lock, the number of evictions when it got that.
    locked_after: Cell<Option<u64>>,
    lock_call: Cell<Option<LockCall>>,
}

impl Machine {
    fn new(host: HostId, policy: RejoinPolicy) -> Machine {
        let (counters, served, locked_after, lock_call) = Default::default();
        let state = Cell::new(MountState::Joining);
        Machine { host, policy, state, counters, served, locked_after, lock_call }
    }

    fn evictions(&self) -> u64 {
        self.counters.get().evictions
    }

    /// While the locker has a file open whose lock is certainly lost, a number that identifies it.
    fn lost_lock(&self) -> Option<u64> {
        self.locked_after.get().filter(|evictions| *evictions < self.evictions())
    }

    async fn lock(&self, want: LockCommand, lock: FileLock) -> Result<(), OpError> {
        self.lock_call.set(Some(LockCall::Queued(want, lock)));
        until(|| match self.lock_call.get() {
            Some(LockCall::Done(result)) => Some(result),
            Some(LockCall::Queued(..) | LockCall::Submitted(_)) | None => None,
        })
        .await
    }

    /// Follows the mount's state, and passes it the file lock call.
    fn drive(&self, world: &mut World) {
        let Some(platform) = world.guest::<Platform>(self.host) else { return };
        self.counters.set(platform.rejoin_counters());
        self.state.set(platform.mount.state());
        if self.state.get() == MountState::Mounted {
            self.served.set(self.evictions());
        }
        let next = match self.lock_call.get() {
            Some(LockCall::Queued(want, lock)) => world.with(self.host, |at: &mut Platform, _| {
                LockCall::Submitted(at.lock_file(want, &lock))
            }),
            Some(LockCall::Submitted(id)) if platform.has_ended(id) => {
                let done = world.with(self.host, |at: &mut Platform, _| at.take(id)).flatten();
                done.map(|done| LockCall::Done(done.map(drop)))
            }
            call => call,
        };
        self.lock_call.set(next);
    }
}

/// Cuts the hosts' networks.
struct Outages {
    machines: [Rc<Machine>; 2],
    rng: Rng,
    outages: usize,
    next_outage: Time,
}

impl Outages {
    fn begin_outage(&mut self, world: &mut World) {
        let victim = self.machines[self.rng.below(2) as usize].host;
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
        self.machines.iter().for_each(|machine| machine.drive(world));
        Some(TICK)
    }
}

/// Checks the scenario's invariants.
struct Losses {
    machines: [Rc<Machine>; 2],
}

impl Checker for Losses {
    fn name(&self) -> &'static str {
        "rejoin"
    }

    fn at_rest(&mut self, world: &World) -> Result<(), String> {
        for machine in &self.machines {
            let platform: &Platform = world.guest(machine.host).expect("it runs");
            let in_table = platform.rejoin.iter().flat_map(|it| it.handles().iter()).count();
            let in_core = platform.mount.handles_open();
            if (in_table, in_core) != (0, 0) {
                return Err(format!("{in_table} handles are left, and {in_core} in the core"));
            }
        }
        Ok(())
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
