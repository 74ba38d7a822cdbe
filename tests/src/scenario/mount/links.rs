//! Reports of the servers' links that have nothing to do with the network. No checker makes
//! allowance for them: safety must not depend on such a report.

use crate::sim::rng::Rng;
use crate::sim::time::{SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::server::Server;
use std::time::Duration;

/// No report changes after this time, so a link may stay down while the cluster settles.
const UNTIL: Duration = SECOND.saturating_mul(55);

/// The workload.
pub(super) struct Links {
    pub(super) servers: u16,
    pub(super) rng: Rng,
}

impl Workload for Links {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        let host = HostId(self.rng.below(self.servers.into()) as u16);
        let is_up = self.rng.below(2) == 0;
        world.with(host, |server: &mut Server<'_>, _| server.set_link(is_up));
        (world.now() < Time(0).plus(UNTIL)).then(|| self.rng.span(SECOND, 8 * SECOND))
    }
}
