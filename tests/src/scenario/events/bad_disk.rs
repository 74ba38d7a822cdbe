//! The event that attaches every mount to a [bad disk](crate::check::bad_disk).

use super::Setup;
use crate::check::bad_disk::BadDisk;
use crate::sim::platform::Platform;
use crate::sim::time::MILLI;
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use std::time::Duration;

struct Attacher {
    disk: BadDisk,
    mounts: Vec<HostId>,
}

pub(super) fn add_to(world: &mut World, setup: Setup) -> BadDisk {
    let disk = BadDisk::new(setup.rng("bad disk"));
    world.add_checker(disk.clone());
    world.add_workload(Attacher { disk: disk.clone(), mounts: setup.mounts });
    disk
}

impl Workload for Attacher {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        for &host in &self.mounts {
            if world.guest(host).is_some_and(|platform: &Platform| !platform.has_bad_disk()) {
                world.with(host, |platform: &mut Platform, _| {
                    platform.attach_bad_disk(&self.disk, host);
                });
            }
            self.disk.observe(world, host);
        }
        Some(MILLI * 5)
    }
}
