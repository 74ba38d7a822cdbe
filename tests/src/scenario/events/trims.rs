//! Trims of random ranges by random mounts.

use super::Setup;
use crate::check::discards::DiscardChecker;
use crate::sim::platform::Platform;
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND};
use crate::sim::world::{Workload, World};
use outrider_core::format::BlockNo;
use outrider_core::format::wire::message::TrimRequest;
use std::time::Duration;

/// The workload.
pub(super) struct Trims {
    setup: Setup,
    rng: Rng,
}

impl Trims {
    pub(super) fn add_to(world: &mut World, setup: Setup) {
        world.add_checker(DiscardChecker::new(setup.volume));
        world.add_workload(Trims { rng: setup.rng("trims"), setup });
    }
}

impl Workload for Trims {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        let Trims { setup, rng } = self;
        let (host, blocks) = (*rng.pick(&setup.mounts)?, world.disk().blocks());
        // Files are at the start of the volume.
        let from = rng.below(2) * rng.below(setup.volume.blocks() / 4);
        let range = TrimRequest {
            from: BlockNo(from),
            end: BlockNo(from + 1 + rng.below(blocks)),
            min_blocks: [1, 1, 16, 300][rng.below(4) as usize],
            is_recent: rng.below(4) == 0,
        };
        world.with(host, |at: &mut Platform, now| at.trim(now, range));
        (!setup.is_over(world)).then(|| setup.pause(rng, MILLI * 10, SECOND * 2))
    }
}
