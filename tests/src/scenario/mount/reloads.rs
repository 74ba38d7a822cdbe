//! Reloads of mounts at random times, beside the other workloads and the faults. No checker makes
//! allowance for them: a reload must be invisible.

use crate::check::Checker;
use crate::sim::platform::Platform;
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::mount::MountLimits;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// Counter of completed reloads.
pub const RELOADS: &str = "mounts reloaded";

/// No reload starts after this time: the fault phase is about to end.
const UNTIL: Duration = SECOND.saturating_mul(55);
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
pub(in crate::scenario) struct Reloads {
    hosts: Vec<HostId>,
    limits: MountLimits,
    rng: Rng,
    /// The mount that is being reloaded, and for how many ticks.
    attempt: Option<(HostId, u32)>,
    done: Count,
}

/// The number of reloads, for the statistics.
#[derive(Clone, Default)]
pub(in crate::scenario) struct Count(Rc<Cell<u64>>);

impl Reloads {
    pub(in crate::scenario) fn new(
        hosts: &[HostId],
        limits: MountLimits,
        rng: Rng,
        done: Count,
    ) -> Reloads {
        Reloads { hosts: hosts.to_vec(), limits, rng, attempt: None, done }
    }
}

impl Workload for Reloads {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        let Some((host, ticks)) = self.attempt.take() else {
            self.attempt = Some((*self.rng.pick(&self.hosts)?, 0));
            let pause = self.rng.span(MILLI, 3 * SECOND);
            return (world.now().plus(pause) < Time(0).plus(UNTIL)).then_some(pause);
        };
        let give_up = |platform: &mut Platform, _| {
            platform.holds_calls = false;
            platform.mount.cancel_save();
        };
        if ticks >= TICKS_MAX {
            // A paused mount cannot be told yet.
            let is_over = world.with(host, give_up).is_some();
            self.attempt = (!is_over).then_some((host, ticks));
        } else if try_reload(world, host, self.limits, (ticks + 1) % HOLD_TICKS != 0) {
            self.done.0.set(self.done.0.get() + 1);
        } else {
            self.attempt = Some((host, ticks + 1));
        }
        Some(MILLI)
    }
}

impl Checker for Count {
    fn name(&self) -> &'static str {
        "reloads"
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        vec![(RELOADS, self.0.get())]
    }
}
