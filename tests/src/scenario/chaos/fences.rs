//! Simulated fence agents, which leaders run to fence evicted mounts.
//!
//! ```text
//!   requested --+--> the host is fenced --+--> success, soon or late
//!               |                         `--> failure, or no report
//!               `--> failure, or nothing until the platform times out
//! ```
//!
//! # Invariants
//!
//! * Success is reported only after the host is fenced. It may be reported to a leader whose term
//!   has ended, and is still true.
//! * A host that has rebooted since the client joined keeps running. Only the in-flight I/O of its
//!   earlier boots is dropped.
//! * No result is delivered if the requesting server has restarted.

use super::FaultCounts;
use crate::scenario::server::SERVERS;
use crate::scenario::server::log::Log;
use crate::sim::net::Net;
use crate::sim::rng::Rng;
use crate::sim::time::Time;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::format::ClientId;
use outrider_core::server::{Fence, Server};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// Counter label: fences that succeeded.
pub(super) const SUCCEEDED: &str = "fences succeeded";
/// Counter label: fences that failed.
pub(super) const FAILED: &str = "fences failed";
/// Counter label: slow fences.
pub(super) const LATE: &str = "fences late";

/// A fence in progress.
#[derive(Debug)]
struct Running {
    /// The requesting server, and its boot count.
    server: HostId,
    boots: u32,
    client: ClientId,
    /// The host to fence and when, until that has happened.
    cuts: Option<(HostId, Time)>,
    ends: Time,
    succeeds: bool,
}

/// All fences.
pub(super) struct Fences {
    log: Rc<RefCell<Log>>,
    seen: Rc<RefCell<FaultCounts>>,
    running: Vec<Running>,
    /// Fenced hosts with their boot counts, not yet polled.
    fenced: Vec<(HostId, u32)>,
}

impl Fences {
    pub(super) fn new(log: Rc<RefCell<Log>>, seen: Rc<RefCell<FaultCounts>>) -> Fences {
        Fences { log, seen, running: Vec::new(), fenced: Vec::new() }
    }

    /// Starts the fences that leaders request, and advances those in progress.
    pub(super) fn step(&mut self, world: &mut World, rng: &mut Rng) {
        for server in (0..SERVERS).map(HostId) {
            let serves =
                world.guest::<Server<'static>>(server).is_some_and(|s| s.serving().is_some());
            if serves
                && let Some(Some(fence)) =
                    world.with(server, |server: &mut Server<'static>, now| server.poll_fence(now))
            {
                self.begin(world, rng, server, &fence);
            }
        }
        let running = std::mem::take(&mut self.running);
        self.running = running.into_iter().filter_map(|fence| self.advance(world, fence)).collect();
    }

    /// Returns a fenced host that needs a restart.
    pub(super) fn poll_fenced(&mut self) -> Option<(HostId, u32)> {
        self.fenced.pop()
    }

    fn begin(&mut self, world: &World, rng: &mut Rng, server: HostId, fence: &Fence) {
        let faults_stopped = world.injector().has_stopped();
        let late = !faults_stopped && rng.below(8) == 0;
        let (cut, succeeds) = match rng.below(8) {
            _ if faults_stopped => (true, true),
            0 | 1 => (false, false),
            2 => (true, false),
            _ => (true, true),
        };
        let longest = if late { 60_000 } else { 2_000 };
        let took = Duration::from_millis(rng.within(longest / 20..=longest));
        let (now, ends) = (world.now(), world.now().plus(took));
        let is_target = |host: &HostId| Net::addr(*host).octets() == fence.machine.host.0;
        let host = world.hosts().find(is_target);
        let cut_at = Time(rng.within(now.0..=ends.0));
        let cuts = host.filter(|_| cut).map(|host| (host, cut_at));
        let succeeds = succeeds && cuts.is_some();
        let mut seen = self.seen.borrow_mut();
        if late {
            seen.count(LATE);
        }
        seen.count(if succeeds { SUCCEEDED } else { FAILED });
        let (boots, client) = (world.boots(server), fence.client);
        self.running.push(Running { server, boots, client, cuts, ends, succeeds });
    }

    /// Advances a fence. Returns it if it is still in progress.
    fn advance(&mut self, world: &mut World, mut fence: Running) -> Option<Running> {
        let now = world.now();
        if let Some((host, _)) = fence.cuts.take_if(|(_, at)| *at <= now) {
            let mut log = self.log.borrow_mut();
            let client = log.client(fence.client);
            match client.mount.is_some_and(|(_, boots, _)| boots != world.boots(host)) {
                true => world.fence_former(host),
                false => {
                    world.fence(host);
                    self.fenced.push((host, world.boots(host)));
                }
            }
            client.is_fenced |= fence.succeeds;
        }
        if fence.ends > now {
            return Some(fence);
        }
        if world.boots(fence.server) != fence.boots {
            return None;
        }
        let Running { client, succeeds, .. } = fence;
        let delivered = world.with(fence.server, |server: &mut Server<'static>, now| {
            server.fenced(now, client, succeeds);
        });
        // A server that is paused or down gets the result later, or never.
        delivered.is_none().then_some(fence)
    }
}
