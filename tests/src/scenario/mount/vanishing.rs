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

/// Injects the crashes, wrapped around another workload.
pub(super) struct CompactionCrashes<W> {
    others: W,
    /// The other workload's next tick.
    next: Option<Time>,
    rng: Rng,
    left: u32,
}

impl<W: Workload> CompactionCrashes<W> {
    /// Wraps the workload `others`.
    pub(super) fn beside(others: W, rng: Rng) -> CompactionCrashes<W> {
        CompactionCrashes { others, next: Some(Time(0)), rng, left: TIMES }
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

impl<W: Workload> CompactionCrashes<W> {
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

impl<W: Workload> Workload for CompactionCrashes<W> {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        let now = world.now();
        let polls = self.left > 0 && now < Time(0).plus(UNTIL);
        if polls {
            self.maybe_crash(world);
        }
        if self.next.is_some_and(|at| at <= now) {
            self.next = self.others.tick(world).map(|after| now.plus(after));
        }
        let theirs = self.next.map(|at| at.since(now));
        theirs.map(|theirs| if polls { theirs.min(EVERY) } else { theirs })
    }
}
