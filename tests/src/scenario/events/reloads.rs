//! Reloads of mounts at random times, beside the other workloads and the faults. No checker makes
//! allowance for them: a reload must be invisible.

use super::{Counter, Setup};
use crate::sim::platform::Platform;
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::node::MountLimits;
use std::time::Duration;

/// Counter of completed reloads.
pub const RELOADS: &str = "mounts reloaded";

/// Ticks for which new calls are held back at a time, and after which a reload is given up.
const HOLD_TICKS: u32 = 100;
const TICKS_MAX: u32 = 1000;

/// Starts or continues a reload, and completes it if possible. Returns whether it did.
pub fn try_reload(world: &mut World, host: HostId, limits: MountLimits, holds_calls: bool) -> bool {
    let successor = world.with(host, |platform: &mut Platform, _| {
        platform.holds_calls = holds_calls;
        platform.mount.prepare_save();
        platform.save(limits)
    });
    successor.flatten().map(|successor| world.replace_process(host, successor)).is_some()
}

/// The workload.
pub(super) struct Reloads {
    setup: Setup,
    rng: Rng,
    /// The mount that is being reloaded, and for how many ticks.
    attempt: Option<(HostId, u32)>,
    done: Counter,
}

impl Reloads {
    pub(super) fn add_to(world: &mut World, setup: Setup) {
        let (rng, done) = (setup.rng("reload times"), Counter::add_to(world, RELOADS));
        world.add_workload(Reloads { setup, rng, attempt: None, done });
    }
}

impl Workload for Reloads {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        let Some((host, ticks)) = self.attempt.take() else {
            self.attempt = Some((*self.rng.pick(&self.setup.mounts)?, 0));
            let pause = self.setup.pause(&mut self.rng, MILLI, 3 * SECOND);
            return (world.now().plus(pause) < self.setup.end).then_some(pause);
        };
        let give_up = |platform: &mut Platform, _| {
            platform.holds_calls = false;
            platform.mount.cancel_save();
        };
        if ticks >= TICKS_MAX {
            // A paused mount cannot be told yet.
            let is_over = world.with(host, give_up).is_some();
            self.attempt = (!is_over).then_some((host, ticks));
        } else if let Some(limits) = world.guest(host).map(|at: &Platform| at.limits)
            && try_reload(world, host, limits, (ticks + 1) % HOLD_TICKS != 0)
        {
            self.done.add(1);
        } else {
            self.attempt = Some((host, ticks + 1));
        }
        Some(MILLI)
    }
}
