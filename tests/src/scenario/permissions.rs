//! Several users on several hosts that race for a few names in a sticky directory.
//!
//! # Invariants
//!
//! * No call succeeds that no serial order would allow: the history check runs each request that
//!   changes names, modes or owners with its caller's credentials.
//! * In half of the seeds some mounts cannot see their callers' credentials. Such a mount leaves
//!   access to the parent directory to its kernel, so these seeds change no modes or owners.
//!
//! Only signals and the operator's events disturb the calls. The scenario `mount` has the faults.

use crate::check::checksums::ChecksumChecker;
use crate::scenario::Scenario;
use crate::scenario::events::Rules;
use crate::scenario::mount::applications::{
    ApplicationLog, Applications, Disruptions, Linearizable,
};
use crate::sim::cluster::programs::MountProgram;
use crate::sim::cluster::{Builder, Cluster};
use crate::sim::faults::FaultSet;
use crate::sim::platform::Visibility;
use crate::sim::rng::Rng;
use crate::sim::time::MINUTE;
use crate::sim::world::World;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

const EVENTS: Rules = Rules::lasting(Duration::from_secs(10));

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "permissions",
    required_faults: || FaultSet::of(&[]),
    required_work: &[],
    goals: &[],
    fault_goal: None,
    events: Some(EVENTS),
    world,
    faulty: Duration::from_secs(10),
    settles_within: MINUTE.saturating_mul(6),
};

fn world(seed: u64) -> World {
    let schedule = EVENTS.draw(seed);
    let mut cluster = Builder::new(seed).mounts(3).features(schedule.features());
    if seed & 2 != 0 {
        cluster = cluster.each_mount(MountProgram::cache_metadata);
    } else {
        cluster = cluster.each_mount(MountProgram::invalidate_without_ttl);
    }
    let Cluster { mut world, volume, mounts: hosts, .. } = cluster.build();
    schedule.start(&mut world, volume, &hosts);
    let visibilities = match seed & 1 {
        0 => [Visibility::Full; 3],
        _ => [Visibility::Full, Visibility::NoThread, Visibility::Mapped],
    };
    let seen = Rc::new(RefCell::new(ApplicationLog::default()));
    let rng = Rng::new(seed).fork("applications");
    let applications =
        Applications::new(&mut world, hosts.into_iter(), rng, Disruptions::SIGNALS, seen.clone());
    world.add_workload(applications.with_users(&visibilities));
    world.add_checker(ChecksumChecker::new(volume));
    world.add_checker(Linearizable::new(seen, true));
    world
}
