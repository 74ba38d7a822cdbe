//! Crashes of a mount or the leader during a remote compaction. Compactions are so short that
//! ordinary faults rarely hit one.

use crate::sim::platform::Platform;
use crate::sim::rng::Rng;
use crate::sim::time::{SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::compact::Counters;
use outrider_core::server::Server;
use std::time::Duration;

/// The most crashes in a run.
const TIMES: u32 = 3;
/// No crashes after this time: the fault phase is about to end.
const UNTIL: Duration = SECOND.saturating_mul(45);

/// Poll interval, shorter than a compaction.
const EVERY: Duration = Duration::from_micros(250);

/// Injects the crashes.
pub(super) struct CompactionCrashes {
    rng: Rng,
    left: u32,
}

impl CompactionCrashes {
    pub(super) fn new(rng: Rng) -> CompactionCrashes {
        CompactionCrashes { rng, left: TIMES }
    }
}

/// Whether this host's mount is running a compaction.
fn merges(world: &World, host: HostId) -> bool {
    world.guest::<Platform>(host).is_some_and(|platform| {
        let Counters { begun, done, failed, dropped, .. } = platform.mount.counters().compaction;
        begun > done + failed + dropped
    })
}

fn leads(world: &World, host: HostId) -> bool {
    world.guest::<Server<'static>>(host).is_some_and(|server| server.serving().is_some())
}

impl CompactionCrashes {
    fn maybe_crash(&mut self, world: &mut World) {
        let Some(merging) = world.hosts().find(|host| merges(world, *host)) else { return };
        if self.rng.below(8) > 0 {
            return;
        }
        let leader = world.hosts().find(|host| leads(world, *host));
        let host = leader.filter(|_| self.rng.below(3) == 0).unwrap_or(merging);
        self.left -= 1;
        world.crash(host);
        world.boot(host);
    }
}

impl Workload for CompactionCrashes {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        if !world.is_delaying_faults() {
            self.maybe_crash(world);
        }
        (self.left > 0 && world.now() < Time(0).plus(UNTIL)).then_some(EVERY)
    }
}
