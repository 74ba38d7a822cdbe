//! Kernel cache coherence: threads on three hosts look up, list, link, rename, change owners and
//! ACLs, and map and write pages of the same files. A thread can stall between receiving a reply
//! and applying it. Pages have 4, 16 or 64 KiB (`page_sizes`). A third of the seeds run the
//! programs of `exact_reads` instead.
//!
//! # Invariants
//!
//! * What a kernel would use is [covered by a lock](crate::model::kernel::host).
//! * A call sees every change that had finished, on any host, when the call began. Under faults,
//!   that holds between the events that can lose a change.
//! * Each seed with faults compares at least `RESULTS_MIN` results after the last one.
//! * Without faults no call fails. Every call and every invalidation ends.

use super::Scenario;
use super::events::{Event, Rules, Schedule};
use crate::check::Violation;
use crate::check::checksums::ChecksumChecker;
use crate::check::volume::VolumeChecker;
use crate::model::kernel::host::{CACHE_HITS, INVALIDATIONS, LARGE_WRITE_BACKS, STALLS};
use crate::sim::cluster::Cluster;
use crate::sim::faults::FaultSet;
use crate::sim::rng::{Chance, Rng};
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::world::World;
use calls::Plan;
use files::Files;
use hosts::{CHECKED, Hosts};
use outrider_hosted::mount::rejoin::RejoinPolicy;
use std::time::Duration;

mod calls;
pub(super) mod exact_reads;
mod files;
mod hosts;
pub mod listings;
mod page_sizes;
pub mod rejoin;
pub(super) mod renames;
pub(super) mod reopened;
pub(super) mod rewinds;
pub(super) mod sizes;
pub(super) mod starved;

const HOSTS: u16 = 3;
/// How long threads start new calls.
const BUSY: Duration = Duration::from_secs(8);
/// The results that a seed must compare after its faults.
const RESULTS_MIN: u64 = 50;
/// The seeds of [`first_seeds`].
const FIRST_SEEDS: u64 = 8;

/// The hosts take about two seconds to mount.
const EVENTS: Rules = Rules::lasting(Duration::from_secs(BUSY.as_secs() + 2));
const EVENTS_UNDER_FAULTS: Rules = Rules::lasting(Duration::from_secs(35));

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "coherence",
    required_faults: || FaultSet::NONE,
    required_work: &[CACHE_HITS, STALLS, INVALIDATIONS, CHECKED],
    goals: &[(STALLS, 100_000), (INVALIDATIONS, 100_000), (LARGE_WRITE_BACKS, 1_000)],
    fault_goal: None,
    events: Some(EVENTS),
    world,
    faulty: SECOND,
    settles_within: MINUTE,
};

/// The same threads and those of `listings`, under faults, and with rejoins in half of the seeds.
pub const UNDER_FAULTS: Scenario = Scenario {
    name: "caches",
    required_faults: FaultSet::harmless,
    events: Some(EVENTS_UNDER_FAULTS),
    world: world_with_faults,
    faulty: SECOND.saturating_mul(30),
    settles_within: MINUTE.saturating_mul(4),
    ..SCENARIO
};

/// Runs the scenario for a few seeds.
pub(super) fn first_seeds() -> Result<(), Violation> {
    (0..FIRST_SEEDS)
        .try_for_each(|seed| SCENARIO.run(&mut world(seed)).violation.map_or(Ok(()), Err))
}

fn world(seed: u64) -> World {
    if seed / FIRST_SEEDS % 3 == 2 {
        return exact_reads::world(seed);
    }

    let plan = Plan::draw(seed);
    let schedule = EVENTS.draw(seed);
    let (cluster, files) = Files::make(seed, 1, schedule.features());
    let mut hosts = Hosts::new(seed, BUSY, plan.programs(files));
    hosts.behaviour.is_mount_slow = plan.is_mount_slow;
    hosts.run_on(with_events(cluster.mounts(HOSTS).build(), &schedule, false))
}

fn world_with_faults(seed: u64) -> World {
    let (plan, mut rng) = (Plan::draw(seed), Rng::new(seed).fork("caches"));
    let schedule = EVENTS_UNDER_FAULTS.draw(seed);
    let (cluster, files) = Files::make(seed, 2, schedule.features());
    let rejoins = rng.chance(Chance::EVEN).then_some((RejoinPolicy::Auto, 2));
    let cluster = cluster.each_mount(|it| it.rejoins = rejoins);
    let cluster = cluster.mounts(HOSTS).random_faults(FaultSet::harmless()).build();
    let (calls, listings) = (plan.programs(files.clone()), listings::programs(seed, &files));
    let mut hosts = Hosts::new(seed, 2 * SECOND, move |boot| {
        calls(boot);
        listings(boot);
    });
    hosts.has_faults = true;
    hosts.tick = MILLI;
    hosts.results_min = RESULTS_MIN;
    hosts.behaviour.is_mount_slow = plan.is_mount_slow;
    hosts.run_on(with_events(cluster, &schedule, true))
}

/// Adds the events, and the checkers of the volume.
fn with_events(mut cluster: Cluster, schedule: &Schedule, has_faults: bool) -> Cluster {
    let has_failures = has_faults || schedule.has(Event::BadDisk);
    cluster.world.add_checker(VolumeChecker::new(cluster.volume));
    cluster.world.add_checker(ChecksumChecker::new(cluster.volume).with_failures(has_failures));
    schedule.start_on(cluster)
}
