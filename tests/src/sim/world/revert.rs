//! Memory snapshots of a machine, and reverts to them. The disk is not part of a snapshot.
//!
//! A node cannot be copied. But a run is a function of its seed, so a second world that has run
//! only up to the snapshot has the same node.

use super::World;
use super::checker::Violation;
use crate::sim::node::Machine;
use crate::sim::region::Leased;
use crate::sim::time::{MINUTE, Time};
use crate::sim::trace::HostId;
use outrider_core::node::Event;
use outrider_hal::{BlockOp, Endpoint};

/// The saved state of a machine.
pub struct MemorySnapshot {
    host: HostId,
    machine: Machine,
    listening: Option<Endpoint>,
    at: Time,
}

/// What the clock of a reverted machine shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockAfter {
    /// The present, as its host's clock does.
    Present,
    /// The time of the snapshot.
    Saved,
}

impl World {
    /// Whether a machine has a read of this block in flight.
    #[must_use]
    pub fn is_reading(&self, host: HostId, blkno: u64) -> bool {
        let nodes = self.machines[usize::from(host.0)].incarnation.iter();
        let mut requests = nodes.flat_map(|node| node.in_flight.values());
        requests.any(|it| matches!(it.value().op, BlockOp::Read(at, _) if at.0 == blkno))
    }

    /// Takes a snapshot of a running machine. `twin` is a world that has run exactly as this one.
    ///
    /// # Errors
    ///
    /// The first violation that a checker finds meanwhile.
    pub fn snapshot(&mut self, host: HostId, mut twin: World) -> Result<MemorySnapshot, Violation> {
        let index = usize::from(host.0);
        // A hypervisor stops the processors, and then waits for their I/O.
        for world in [&mut *self, &mut twin] {
            world.pause(host, MINUTE);
            world.run_until(MINUTE, |world| {
                world.machines[index].incarnation.as_ref().is_some_and(|it| it.in_flight.is_empty())
            })?;
            world.resume(host);
        }
        assert_eq!(self.trace.hash(), twin.trace.hash(), "the two worlds differ");
        let (machine, listening) = (twin.machines.swap_remove(index), twin.net.listening(host));
        Ok(MemorySnapshot { host, machine, listening, at: self.now })
    }

    /// Ends the machine's present node, and resumes the saved one. Its connections are reset.
    pub fn revert(&mut self, snapshot: MemorySnapshot, clock: ClockAfter) {
        let MemorySnapshot { host, mut machine, listening, at } = snapshot;
        self.crash(host);
        if clock == ClockAfter::Saved {
            machine.clock.freeze(at, self.now);
        }
        let saved = machine.incarnation.as_mut().expect("it was running");
        saved.wake = None;
        let resets = saved.streams.iter().map(|it| Leased::new(Event::Closed(*it), &saved.lease));
        saved.inbox.extend(resets);
        machine.boots = self.boots(host);
        self.machines[usize::from(host.0)] = machine;
        self.net.host_up(host);
        if let Some(at) = listening {
            self.net.listen(self.now, host, at, &mut self.injector, &mut self.trace);
        }
        self.update_impaired(host);
        self.wake_soon(host);
    }
}
