//! Checks that no late write of a crashed mount can hit a block that was overwritten or reused.
//!
//! It suits worlds in which only the disk's fence confirms that a mount has stopped: no reboot and
//! no operator.

use super::Checker;
use crate::sim::trace::HostId;
use crate::sim::world::World;

/// See the module.
#[derive(Debug, Clone, Copy)]
pub struct LateWriteChecker;

impl Checker for LateWriteChecker {
    fn name(&self) -> &'static str {
        "late writes"
    }

    fn after_step(&mut self, world: &World, _: HostId) -> Result<(), String> {
        world.disk().late_write_conflict().map_or(Ok(()), |what| Err(what.to_owned()))
    }
}
