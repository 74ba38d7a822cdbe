//! Metadata servers and real mounts. Some users call the mounts directly, others through a model
//! kernel.
//!
//! Late writes of a crashed voter are bounded as in the `server` scenario, and those of a crashed
//! mount by the servers' I/O lifetime.

use crate::check::checksums::ChecksumChecker;
use crate::check::compaction::{ABANDONED, BEGUN, COMPLETED, CompactionChecker, EVICTED, LOST};
use crate::check::feed::{self, FeedChecker};
use crate::check::late_writes::LateWriteChecker;
use crate::check::volume::VolumeChecker;
use crate::scenario::Scenario;
use crate::scenario::events::reloads::RELOADS;
use crate::scenario::events::{Event, Rules, Schedule};
use crate::scenario::reservations::{Keepers, host_id, reserved};
use crate::sim::cluster::Builder;
use crate::sim::cluster::volume::{BLOCKS, formatted_as};
use crate::sim::faults::FaultSet;
use crate::sim::platform;
use crate::sim::rng::Rng;
use crate::sim::time::MINUTE;
use crate::sim::world::World;
use applications::{ApplicationLog, Applications, Disruptions, Linearizable};
use links::Links;
use outrider_core::client::node::MountLimits;
use outrider_core::lock::client::kernel_cache::HOLD_TIME_MIN;
use outrider_core::reservation::Mode;
use readers::Readers;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use users::{Log, MountChecker, Users};
use vanishing::CompactionCrashes;

pub mod ageing;
pub mod applications;
pub mod archive;
pub mod export;
pub mod growth;
mod links;
pub mod readers;
pub mod trims;
pub mod users;
mod vanishing;

const SERVERS: u16 = 2;
const MOUNTS: u16 = 3;

const EVENTS: Rules =
    Rules { more_for_snapshots: Duration::from_secs(30), ..Rules::lasting(MINUTE) };

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "mount",
    required_faults,
    required_work: &[BEGUN, COMPLETED, LOST, EVICTED, ABANDONED, RELOADS],
    goals: &[
        ("operations compared", 10_000_000),
        ("rounds linearizable", 10_000),
        ("rounds cut short", 1_000),
        ("evicted-name filter hits", 10_000),
        ("mounts asked for spare blocks", 10_000),
    ],
    fault_goal: None,
    events: Some(EVENTS),
    world,
    faulty: MINUTE,
    settles_within: MINUTE.saturating_mul(6),
};

fn required_faults() -> FaultSet {
    FaultSet::harmless()
}

fn world(seed: u64) -> World {
    if seed % 5 != 4 {
        return with_faults(EVENTS, seed);
    }
    let schedule = EVENTS.draw(seed);
    let device = reserved(formatted_as(SERVERS, BLOCKS, schedule.features()));
    populate(Builder::new(seed).on(device).random_faults(required_faults()), seed, &schedule, false)
}

/// The hosts and their faults, on a device without reservations.
fn with_faults(events: Rules, seed: u64) -> World {
    let schedule = events.draw(seed);
    let cluster = Builder::new(seed).features(schedule.features());
    populate(cluster.random_faults(required_faults()), seed, &schedule, false)
}

/// The same hosts without faults, on a default volume. The only event is the reload.
#[must_use]
pub fn without_faults(seed: u64) -> World {
    populate(Builder::new(seed), seed, &EVENTS.draw(seed).only(&[Event::Reload]), true)
}

/// The same, with freezes at random times.
#[must_use]
pub fn with_freezes(seed: u64) -> World {
    let schedule = Rules { always: &[Event::Freeze], ..EVENTS }.draw(seed);
    populate(Builder::new(seed), seed, &schedule.only(&[Event::Reload, Event::Freeze]), true)
}

/// Adds the hosts, the checkers and the workloads.
fn populate(cluster: Builder<'_>, seed: u64, schedule: &Schedule, strict: bool) -> World {
    let recalls = !strict && Rng::new(seed).fork("space").below(2) == 0;
    let courtesy = [0, 25, 120][Rng::new(seed).fork("courtesy").below(3) as usize];
    let courtesy = Duration::from_secs(courtesy);
    let cluster =
        cluster.each_server(move |it| (it.recalls, it.timing.courtesy) = (recalls, courtesy));
    let mut cluster = cluster.servers(SERVERS).aged(!strict && ageing::is_aged(seed)).build();
    let volume = cluster.volume;
    let mut limits = MountLimits::small();
    if !strict && Rng::new(seed).fork("limits").below(4) == 0 {
        // Idle locks are released at once, and lock messages queue up.
        (limits.locks.idle, limits.session.session.own_requests_max) = (1, 2);
    }
    if Rng::new(seed).fork("kernel cache").below(2) == 0 {
        limits.locks.ttl = platform::TIMING.lease / 10;
        // Names are cached again soon after an invalidation.
        limits.locks.backoff_max = HOLD_TIME_MIN;
    }
    // As in every real mount. Without it or a TTL, nothing would invalidate the kernel's listings.
    limits.locks.brief_lifetime = platform::TIMING.lease / 10;
    // No journal, one that is always full, or one of the usual size.
    limits.journal_blocks = [0, 64, 256, 256][Rng::new(seed).fork("journals").below(4) as usize];
    let evicts_at_random = !strict && Rng::new(seed).fork("memory").below(2) == 0;
    let retries_writes = Rng::new(seed).fork("write retries").below(2) == 0;
    let is_reserved = Mode::of(volume.settings()) == Mode::Enforce;
    for number in 0..MOUNTS {
        cluster.add_mount_with(|it| {
            (it.limits, it.host) = (limits, is_reserved.then(|| host_id(number)));
            (it.evicts_at_random, it.retries_writes) = (evicts_at_random, retries_writes);
            it.unbind_writes();
        });
    }
    let (world, mounts) = (&mut cluster.world, cluster.mounts.clone());
    let log = Rc::new(RefCell::new(Log::new(strict)));
    let rng = Rng::new(seed).fork("users");
    let feed_log = Rc::new(RefCell::new(feed::Log::default()));
    let users = Users::new(mounts.iter().copied(), rng, Rc::clone(&log));
    world.add_workload(users);
    world.add_workload(Readers::new(&mounts, Rc::clone(&feed_log)));
    world.add_checker(MountChecker::new(log));
    world.add_checker(CompactionChecker::default());
    world.add_checker(FeedChecker::new(feed_log));
    world.add_checker(LateWriteChecker::new(volume));
    world.add_checker(VolumeChecker::new(volume));
    world.add_checker(ChecksumChecker::new(volume).with_failures(!strict));
    let seen = Rc::new(RefCell::new(ApplicationLog::default()));
    let rng = Rng::new(seed).fork("applications");
    let disruptions = if strict { Disruptions::SIGNALS } else { Disruptions::SOME };
    let applications =
        Applications::new(world, mounts.into_iter(), rng, disruptions, Rc::clone(&seen));
    world.add_checker(Linearizable::new(seen, strict));
    world.add_workload(applications);
    schedule.start(world, volume, &cluster.mounts);
    if !strict && Rng::new(seed).fork("links").below(3) == 0 {
        let links = Links { servers: SERVERS, rng: Rng::new(seed).fork("link reports") };
        world.add_workload(links);
    }
    if is_reserved {
        let faults = Some(Rng::new(seed).fork("reservations"));
        let keepers = Keepers::new(world, SERVERS, MOUNTS, faults);
        world.add_workload(keepers);
    }
    if !strict {
        ageing::add_readers(world, seed, &cluster.mounts);
        world.add_workload(CompactionCrashes::new(Rng::new(seed).fork("vanishing")));
    }
    cluster.world
}
