//! The `server` scenario with additional readers of pinned roots.
//!
//! # Invariants
//!
//! * All invariants of `server` hold: a pin leaks no block and blocks no request.

use crate::check::readers::{COMPLETE, LOST, Log, PinChecker};
use crate::scenario::server::reading::Reading;
use crate::scenario::{Scenario, server};
use crate::sim::cluster::volume::volume;
use crate::sim::faults::FaultSet;
use crate::sim::time::MINUTE;
use crate::sim::world::World;
use std::cell::RefCell;
use std::rc::Rc;

/// Readers; they come after the mounts.
const READERS: u16 = 2;

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "readers",
    required_faults: FaultSet::harmless,
    required_work: &[COMPLETE, LOST],
    goals: &[],
    fault_goal: None,
    events: Some(server::EVENTS),
    world,
    faulty: MINUTE,
    settles_within: MINUTE.saturating_mul(4),
};

fn world(seed: u64) -> World {
    populate((server::SCENARIO.world)(seed)).0
}

/// The same hosts without random faults, and the readers' log.
#[must_use]
pub fn quiet(seed: u64) -> (World, Rc<RefCell<Log>>) {
    populate(server::quiet(seed, &[]))
}

fn populate(mut world: World) -> (World, Rc<RefCell<Log>>) {
    let volume = volume(&world.disk().image()).expect("a new volume");
    let log = Rc::new(RefCell::new(Log::default()));
    for _ in 0..READERS {
        world.add_host("reader", Reading { volume, log: Rc::clone(&log) });
    }
    world.add_checker(PinChecker::new(Rc::clone(&log)));
    (world, log)
}
