//! Volume checker: runs the consistency check on the volume that a cluster leaves.
//!
//! # Invariants
//!
//! * Once the cluster has settled, the check finds nothing except blocks that a crash may tear.
//! * No replay has found a corrupt journal.

use crate::check::Checker;
use crate::check::image::first_corruption;
use crate::sim::world::World;
use outrider_core::format::super_block::Super;
use outrider_core::server::Server;

/// The checker of a volume.
#[derive(Debug)]
pub struct VolumeChecker {
    volume: Super,
    checked: u64,
    /// Transactions replayed by the servers that were running at the end.
    replayed: u64,
}

impl VolumeChecker {
    /// Checks this volume.
    #[must_use]
    pub fn new(volume: Super) -> VolumeChecker {
        VolumeChecker { volume, checked: 0, replayed: 0 }
    }
}

impl Checker for VolumeChecker {
    fn name(&self) -> &'static str {
        "volumes"
    }

    fn at_rest(&mut self, world: &World) -> Result<(), String> {
        self.checked += 1;
        for server in world.hosts().filter_map(|host| world.guest::<Server<'static>>(host)) {
            self.replayed += server.counters().replayed;
            if server.counters().journals_corrupt > 0 {
                return Err("entries of a journal could not be replayed".to_owned());
            }
        }
        let wrong = first_corruption(&world.disk().image(), &self.volume);
        wrong.map_or(Ok(()), |finding| Err(format!("the check finds {finding:?}")))
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        vec![("volumes checked", self.checked), ("transactions replayed", self.replayed)]
    }
}
