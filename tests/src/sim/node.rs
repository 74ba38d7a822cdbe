//! A simulated machine: a node with its memory, its clock and its queues.
//!
//! ```text
//!            boot                    pause
//!   Down ------------> Running ------------------> Paused
//!    ^                   | ^                          | |
//!    |       crash       | `----------- resume -------' |
//!    `-------------------+------------------------------'  crash
//! ```
//!
//! # Invariants
//!
//! * Each boot starts a node from only the program, a fresh region, fresh entropy and a clock with
//!   an arbitrary origin. Only the disk persists.
//! * Every value that may point into the region is in [`NodeIncarnation`], is counted by its
//!   `lease`, and is dropped before the next boot.
//! * A node's clock never goes backwards within one incarnation.

use crate::sim::disk::RequestId;
use crate::sim::region::{Lease, Leased, Region};
use crate::sim::rng::Rng;
use crate::sim::time::{MINUTE, Time};
use outrider_core::node::{Action, Event, Node};
use outrider_hal::{BlockNo, BlockRequest, Endpoint, Instant, StreamId};
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::MaybeUninit;
use std::time::Duration;

/// A node that checkers and workloads can downcast to its concrete type.
pub trait Guest: Node<'static> + Any {}

impl<T: Node<'static> + Any> Guest for T {}

/// The software of a machine: creates a new node at every boot.
pub trait Program {
    /// Bytes of memory a node is given.
    fn region_bytes(&self) -> usize;

    /// How long a request can remain in flight after its node has crashed.
    fn io_lifetime(&self) -> Duration {
        10 * MINUTE
    }

    /// How long the node may act without renewing its lease. After a longer pause, the cluster may
    /// have replaced it.
    fn lease(&self) -> Duration {
        Duration::ZERO
    }

    /// Starts a node. Memory carved from [`Boot::region`] must not escape the node; see
    /// [`Region::lend`].
    fn start(&self, boot: Boot) -> Box<dyn Guest>;
}

/// The resources of a booting node.
pub struct Boot {
    /// All its memory.
    pub region: &'static mut [MaybeUninit<u8>],
    /// The current time on its clock.
    pub now: Instant,
    /// Its address, with port 0.
    pub addr: Endpoint,
    /// The machine's boot count, starting at 1. Serves as a boot id.
    pub boots: u32,
    /// Size of the device in blocks.
    pub blocks: u64,
    /// Its source of entropy.
    pub entropy: Rng,
}

/// A clock that drifts and jumps.
#[derive(Debug, Clone)]
pub struct Clock {
    since: Time,
    shown: u64,
    per_million: u64,
}

impl Clock {
    /// A clock that shows `shown` now and advances so many microseconds each second.
    #[must_use]
    pub fn new(now: Time, shown: Instant, per_million: u64) -> Clock {
        Clock { since: now, shown: shown.0, per_million }
    }

    /// The reading of the node's clock.
    #[must_use]
    pub fn now(&self, now: Time) -> Instant {
        let run = u128::from(now.0.saturating_sub(self.since.0)) * u128::from(self.per_million);
        Instant(self.shown.saturating_add((run / 1_000_000) as u64))
    }

    /// The first time at which the clock shows `at` or later.
    #[must_use]
    pub fn when(&self, at: Instant) -> Time {
        let ahead = u128::from(at.0.saturating_sub(self.shown)) * 1_000_000;
        let run = ahead.div_ceil(u128::from(self.per_million));
        Time(self.since.0.saturating_add(u64::try_from(run).unwrap_or(u64::MAX)))
    }

    /// Jumps forward.
    pub fn jump(&mut self, now: Time, ahead: Duration) {
        self.shown = self.now(now).plus(ahead).0;
        self.since = now;
    }

    /// Stops the clock from `now` until `until`.
    pub fn freeze(&mut self, now: Time, until: Time) {
        self.shown = self.now(now).0;
        self.since = until;
    }

    /// Ends a freeze early.
    pub fn thaw(&mut self, now: Time) {
        self.since = self.since.min(now);
    }
}

/// A fault that a scenario schedules for a node.
#[derive(Debug, Clone, Copy)]
pub enum ScheduledFault {
    /// The node pauses for this long.
    Pause(Duration),
    /// The node crashes, and its machine reboots after this long.
    Crash(Duration),
}

/// One incarnation of a node: all state that a crash destroys.
pub struct NodeIncarnation {
    // Fields drop in this order, so references into the region are dropped before the last lease.
    /// The node.
    pub node: Leased<Box<dyn Guest>>,
    /// Events not yet delivered to the node.
    pub inbox: VecDeque<Leased<Event<'static>>>,
    /// An action that the node has emitted and that has not been executed yet.
    pub held: Option<Leased<Action<'static>>>,
    /// Disk requests in flight. Their buffers stay here; the disk has copies.
    pub in_flight: BTreeMap<RequestId, Leased<BlockRequest<'static>>>,
    /// Its streams.
    pub streams: BTreeSet<StreamId>,
    /// End of the current pause.
    pub paused_until: Option<Time>,
    /// Start of the current pause.
    pub paused_at: Time,
    /// The fault to inject as soon as the node has a write in flight.
    pub at_write: Option<ScheduledFault>,
    /// The node resumed after its lease expired, and has not yet executed the actions from before
    /// the pause.
    pub resumed_late: bool,
    /// Consecutive steps after which it asked for another at once.
    pub sleepless_steps: u32,
    /// Time and sequence number of the next scheduled step. Wake-ups with another number are
    /// ignored.
    pub wake: Option<(Time, u64)>,
    /// Keeps the region lent to this incarnation.
    pub lease: Lease,
}

/// A machine.
pub struct Machine {
    /// The name used in reports.
    pub name: String,
    /// The program that it boots.
    pub program: Box<dyn Program>,
    /// The clock of the current incarnation.
    pub clock: Clock,
    /// The node, while there is one.
    pub incarnation: Option<NodeIncarnation>,
    /// Boots so far.
    pub boots: u32,
    /// First block of its device on the disk. Machines share one device unless attached to a copy.
    pub device: BlockNo,
    /// The size that it sees of the device, if that is not the whole disk.
    pub visible_blocks: Option<u64>,
    region: Region,
}

impl Machine {
    /// A machine that has not booted yet.
    #[must_use]
    pub fn new(name: &str, program: Box<dyn Program>) -> Machine {
        let region = Region::new(program.region_bytes());
        Machine {
            name: name.to_owned(),
            program,
            clock: Clock::new(Time(0), Instant(0), 1_000_000),
            incarnation: None,
            boots: 0,
            device: BlockNo(0),
            visible_blocks: None,
            region,
        }
    }

    /// Starts a node.
    ///
    /// # Panics
    ///
    /// If the previous incarnation still exists, which is a simulator bug.
    pub fn boot(&mut self, now: Time, clock: Clock, addr: Endpoint, blocks: u64, entropy: Rng) {
        assert!(self.incarnation.is_none(), "booted twice");
        self.boots += 1;
        self.clock = clock;
        let (region, lease) = self.region.lend();
        let shown = self.clock.now(now);
        let boot = Boot { region, now: shown, addr, boots: self.boots, blocks, entropy };
        let node = Leased::new(self.program.start(boot), &lease);
        self.incarnation = Some(NodeIncarnation {
            node,
            inbox: VecDeque::new(),
            held: None,
            in_flight: BTreeMap::new(),
            streams: BTreeSet::new(),
            paused_until: None,
            paused_at: now,
            at_write: None,
            resumed_late: false,
            sleepless_steps: 0,
            wake: None,
            lease,
        });
    }

    /// Destroys the node and reclaims its memory.
    pub fn crash(&mut self) {
        self.incarnation = None;
        assert!(!self.region.is_lent(), "a crashed node still holds region memory");
    }

    /// Whether a node runs, and is not paused.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.incarnation.as_ref().is_some_and(|incarnation| incarnation.paused_until.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::Clock;
    use crate::sim::rng::Rng;
    use crate::sim::time::{MINUTE, SECOND, Time};
    use outrider_hal::Instant;

    #[test]
    fn when_returns_earliest_time_at_deadline() {
        let mut rng = Rng::new(3);
        for _ in 0..1000 {
            let rate = rng.within(990_000..=1_010_000);
            let start = Time(rng.below(1 << 40));
            let clock = Clock::new(start, Instant(rng.below(1 << 50)), rate);
            let deadline = clock.now(start).plus(rng.span(SECOND, MINUTE));
            let when = clock.when(deadline);
            assert!(clock.now(when) >= deadline);
            assert!(clock.now(Time(when.0 - 1)) < deadline);
        }
    }

    #[test]
    fn frozen_clock_resumes_from_same_value() {
        let mut clock = Clock::new(Time(0), Instant(100), 1_000_000);
        clock.freeze(Time(50), Time(500));
        assert_eq!(clock.now(Time(400)), Instant(150));
        assert_eq!(clock.now(Time(510)), Instant(160));
        clock.jump(Time(510), SECOND);
        assert_eq!(clock.now(Time(510)), Instant(1_000_000_160));
        clock.freeze(Time(510), Time(9999));
        clock.thaw(Time(600));
        assert_eq!(clock.now(Time(601)), Instant(1_000_000_161));
    }
}
