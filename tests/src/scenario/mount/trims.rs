//! The scenario `trim`: the hosts and faults of `mount`, while the mounts trim random ranges.

use super::{MOUNTS, SERVERS, populate, required_faults};
use crate::check::discards::{DISCARDS, DiscardChecker};
use crate::cluster::volume::BLOCKS;
use crate::cluster::{Builder, Cluster};
use crate::scenario::{Scenario, features};
use crate::sim::platform::Platform;
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::format::BlockNo;
use outrider_core::format::features::INCOMPAT_SETTINGS;
use outrider_core::format::wire::message::TrimRequest;
use std::time::Duration;

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "trim",
    required_work: &[DISCARDS],
    goals: &[(DISCARDS, 100_000)],
    world,
    ..super::SCENARIO
};

fn world(seed: u64) -> World {
    // No other volume can be trimmed.
    let cluster = Builder::new(seed).features(features::draw(seed) | INCOMPAT_SETTINGS);
    let Cluster { mut world, volume, .. } =
        populate(cluster.random_faults(required_faults()), seed, false);
    world.add_workload(Trims(Rng::new(seed).fork("trims")));
    world.add_checker(DiscardChecker::new(volume));
    world
}

/// Begins trims for as long as there are faults.
struct Trims(Rng);

impl Workload for Trims {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        let rng = &mut self.0;
        let host = HostId(SERVERS + rng.below(MOUNTS.into()) as u16);
        // Files are at the start of the volume.
        let from = rng.below(2) * rng.below(BLOCKS / 4);
        let range = TrimRequest {
            from: BlockNo(from),
            end: BlockNo(from + 1 + rng.below(BLOCKS)),
            min_blocks: [1, 1, 16, 300][rng.below(4) as usize],
            is_recent: rng.below(4) == 0,
        };
        world.with(host, |at: &mut Platform, now| at.trim(now, range));
        (world.now() < Time(0).plus(SCENARIO.faulty)).then(|| rng.span(MILLI * 10, SECOND * 2))
    }
}
