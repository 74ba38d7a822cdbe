//! The scenario `growth`: the hosts and faults of `mount`, on a volume that grows in every seed.

use crate::check::settings::GROWS;
use crate::scenario::Scenario;
use crate::scenario::events::{Event, Rules};

const EVENTS: Rules = Rules { always: &[Event::Growth], ..super::EVENTS };

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "growth",
    required_work: &[GROWS],
    goals: &[(GROWS, 10_000)],
    events: Some(EVENTS),
    world: |seed| super::with_faults(EVENTS, seed),
    ..super::SCENARIO
};
