//! The interface through which a world runs its invariant checkers.

use super::World;
use crate::sim::time::Time;
use crate::sim::trace::HostId;
use std::fmt;

/// A violated invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The time of detection.
    pub at: Time,
    /// The checker's name.
    pub checker: &'static str,
    /// The description.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}: {}", self.checker, self.at, self.what)
    }
}

/// Detects one kind of violation.
pub trait Checker {
    /// The name used in reports.
    fn name(&self) -> &'static str;

    /// Checks the world after a step of a node.
    fn after_step(&mut self, _world: &World, _host: HostId) -> Result<(), String> {
        Ok(())
    }

    /// Checks the world after faults have stopped and the cluster has settled.
    fn at_rest(&mut self, _world: &World) -> Result<(), String> {
        Ok(())
    }

    /// Describes pending work, if any. Work that is still pending long after faults have stopped
    /// indicates a hang.
    fn unsettled(&self, _world: &World) -> Option<String> {
        None
    }

    /// Whether no work is pending. Called often, so implementations may avoid formatting a message.
    fn is_settled(&self, world: &World) -> bool {
        self.unsettled(world).is_none()
    }

    /// Named counters that are summed over runs, to measure what the runs exercised.
    fn stats(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }
}
