//! A workload that adds, verifies and turns off the checksums of random files in use.

use super::{Counter, Setup};
use crate::check::image::amended;
use crate::fixtures::journals::recovered_items;
use crate::model::User;
use crate::sim::platform::{Call, Platform};
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::op::Op;
use outrider_core::client::op::checksums::{ChecksumAction, ChecksumOp, ChecksumRecord};
use outrider_core::format::Ino;
use outrider_core::format::checksums::Unit;
use outrider_core::format::key::ItemKey;
use outrider_core::format::super_block::Super;
use std::time::Duration;
use zerocopy::FromBytes;

/// Counter of the calls that have added a checksum.
pub(super) const ADDED: &str = "additions of checksums";

/// The workload. It has at most one call in progress on each host.
pub(super) struct ChecksumCalls {
    setup: Setup,
    calls: Vec<(HostId, Option<(u32, u64)>)>,
    added: Counter,
    rng: Rng,
}

impl ChecksumCalls {
    pub(super) fn add_to(world: &mut World, setup: Setup) {
        let calls = setup.mounts.iter().map(|host| (*host, None)).collect();
        let (added, rng) = (Counter::add_to(world, ADDED), setup.rng("checksums"));
        world.add_workload(ChecksumCalls { setup, calls, added, rng });
    }
}

impl Workload for ChecksumCalls {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        let (files, rng) = (files_with_blocks(world, &self.setup.volume), &mut self.rng);
        for (host, last) in &mut self.calls {
            let Some(&ino) = rng.pick(&files) else { break };
            let unit = rng.one_of(&[None, None, Some(Unit::Small), Some(Unit::Large)]);
            let action = match rng.below(8) {
                0 => ChecksumAction::Off,
                1 | 2 => ChecksumAction::Verify,
                _ => ChecksumAction::Add { unit, includes: true },
            };
            let op = Op::Checksums(ChecksumOp { ino, from: 0, end: u64::MAX, action });
            let call = Call { user: User::ROOT, now: Default::default(), op, data: Vec::new() };
            let boots = world.boots(*host);
            world.with(*host, |at: &mut Platform, _| {
                if let Some((_, id)) = last.filter(|(then, _)| *then == boots) {
                    let Some(result) = at.take(id) else { return };
                    let record = result
                        .ok()
                        .and_then(|it| Some(ChecksumRecord::read_from_prefix(&it.data).ok()?.0));
                    self.added.add(record.is_some_and(|it| it.added.get() > 0).into());
                }
                *last = Some((boots, at.call(call)));
            });
        }
        (!self.setup.is_over(world)).then(|| self.setup.pause(rng, MILLI * 10, SECOND * 3))
    }
}

/// The file of each durable extent.
pub(super) fn files_with_blocks(world: &World, volume: &Super) -> Vec<Ino> {
    let image = world.disk().image();
    let items = recovered_items(&image, &amended(&image, volume)).unwrap_or_default();
    let file_of = |key| match ItemKey::parse(key) {
        Ok(ItemKey::Extent { ino, .. }) => Some(ino),
        _ => None,
    };
    items.keys().filter_map(file_of).collect()
}
