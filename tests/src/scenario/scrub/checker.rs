//! Scrub checker: corruption and I/O errors are detected only if they were injected.

use crate::check::Checker;
use crate::scenario::scrub::{CORRUPTION, GOAL, Scrubber};
use crate::sim::faults::Fault;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use std::collections::BTreeMap;

/// The checker of the scrubbers.
#[derive(Debug, Default)]
pub struct ScrubChecker {
    tallies: BTreeMap<(HostId, u32), (u64, u64, u64)>,
}

impl ScrubChecker {
    fn sum(&self, part: impl Fn(&(u64, u64, u64)) -> u64) -> u64 {
        self.tallies.values().map(part).sum()
    }
}

impl Checker for ScrubChecker {
    fn name(&self) -> &'static str {
        "scrubs"
    }

    fn after_step(&mut self, world: &World, host: HostId) -> Result<(), String> {
        let Some(node) = world.guest::<Scrubber>(host) else { return Ok(()) };
        self.tallies.insert((host, world.boots(host)), node.tally());
        let injected: u64 = CORRUPTION.iter().map(|fault| world.coverage().count(*fault)).sum();
        let (detected, errors) = (self.sum(|tally| tally.1), self.sum(|tally| tally.2));
        if detected > 0 && injected == 0 {
            return Err(format!("{host} detected corruption, but none was injected"));
        }
        let failing = [Fault::DiskError, Fault::DiskBadBlock];
        if errors > 0 && failing.iter().all(|fault| world.coverage().count(*fault) == 0) {
            return Err(format!("{host} got an I/O error, but none was injected"));
        }
        Ok(())
    }

    fn unsettled(&self, world: &World) -> Option<String> {
        world.hosts().find_map(|host| {
            let done = world.guest::<Scrubber>(host).map_or(0, Scrubber::done);
            (done < GOAL).then(|| format!("{host} has done {done} of {GOAL}"))
        })
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("good reads", self.sum(|tally| tally.0)),
            ("corruption detected", self.sum(|tally| tally.1)),
            ("requests failed", self.sum(|tally| tally.2)),
        ]
    }
}
