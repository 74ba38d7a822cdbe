//! Compaction checker: counts compactions by outcome, and checks that no run is merged twice. Other
//! checkers verify the contents of runs.

use crate::check::Checker;
use crate::sim::platform::Platform;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::compact::Counters as Done;
use outrider_core::server::{CompactionCounters, Server};
use std::collections::BTreeMap;

/// Counter of compactions that clients completed.
pub const COMPLETED: &str = "compactions by clients";
/// Counter of compactions requested from clients.
pub const BEGUN: &str = "compactions asked for";
/// Counter of compactions reassigned because their client was unresponsive.
pub const LOST: &str = "compactions lost";
/// Counter of compactions ended by an eviction.
pub const EVICTED: &str = "compactions evicted";
/// Counter of compactions ended by the end of a term.
pub const DROPPED: &str = "compactions dropped";
/// Counter of compactions that a mount dropped because the leader changed or it unmounted.
pub const ABANDONED: &str = "compactions mounts dropped";
/// Counter of compactions interrupted by the end of a term or the loss of their client.
pub const INTERRUPTED: &str = "compactions ended half-way";
/// Counter of requests that a client refused.
pub const REFUSED: &str = "compactions refused";
/// Counter of results that the leader rejected.
pub const REJECTED: &str = "compactions rejected";
/// Counter of results for compactions that had been reassigned.
pub const LATE: &str = "compactions late";
/// Counter of results for compactions unknown to the leader.
pub const UNKNOWN: &str = "compactions unknown";

/// The compaction checker.
#[derive(Default)]
pub struct CompactionChecker {
    servers: BTreeMap<(HostId, u32), CompactionCounters>,
    mounts: BTreeMap<(HostId, u32), Done>,
}

impl Checker for CompactionChecker {
    fn name(&self) -> &'static str {
        "compactions"
    }

    fn after_step(&mut self, world: &World, host: HostId) -> Result<(), String> {
        let boot = (host, world.boots(host));
        if let Some(server) = world.guest::<Server<'static>>(host) {
            let counters = server.counters().compaction;
            self.servers.insert(boot, counters);
            if counters.contradictions > 0 {
                return Err("a run was an input of two compactions".to_owned());
            }
        }
        if let Some(platform) = world.guest::<Platform>(host) {
            self.mounts.insert(boot, platform.mount.counters().compaction);
        }
        Ok(())
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        let servers = |of: fn(&CompactionCounters) -> u64| self.servers.values().map(of).sum();
        let mounts = |of: fn(&Done) -> u64| self.mounts.values().map(of).sum();
        vec![
            (BEGUN, servers(|counters| counters.asked)),
            (COMPLETED, servers(|counters| counters.by_clients)),
            (LOST, servers(|counters| counters.lost)),
            (EVICTED, servers(|counters| counters.evicted)),
            (DROPPED, servers(|counters| counters.dropped)),
            // An evicted client may have been unresponsive first. Count it once.
            (
                INTERRUPTED,
                servers(|counters| counters.dropped + counters.lost.max(counters.evicted)),
            ),
            (REFUSED, servers(|counters| counters.refused)),
            (REJECTED, servers(|counters| counters.rejected)),
            (LATE, servers(|counters| counters.late)),
            (UNKNOWN, servers(|counters| counters.unknown)),
            ("merges failed", servers(|counters| counters.failures)),
            ("blocks merged by mounts", mounts(|counters| counters.blocks)),
            (ABANDONED, mounts(|counters| counters.dropped)),
        ]
    }
}
