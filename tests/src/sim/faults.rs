//! The fault injector: the kinds of faults, their probabilities in a run, and their counts.
//!
//! # Invariants
//!
//! * Injection stays within the cluster's [`FaultBudget`]: only faults in `survives`, and no more
//!   impaired hosts or corrupt blocks at once than its limits allow.
//! * A fault is counted when it takes effect, not when it is drawn. For example, a write counts as
//!   lost only when a power loss drops it.
//! * Each run draws its own probabilities from its seed ("swarm testing", Groce et al., 2012): some
//!   faults are off, and others are much more likely than usual. A run with every fault enabled
//!   would make too little progress to be useful.
//!
//! Each fault is implemented in the module that simulates the failing component.

use crate::sim::rng::{Chance, Rng};
use crate::sim::trace::HostId;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::ops::Range;

macro_rules! faults {
    ($( $(#[$doc:meta])* $fault:ident = $per_million:expr; )*) => {
        /// A kind of fault.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u8)]
        pub enum Fault { $( $(#[$doc])* $fault, )* }

        impl Fault {
            /// Every fault, in order.
            pub const ALL: &'static [Fault] = &[ $( Fault::$fault, )* ];

            /// The default probability per opportunity.
            #[must_use]
            pub const fn usual(self) -> Chance {
                match self { $( Fault::$fault => Chance($per_million), )* }
            }
        }
    };
}

// An opportunity is a segment, dial, request, action or wake-up. For faults of a whole host or the
// whole world, it is a tick of the fault timer.
faults! {
    /// A segment is lost and sent again after a retransmission timeout.
    NetDrop = 10_000;
    /// A segment is late by up to a second.
    NetDelay = 20_000;
    /// A connection delivers nothing for up to ten minutes, then everything.
    NetStall = 500;
    /// The network takes fewer bytes than the node has.
    NetPartialSend = 200_000;
    /// The network gives fewer bytes than have arrived.
    NetPartialRecv = 200_000;
    /// A connection is reset, and the data in flight is truncated at an arbitrary byte.
    NetReset = 20_000;
    /// A reset reaches only one end. The other end notices when it next sends.
    NetHalfOpen = 300_000;
    /// Bytes of an older connection arrive after bytes of a newer one between the same hosts.
    NetReorder = 1_000_000;
    /// Nothing gets from one host to another for a while; the other direction works.
    NetOneWay = 20_000;
    /// Two groups of hosts can't reach each other for a while.
    NetPartition = 20_000;
    /// A connection attempt is refused although the target is listening.
    NetRefuse = 20_000;
    /// A connection is accepted after the dialer has abandoned it.
    NetGhost = 20_000;
    /// Listening on an endpoint fails temporarily.
    NetListenFail = 50_000;
    /// A bit of a stream is flipped in transit.
    NetGarble = 1_000;
    /// A request, or the delivery of its completion, takes up to thirty seconds.
    DiskSlow = 2_000;
    /// A request completes before an older one of the same host.
    DiskReorder = 1_000_000;
    /// A write that no flush covered is lost in a power loss.
    DiskLost = 1_000_000;
    /// A block holds some sectors of one write and some of another after a power loss or crash.
    DiskTorn = 300_000;
    /// A read sees some sectors of a write that is still in flight.
    DiskTornRead = 50_000;
    /// A write lands after its node has crashed.
    DiskLateWrite = 500_000;
    /// A write that a paused node had queued lands after the node resumes.
    DiskHeldWrite = 800_000;
    /// A flush does not cover the writes of other hosts or of the node's earlier incarnations.
    DiskNarrowFlush = 500_000;
    /// A stored bit is flipped permanently.
    DiskRot = 3_000;
    /// A read returns a flipped bit, but the medium is intact.
    DiskRotOnce = 3_000;
    /// A read returns another block.
    DiskMisdirectedRead = 3_000;
    /// A write goes to another block.
    DiskMisdirectedWrite = 3_000;
    /// A request fails; a failed write may have been done.
    DiskError = 3_000;
    /// A block can't be read until it is written again.
    DiskBadBlock = 1_000;
    /// Every request of a host fails until it is restarted.
    DiskPathDead = 10_000;
    /// The queue rejects a request although it is not full.
    DiskQueueFull = 10_000;
    /// A thin-provisioned device is temporarily out of space.
    DiskFull = 10_000;
    /// The device loses power, the hosts don't: their requests fail until they are restarted.
    DiskReset = 5_000;
    /// The copy of the device is refreshed, and the machines that use the copy restart.
    DiskCopied = 50_000;
    /// Everything loses power at once.
    PowerLoss = 10_000;
    /// A node crashes between two events.
    NodeCrash = 50_000;
    /// A node crashes between two of its actions.
    NodeCrashAtEffect = 200;
    /// A node pauses for up to ten minutes.
    NodePause = 30_000;
    /// A node pauses after emitting an action and before the action is executed.
    NodePauseAtEffect = 500;
    /// A node crashes with writes in its queue.
    NodeCrashAtWrite = 10_000;
    /// A node pauses with writes in its queue.
    NodePauseAtWrite = 30_000;
    /// A node's clock stops while the node is paused.
    NodeClockFrozen = 500_000;
    /// A clock runs up to a thousandth fast or slow.
    NodeClockDrift = 500_000;
    /// A clock jumps forward.
    NodeClockJump = 10_000;
    /// A timer fires late.
    NodeLateTimer = 10_000;
    /// A node is stepped although nothing has happened.
    NodeSpuriousStep = 20_000;
}

const FAULTS: usize = Fault::ALL.len();

/// A set of faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FaultSet(u64);

impl FaultSet {
    /// No fault.
    pub const NONE: FaultSet = FaultSet(0);
    /// Every fault.
    pub const ALL: FaultSet = FaultSet((1 << FAULTS) - 1);

    /// The faults that corrupt no blocks and involve no copy of the device. A cluster survives
    /// these unharmed.
    #[must_use]
    pub fn harmless() -> FaultSet {
        FaultSet::ALL.without(FaultSet::of(&[
            Fault::DiskRot,
            Fault::DiskRotOnce,
            Fault::DiskMisdirectedRead,
            Fault::DiskMisdirectedWrite,
            Fault::DiskBadBlock,
            Fault::DiskCopied,
        ]))
    }

    /// These faults.
    #[must_use]
    pub fn of(faults: &[Fault]) -> FaultSet {
        FaultSet(faults.iter().fold(0, |bits, fault| bits | 1 << *fault as u8))
    }

    /// This set minus `other`.
    #[must_use]
    pub fn without(self, other: FaultSet) -> FaultSet {
        FaultSet(self.0 & !other.0)
    }

    /// Whether the fault is one of these.
    #[must_use]
    pub fn has(self, fault: Fault) -> bool {
        self.0 & 1 << fault as u8 != 0
    }

    /// The faults, in order.
    pub fn iter(self) -> impl Iterator<Item = Fault> {
        Fault::ALL.iter().copied().filter(move |fault| self.has(*fault))
    }
}

/// The faults that the cluster under test must survive. Nothing beyond them is injected.
#[derive(Debug, Clone)]
pub struct FaultBudget {
    /// The kinds of faults.
    pub survives: FaultSet,
    /// Maximum number of hosts that are down, paused, partitioned or without a disk at once. A
    /// total power loss is a separate fault and is not limited by this.
    pub hosts_impaired_max: u32,
    /// Maximum number of corrupt (bit rot, misdirected write, unreadable) blocks at once.
    pub blocks_corrupt_max: u32,
    /// The blocks that may be corrupted.
    pub corruptible: Range<u64>,
}

impl FaultBudget {
    /// Allows no faults.
    #[must_use]
    pub fn nothing() -> FaultBudget {
        FaultBudget {
            survives: FaultSet::NONE,
            hosts_impaired_max: 0,
            blocks_corrupt_max: 0,
            corruptible: 0..0,
        }
    }
}

/// How often each fault has happened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Coverage {
    counts: [u64; FAULTS],
}

impl Coverage {
    /// All counts zero.
    #[must_use]
    pub fn new() -> Coverage {
        Coverage { counts: [0; FAULTS] }
    }

    /// How often this fault has happened.
    #[must_use]
    pub fn count(&self, fault: Fault) -> u64 {
        self.counts[fault as usize]
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Coverage) {
        for (sum, count) in self.counts.iter_mut().zip(other.counts) {
            *sum += count;
        }
    }

    /// Those of `wanted` that have never happened.
    #[must_use]
    pub fn missing(&self, wanted: FaultSet) -> Vec<Fault> {
        wanted.iter().filter(|fault| self.count(*fault) == 0).collect()
    }

    /// One line for each fault.
    #[must_use]
    pub fn report(&self) -> String {
        let mut text = String::new();
        for fault in Fault::ALL {
            let _ = writeln!(text, "  {:<22}{:>12}", format!("{fault:?}"), self.count(*fault));
        }
        text
    }
}

impl Default for Coverage {
    fn default() -> Coverage {
        Coverage::new()
    }
}

/// The fault probabilities and fault counts of one run.
#[derive(Debug)]
pub struct FaultInjector {
    rng: Rng,
    promise: FaultBudget,
    chances: [Chance; FAULTS],
    stopped: bool,
    is_suspended: bool,
    coverage: Coverage,
    corrupt: BTreeSet<u64>,
    impaired: BTreeSet<HostId>,
}

impl FaultInjector {
    /// Draws the probabilities for a run. Each fault is off in one run of three, and otherwise has
    /// between 1/8 and 8 times its default probability.
    #[must_use]
    pub fn swarm(root: &Rng, promise: FaultBudget) -> FaultInjector {
        let mut injector = FaultInjector::fixed(root, promise, FaultSet::NONE, 1);
        for fault in Fault::ALL {
            let off = injector.rng.below(3) == 0;
            let shift = injector.rng.below(7);
            if !off && injector.promise.survives.has(*fault) {
                let scaled = (fault.usual().0 << shift) >> 3;
                injector.chances[*fault as usize] = Chance(scaled.clamp(1, 1_000_000));
            }
        }
        injector
    }

    /// Turns on the faults of `on`, each `times` as likely as usual, for tests of single faults.
    #[must_use]
    pub fn fixed(root: &Rng, promise: FaultBudget, on: FaultSet, times: u32) -> FaultInjector {
        let chances = std::array::from_fn(|index| {
            let fault = Fault::ALL[index];
            let chance = Chance(fault.usual().0.saturating_mul(times).min(1_000_000));
            if on.has(fault) && promise.survives.has(fault) { chance } else { Chance::NEVER }
        });
        FaultInjector {
            rng: root.fork("faults"),
            promise,
            chances,
            stopped: false,
            is_suspended: false,
            coverage: Coverage::new(),
            corrupt: BTreeSet::new(),
            impaired: BTreeSet::new(),
        }
    }

    /// Sets a fault's probability, if the fault is in `survives`.
    #[must_use]
    pub fn with(mut self, fault: Fault, chance: Chance) -> FaultInjector {
        if self.promise.survives.has(fault) {
            self.chances[fault as usize] = chance;
        }
        self
    }

    /// Injects nothing from now on.
    pub fn stop(&mut self) {
        self.stopped = true;
    }

    /// Sets whether nothing is injected for now, and no further host may be impaired.
    pub fn set_suspended(&mut self, is_suspended: bool) {
        self.is_suspended = is_suspended;
    }

    /// Whether nothing is injected for now.
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        self.is_suspended
    }

    /// Whether faults have stopped.
    #[must_use]
    pub fn has_stopped(&self) -> bool {
        self.stopped
    }

    /// The fault counts so far.
    #[must_use]
    pub fn coverage(&self) -> &Coverage {
        &self.coverage
    }

    /// Whether this fault is possible at all in this run.
    #[must_use]
    pub fn is_on(&self, fault: Fault) -> bool {
        !self.stopped && self.chances[fault as usize] > Chance::NEVER
    }

    /// Draws whether to inject the fault at this opportunity. The caller reports its effect with
    /// [`record`](Self::record).
    #[must_use]
    pub fn draw(&mut self, fault: Fault) -> bool {
        !self.is_suspended && self.is_on(fault) && self.rng.chance(self.chances[fault as usize])
    }

    /// Counts a fault that has taken effect.
    pub fn record(&mut self, fault: Fault) {
        self.coverage.counts[fault as usize] += 1;
    }

    /// Draws, and counts at once: for faults that take effect without further conditions.
    #[must_use]
    pub fn inject(&mut self, fault: Fault) -> bool {
        let struck = self.draw(fault);
        if struck {
            self.record(fault);
        }
        struck
    }

    /// Whether the block may be corrupted. The caller reports corruption with
    /// [`mark_corrupt`](Self::mark_corrupt).
    #[must_use]
    pub fn may_corrupt(&self, blkno: u64) -> bool {
        let count = self.corrupt.len() as u32 + u32::from(!self.corrupt.contains(&blkno));
        self.promise.corruptible.contains(&blkno) && count <= self.promise.blocks_corrupt_max
    }

    /// Records that the block is corrupt.
    pub fn mark_corrupt(&mut self, blkno: u64) {
        self.corrupt.insert(blkno);
    }

    /// Records that the block was rewritten.
    pub fn mark_rewritten(&mut self, blkno: u64) {
        self.corrupt.remove(&blkno);
    }

    /// The blocks that are corrupt now.
    #[must_use]
    pub fn corrupt_blocks(&self) -> &BTreeSet<u64> {
        &self.corrupt
    }

    /// The blocks that may be corrupted.
    #[must_use]
    pub fn corruptible(&self) -> Range<u64> {
        self.promise.corruptible.clone()
    }

    /// Whether this host is already impaired, or one more host may be.
    #[must_use]
    pub fn may_impair(&self, host: HostId) -> bool {
        self.impaired.contains(&host)
            || !self.is_suspended && (self.impaired.len() as u32) < self.promise.hosts_impaired_max
    }

    /// Records that the host is down, paused, partitioned or without a disk.
    pub fn impair(&mut self, host: HostId) {
        self.impaired.insert(host);
    }

    /// Records that the host is healthy again.
    pub fn restore(&mut self, host: HostId) {
        self.impaired.remove(&host);
    }
}

#[cfg(test)]
mod tests {
    use super::{Coverage, Fault, FaultBudget, FaultInjector, FaultSet};
    use crate::sim::rng::Rng;
    use crate::sim::trace::HostId;

    fn promise() -> FaultBudget {
        FaultBudget {
            survives: FaultSet::of(&[Fault::NetReset, Fault::DiskRot]),
            hosts_impaired_max: 1,
            blocks_corrupt_max: 2,
            corruptible: 10..20,
        }
    }

    #[test]
    fn injection_stays_within_budget() {
        for seed in 0..50 {
            let mut injector = FaultInjector::swarm(&Rng::new(seed), promise());
            for fault in Fault::ALL.iter().filter(|fault| !promise().survives.has(**fault)) {
                assert!(!injector.is_on(*fault) && !injector.inject(*fault));
            }
        }
        let mut injector = FaultInjector::swarm(&Rng::new(0), promise());
        assert!(injector.may_impair(HostId(1)));
        injector.impair(HostId(1));
        assert!(injector.may_impair(HostId(1)) && !injector.may_impair(HostId(2)));
        injector.restore(HostId(1));
        assert!(injector.may_impair(HostId(2)) && !injector.may_corrupt(9));
        injector.mark_corrupt(10);
        injector.mark_corrupt(11);
        assert!(injector.may_corrupt(10) && !injector.may_corrupt(12));
        injector.mark_rewritten(10);
        assert!(injector.may_corrupt(12));
    }

    #[test]
    fn each_fault_is_off_in_some_runs_and_on_in_others() {
        let on = |seed| FaultInjector::swarm(&Rng::new(seed), promise()).is_on(Fault::NetReset);
        let runs = (0..300).filter(|seed| on(*seed)).count();
        assert!((150..250).contains(&runs), "on in {runs} of 300 runs");
    }

    #[test]
    fn stop_disables_faults_and_keeps_counts() {
        let survives = FaultSet::of(&[Fault::NetReset]);
        let promise = FaultBudget { survives, ..promise() };
        let mut injector = FaultInjector::fixed(&Rng::new(0), promise, FaultSet::ALL, 1_000_000);
        assert!(injector.inject(Fault::NetReset) && !injector.inject(Fault::NetDrop));
        injector.stop();
        assert!(!injector.inject(Fault::NetReset));
        assert_eq!(injector.coverage().count(Fault::NetReset), 1);
        let missing = Coverage::new().missing(FaultSet::of(&[Fault::NetDrop]));
        assert_eq!(missing, [Fault::NetDrop]);
    }
}
