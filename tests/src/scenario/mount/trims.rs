//! The scenario `trim`: the hosts and faults of `mount`, with trims in every seed.

use crate::check::discards::DISCARDS;
use crate::scenario::Scenario;
use crate::scenario::events::{Event, Rules};

const EVENTS: Rules = Rules { always: &[Event::Trim], ..super::EVENTS };

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "trim",
    required_work: &[DISCARDS],
    goals: &[(DISCARDS, 100_000)],
    events: Some(EVENTS),
    world: |seed| super::with_faults(EVENTS, seed),
    ..super::SCENARIO
};
