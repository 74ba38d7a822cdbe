//! A simulated world: machines, one disk, one network, virtual time and fault injection.
//!
//! Each turn processes the earliest due event. The affected machine then runs a driver round: it
//! delivers events, steps the node, executes its actions and transfers stream bytes. Faults are
//! injected in three places: inside the disk and the network, on a timer for whole machines, and
//! between any two effects of a node.
//!
//! # Invariants
//!
//! * A run is a function of its seed, its programs and its [`FaultBudget`]. The
//!   [trace](World::trace) hash shows whether two runs were identical.
//! * Time always advances: every step of a node takes some.
//! * A paused machine runs nothing and receives no events, but its disk and network I/O continues.
//!   An action emitted before the pause is executed after it, before the node can react.
//! * Once [`settle`](World::settle) has begun, no fault is injected and every machine runs.

mod busy_loop;
pub mod checker;
mod process;
pub mod revert;

use self::checker::{Checker, Violation};
use crate::sim::disk::{Command, Disk, DiskCompletion};
use crate::sim::disk_image::DiskImage;
use crate::sim::faults::{Coverage, Fault, FaultBudget, FaultInjector};
use crate::sim::net::{Net, Notice};
use crate::sim::node::{Clock, Machine, Program, ScheduledFault};
use crate::sim::region::Leased;
use crate::sim::rng::{Chance, Rng};
use crate::sim::time::{EventQueue, MICRO, MILLI, MINUTE, SECOND, Time};
use crate::sim::trace::{HostId, Trace};
use outrider_core::node::{Action, Event, More};
use outrider_hal::{
    Block, BlockNo, BlockOp, BlockRequest, Completion, Endpoint, Instant, StreamId,
};
use std::any::Any;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// Maximum number of turns to settle, which detects livelocks.
const SETTLE_TURNS_MAX: u64 = 20_000_000;

/// Drives the nodes from outside, as users do.
pub trait Workload {
    /// Runs one step of the workload. Returns the delay until the next, if any.
    fn tick(&mut self, world: &mut World) -> Option<Duration>;
}

#[derive(Debug, Clone, Copy)]
enum WorldEvent {
    Boot { host: HostId, boots: u32 },
    Wake { host: HostId, plan: u64 },
    Resume { host: HostId, boots: u32 },
    Repair { host: HostId, boots: u32 },
    Reconnect { host: HostId },
    FaultTick,
    FaultsBegin,
    Workload(usize),
}

#[derive(Debug, Hash)]
enum Note {
    Boot(u32, Instant),
    Step(Instant, bool, Option<Instant>),
    Unlisten,
    Attach(u64),
    Crash,
    Pause(Time),
    Resume,
    ClockJump(Duration),
    Calm,
}

/// A fault between a node's emitting an action and its execution.
enum Interruption {
    Crash(Fault),
    Pause(Fault),
    /// The fault scheduled for the node's next write.
    Scheduled(ScheduledFault),
}

/// Machine statistics.
#[derive(Debug, Clone, Copy, Default)]
pub struct WorldStats {
    /// Events processed.
    pub turns: u64,
    /// Boots of nodes.
    pub boots: u64,
    /// Steps of nodes.
    pub steps: u64,
    /// Crashes of nodes.
    pub crashes: u64,
    /// Resumes from a pause.
    pub resumes: u64,
    /// Resumes with writes that were emitted or submitted before the pause and are still pending.
    pub resumes_with_writes: u64,
    /// Resumes with pending writes after a pause longer than the node's lease.
    pub late_resumes_with_writes: u64,
}

/// The world.
pub struct World {
    now: Time,
    rng: Rng,
    trace: Trace,
    injector: FaultInjector,
    disk: Disk,
    net: Net,
    machines: Vec<Machine>,
    agenda: EventQueue<WorldEvent>,
    isolated_until: BTreeMap<HostId, Time>,
    /// First block and size of the device's copy.
    copy: Option<(BlockNo, u64)>,
    plans_ever: u64,
    checkers: Vec<Box<dyn Checker>>,
    /// Each is `None` during its tick.
    workloads: Vec<Option<Box<dyn Workload>>>,
    violation: Option<Violation>,
    settle_turns_max: u64,
    stats: WorldStats,
}

impl World {
    /// A world with the faults that `promise` allows, at probabilities drawn from the seed.
    #[must_use]
    pub fn new(seed: u64, promise: FaultBudget, image: DiskImage) -> World {
        let root = Rng::new(seed);
        let injector = FaultInjector::swarm(&root, promise);
        World::with_injector(&root, injector, image)
    }

    /// A world without random faults.
    #[must_use]
    pub fn fault_free(seed: u64, image: DiskImage) -> World {
        World::new(seed, FaultBudget::nothing(), image)
    }

    /// A world with this fault injector.
    #[must_use]
    pub fn with_injector(root: &Rng, injector: FaultInjector, image: DiskImage) -> World {
        World {
            now: Time(0),
            rng: root.fork("world"),
            trace: Trace::new(),
            injector,
            disk: Disk::new(root, image),
            net: Net::new(root),
            machines: Vec::new(),
            agenda: EventQueue::new(),
            isolated_until: BTreeMap::new(),
            copy: None,
            plans_ever: 0,
            checkers: Vec::new(),
            workloads: Vec::new(),
            violation: None,
            settle_turns_max: SETTLE_TURNS_MAX,
            stats: WorldStats::default(),
        }
    }

    /// Adds a machine, which boots within the first second.
    pub fn add_host(&mut self, name: &str, program: impl Program + 'static) -> HostId {
        let host = HostId(self.machines.len() as u16);
        self.machines.push(Machine::new(name, Box::new(program)));
        self.net.add_host(host);
        let at = self.now.plus(self.rng.span(MICRO, SECOND));
        self.agenda.push(at, WorldEvent::Boot { host, boots: 0 });
        host
    }

    /// Adds a checker.
    pub fn add_checker(&mut self, checker: impl Checker + 'static) {
        self.checkers.push(Box::new(checker));
    }

    /// Adds a workload, which is called from now on.
    pub fn add_workload(&mut self, workload: impl Workload + 'static) {
        self.agenda.push(self.now, WorldEvent::Workload(self.workloads.len()));
        self.workloads.push(Some(Box::new(workload)));
    }

    /// Injects no fault for this long.
    pub fn delay_faults(&mut self, how_long: Duration) {
        self.injector.set_suspended(true);
        self.agenda.push(self.now.plus(how_long), WorldEvent::FaultsBegin);
    }

    /// Whether the delay of faults still lasts. A workload that causes faults itself waits too.
    #[must_use]
    pub fn is_delaying_faults(&self) -> bool {
        self.injector.is_suspended()
    }

    /// Sets how many turns the world may take to settle.
    pub fn limit_turns(&mut self, turns_max: u64) {
        self.settle_turns_max = turns_max;
    }

    /// The current time.
    #[must_use]
    pub fn now(&self) -> Time {
        self.now
    }

    /// All machines.
    pub fn hosts(&self) -> impl Iterator<Item = HostId> + use<> {
        (0..self.machines.len() as u16).map(HostId)
    }

    /// The disk.
    #[must_use]
    pub fn disk(&self) -> &Disk {
        &self.disk
    }

    /// The disk, for recording or corrupting it.
    pub fn disk_mut(&mut self) -> &mut Disk {
        &mut self.disk
    }

    /// The network.
    #[must_use]
    pub fn net(&self) -> &Net {
        &self.net
    }

    /// The network, for fixing its latency.
    pub fn net_mut(&mut self) -> &mut Net {
        &mut self.net
    }

    /// The fault counts.
    #[must_use]
    pub fn coverage(&self) -> &Coverage {
        self.injector.coverage()
    }

    /// The fault injector.
    #[must_use]
    pub fn injector(&self) -> &FaultInjector {
        &self.injector
    }

    /// The trace.
    #[must_use]
    pub fn trace(&self) -> &Trace {
        &self.trace
    }

    /// The trace, to have its text kept or printed.
    pub fn trace_mut(&mut self) -> &mut Trace {
        &mut self.trace
    }

    /// The machine statistics.
    #[must_use]
    pub fn stats(&self) -> WorldStats {
        self.stats
    }

    /// The named statistics of the world and its checkers.
    #[must_use]
    pub fn stats_report(&self) -> Vec<(&'static str, u64)> {
        let (disk, net) = (self.disk.stats(), self.net.stats());
        let mut report = vec![
            ("virtual seconds", self.now.since(Time(0)).as_secs()),
            ("turns", self.stats.turns),
            ("steps", self.stats.steps),
            ("boots", self.stats.boots),
            ("crashes", self.stats.crashes),
            ("wake-ups from a pause", self.stats.resumes),
            ("wake-ups with queued I/O", self.stats.resumes_with_writes),
            ("wake-ups late with queued I/O", self.stats.late_resumes_with_writes),
            ("wake-ups late, and it landed", disk.late_landings),
            ("blocks read", disk.reads),
            ("blocks written", disk.writes),
            ("flushes", disk.flushes),
            ("connections", net.connections),
            ("bytes received", net.bytes_received),
        ];
        report.extend(self.checkers.iter().flat_map(|checker| checker.stats()));
        report
    }

    /// The node of a machine, if it is up and of this type.
    #[must_use]
    pub fn guest<T: Any>(&self, host: HostId) -> Option<&T> {
        let incarnation = self.machines.get(usize::from(host.0))?.incarnation.as_ref()?;
        let any: &dyn Any = &**incarnation.node.value();
        any.downcast_ref()
    }

    /// Calls `act` on a machine's node if it is running and of this type, and schedules a step.
    pub fn with<T: Any, R>(
        &mut self,
        host: HostId,
        act: impl FnOnce(&mut T, Instant) -> R,
    ) -> Option<R> {
        let machine = self.machines.get_mut(usize::from(host.0)).filter(|m| m.is_running())?;
        let now = machine.clock.now(self.now);
        let any: &mut dyn Any = &mut **machine.incarnation.as_mut()?.node.value_mut();
        let result = act(any.downcast_mut()?, now);
        self.wake_soon(host);
        Some(result)
    }

    /// Whether the machine is up, and not paused.
    #[must_use]
    pub fn is_running(&self, host: HostId) -> bool {
        self.machines.get(usize::from(host.0)).is_some_and(Machine::is_running)
    }

    /// How often the machine has booted.
    #[must_use]
    pub fn boots(&self, host: HostId) -> u32 {
        self.machines.get(usize::from(host.0)).map_or(0, |machine| machine.boots)
    }

    /// The reading of the machine's clock.
    #[must_use]
    pub fn clock(&self, host: HostId) -> Instant {
        let machine = self.machines.get(usize::from(host.0));
        machine.map_or(Instant(0), |machine| machine.clock.now(self.now))
    }

    /// Runs for `how_long`, with faults.
    ///
    /// # Errors
    ///
    /// The first violation that a checker finds.
    pub fn run(&mut self, how_long: Duration) -> Result<(), Violation> {
        self.agenda.push(self.now, WorldEvent::FaultTick);
        self.run_until(how_long, |_| false).map(|_| ())
    }

    /// Runs until the predicate holds, for at most `how_long`. Returns whether it holds.
    ///
    /// # Errors
    ///
    /// The first violation that a checker finds.
    pub fn run_until(
        &mut self,
        how_long: Duration,
        mut done: impl FnMut(&World) -> bool,
    ) -> Result<bool, Violation> {
        let end = self.now.plus(how_long);
        while !done(self) {
            if self.next_at().is_none_or(|at| at > end) {
                self.now = end;
                return Ok(done(self));
            }
            self.turn();
            if let Some(violation) = &self.violation {
                return Err(violation.clone());
            }
        }
        Ok(true)
    }

    /// Stops all faults, starts every machine, and runs until no checker reports pending work.
    ///
    /// # Errors
    ///
    /// The first violation that a checker finds, or the work still pending after `bound`, which
    /// indicates a hang.
    pub fn settle(&mut self, bound: Duration) -> Result<(), Violation> {
        self.stop_faults();
        let turns_end = self.stats.turns + self.settle_turns_max;
        let settled =
            self.run_until(bound, |world| world.is_settled() || world.stats.turns > turns_end)?;
        if let Some((checker, what)) = self.unsettled() {
            let how = if settled { "livelocks" } else { "hangs" };
            return Err(Violation { at: self.now, checker, what: format!("{how}: {what}") });
        }
        let mut checkers = std::mem::take(&mut self.checkers);
        let result = checkers.iter_mut().try_for_each(|checker| {
            let (at, name) = (self.now, checker.name());
            checker.at_rest(self).map_err(|what| Violation { at, checker: name, what })
        });
        self.checkers = checkers;
        result
    }

    /// Crashes a machine's node. It stays down until it is [booted](Self::boot), or faults stop.
    pub fn crash(&mut self, host: HostId) {
        let machine = &mut self.machines[usize::from(host.0)];
        if machine.incarnation.is_none() {
            return;
        }
        self.trace.note(self.now, Some(host), &Note::Crash);
        machine.crash();
        self.stats.crashes += 1;
        let lifetime = machine.program.io_lifetime();
        self.disk.crash(self.now, host, lifetime, &mut self.injector, &mut self.trace);
        self.net.host_down(self.now, host, &mut self.injector);
        self.update_impaired(host);
    }

    /// Boots a machine that is down.
    pub fn boot(&mut self, host: HostId) {
        let machine = &mut self.machines[usize::from(host.0)];
        if machine.incarnation.is_some() {
            return;
        }
        let mut per_million = 1_000_000;
        if self.injector.inject(Fault::NodeClockDrift) {
            per_million = self.rng.within(999_000..=1_001_000);
        }
        let shown = Instant(self.rng.below(1 << 50));
        let clock = Clock::new(self.now, shown, per_million);
        let entropy = Rng::new(self.rng.number());
        let addr = Endpoint { addr: Net::addr(host), port: 0 };
        machine.boot(self.now, clock, addr, self.disk.blocks(), entropy);
        self.stats.boots += 1;
        self.trace.note(self.now, Some(host), &Note::Boot(machine.boots, shown));
        self.net.host_up(host);
        self.update_impaired(host);
        self.wake_soon(host);
    }

    /// Pauses a machine's node. Its clock may stop too.
    pub fn pause(&mut self, host: HostId, how_long: Duration) {
        let until = self.now.plus(how_long);
        let machine = &mut self.machines[usize::from(host.0)];
        if !machine.is_running() {
            return;
        }
        let Some(incarnation) = &mut machine.incarnation else { return };
        self.trace.note(self.now, Some(host), &Note::Pause(until));
        (incarnation.paused_until, incarnation.paused_at) = (Some(until), self.now);
        incarnation.wake = None;
        if self.injector.inject(Fault::NodeClockFrozen) {
            machine.clock.freeze(self.now, until);
        }
        self.disk.pause(host, until, &mut self.injector);
        self.agenda.push(until, WorldEvent::Resume { host, boots: machine.boots });
        self.update_impaired(host);
    }

    /// Resumes a paused node.
    pub fn resume(&mut self, host: HostId) {
        let machine = &mut self.machines[usize::from(host.0)];
        let Some(incarnation) =
            machine.incarnation.as_mut().filter(|incarnation| incarnation.paused_until.is_some())
        else {
            return;
        };
        self.trace.note(self.now, Some(host), &Note::Resume);
        incarnation.paused_until = None;
        let queued = incarnation.held.as_ref().is_some_and(|held| is_write(held.value()))
            || self.disk.is_writing(host);
        let late = self.now.since(incarnation.paused_at) > machine.program.lease();
        self.stats.resumes += 1;
        self.stats.resumes_with_writes += u64::from(queued);
        if queued && late {
            self.stats.late_resumes_with_writes += 1;
            incarnation.resumed_late = true;
            self.disk.track_late_writes(host, self.stats.late_resumes_with_writes);
        }
        machine.clock.thaw(self.now);
        self.update_impaired(host);
        self.wake_soon(host);
    }

    /// Blocks traffic from one machine to another for `how_long`.
    pub fn block(&mut self, from: HostId, to: HostId, how_long: Duration) {
        self.net.block(self.now, from, to, self.now.plus(how_long), &mut self.trace);
    }

    /// Makes all writes fail for a while.
    pub fn fill_device(&mut self, how_long: Duration) {
        self.disk.fill_up(self.now, self.now.plus(how_long), &mut self.trace);
    }

    /// Makes every disk request of a machine fail until it reboots.
    pub fn fail_disk_path(&mut self, host: HostId) {
        self.disk.kill_path(self.now, host, &mut self.trace);
    }

    /// Schedules a fault for the next time the node has a write in flight. Replaces any fault
    /// scheduled earlier.
    pub fn inject_at_write(&mut self, host: HostId, fault: ScheduledFault) {
        let incarnation =
            self.machines.get_mut(usize::from(host.0)).and_then(|m| m.incarnation.as_mut());
        if let Some(incarnation) = incarnation {
            incarnation.at_write = Some(fault);
        }
    }

    /// Crashes a machine's node, and reboots it after `how_long`.
    pub fn restart_after(&mut self, host: HostId, how_long: Duration) {
        self.crash(host);
        let boots = self.boots(host);
        self.agenda.push(self.now.plus(how_long), WorldEvent::Boot { host, boots });
    }

    /// Sets the size that a machine sees of the device. Its requests beyond that fail.
    pub fn show_blocks(&mut self, host: HostId, blocks: u64) {
        self.machines[usize::from(host.0)].visible_blocks = Some(blocks);
    }

    /// Copies the first `blocks` blocks of the device and returns the copy's first block.
    /// [`Fault::DiskCopied`] refreshes the copy.
    pub fn copy_device(&mut self, blocks: u64) -> BlockNo {
        let start = self.disk.copy(blocks);
        self.copy = Some((start, blocks));
        start
    }

    /// Refreshes the copy and restarts the machines attached to it.
    fn refresh_copy(&mut self, start: BlockNo, blocks: u64) {
        let has_it = |host: &HostId| self.machines[usize::from(host.0)].device == start;
        let hosts: Vec<HostId> = self.hosts().filter(has_it).collect();
        hosts.iter().for_each(|host| self.crash(*host));
        self.disk.copy_to(start, blocks);
        hosts.iter().for_each(|host| self.boot(*host));
    }

    /// Attaches a machine to the device that begins at block `device`; see [`Disk::copy`].
    pub fn attach(&mut self, host: HostId, device: BlockNo) {
        self.trace.note(self.now, Some(host), &Note::Attach(device.0));
        self.machines[usize::from(host.0)].device = device;
    }

    /// Whether a machine is attached to a copy of the device.
    #[must_use]
    pub fn is_on_copy(&self, host: HostId) -> bool {
        self.machines[usize::from(host.0)].device != BlockNo(0)
    }

    /// Fences a machine from the device. Its submitted requests, from any incarnation, never land,
    /// and new requests fail until it reboots.
    pub fn fence(&mut self, host: HostId) {
        let former = self.machines[usize::from(host.0)].incarnation.is_none();
        self.disk.fence(self.now, host, former, &mut self.trace);
        self.update_impaired(host);
    }

    /// Fences only the requests of a machine's earlier incarnations.
    pub fn fence_former(&mut self, host: HostId) {
        self.disk.fence(self.now, host, true, &mut self.trace);
    }

    /// How long a machine's node has been paused, or `None` if it is running or down.
    #[must_use]
    pub fn paused_for(&self, host: HostId) -> Option<Duration> {
        let incarnation = self.machines.get(usize::from(host.0))?.incarnation.as_ref()?;
        incarnation.paused_until.map(|_| self.now.since(incarnation.paused_at))
    }

    /// Cuts all power: every node crashes, and only some unflushed writes survive. The machines
    /// stay down until they are booted or faults stop.
    pub fn lose_power(&mut self) {
        self.disk.lose_power(self.now, &[], &mut self.injector, &mut self.trace);
        for host in self.hosts() {
            self.crash(host);
        }
    }

    fn next_at(&self) -> Option<Time> {
        let sources = [self.disk.poll_timeout(), self.net.poll_timeout(), self.agenda.next_at()];
        sources.into_iter().flatten().min()
    }

    /// Processes the next event.
    fn turn(&mut self) {
        let Some(at) = self.next_at() else { return };
        self.now = at.max(self.now);
        self.stats.turns += 1;
        if self.disk.poll_timeout().is_some_and(|at| at <= self.now) {
            let done = self.disk.step(self.now, &mut self.injector, &mut self.trace);
            if let Some(done) = done {
                self.on_done(&done);
            }
        } else if self.net.poll_timeout().is_some_and(|at| at <= self.now) {
            self.net.step(self.now, &mut self.injector);
            self.deliver_notices();
        } else if let Some(event) = self.agenda.pop_due(self.now) {
            self.on_event(event);
        }
    }

    fn on_event(&mut self, event: WorldEvent) {
        match event {
            WorldEvent::Boot { host, boots } if self.boots(host) == boots => self.boot(host),
            WorldEvent::Resume { host, boots } if self.boots(host) == boots => {
                let incarnation = self.machines[usize::from(host.0)].incarnation.as_ref();
                if incarnation
                    .and_then(|incarnation| incarnation.paused_until)
                    .is_some_and(|until| until <= self.now)
                {
                    self.resume(host);
                }
            }
            WorldEvent::Repair { host, boots } if self.boots(host) == boots => {
                self.crash(host);
                self.boot(host);
            }
            WorldEvent::Boot { .. } | WorldEvent::Resume { .. } | WorldEvent::Repair { .. } => {}
            WorldEvent::Wake { host, plan } => {
                let incarnation = self.machines[usize::from(host.0)].incarnation.as_mut();
                let planned =
                    incarnation.filter(|l| l.wake.is_some_and(|(_, number)| number == plan));
                if let Some(incarnation) = planned {
                    incarnation.wake = None;
                    self.wake(host);
                }
            }
            WorldEvent::Reconnect { host } => self.update_impaired(host),
            WorldEvent::FaultsBegin => self.injector.set_suspended(false),
            WorldEvent::FaultTick => self.on_fault_tick(),
            WorldEvent::Workload(at) => {
                if let Some(mut workload) = self.workloads[at].take() {
                    let again = workload.tick(self);
                    self.workloads[at] = Some(workload);
                    if let Some(after) = again {
                        self.agenda.push(self.now.plus(after), WorldEvent::Workload(at));
                    }
                }
            }
        }
    }

    /// Returns a completed request's buffer to its node.
    fn on_done(&mut self, done: &DiskCompletion) {
        let Some(incarnation) = &mut self.machines[usize::from(done.host.0)].incarnation else {
            return;
        };
        let Some(request) = incarnation.in_flight.remove(&done.id) else { return };
        let event = request.transfer(|BlockRequest { tag, mut op }, lease| {
            if let (BlockOp::Read(_, to), Some(data)) = (&mut op, &done.data) {
                to.0 = data.0;
            }
            Leased::new(Event::Completed(Completion { tag, op, result: done.result }), lease)
        });
        incarnation.inbox.push_back(event);
        self.wake_soon(done.host);
    }

    fn deliver_notices(&mut self) {
        while let Some((host, notice)) = self.net.poll_notice(self.now, &mut self.trace) {
            self.on_notice(host, notice);
        }
    }

    fn on_notice(&mut self, host: HostId, notice: Notice) {
        let Some(incarnation) = &mut self.machines[usize::from(host.0)].incarnation else { return };
        let event = match notice {
            Notice::Accepted(stream) => Some(Event::Accepted(stream)),
            Notice::Connected { attempt, stream } => Some(Event::Connected { attempt, stream }),
            Notice::ConnectFailed { attempt } => Some(Event::ConnectFailed { attempt }),
            Notice::Closed(stream) => Some(Event::Closed(stream)),
            Notice::Ready(_) => None,
        };
        incarnation.inbox.extend(event.map(|event| Leased::new(event, &incarnation.lease)));
        self.wake_soon(host);
    }

    /// Schedules a step of the node after a short driver latency.
    fn wake_soon(&mut self, host: HostId) {
        let at = self.now.plus(self.rng.span(MICRO, 50 * MICRO));
        self.plan_wake(host, at);
    }

    fn plan_wake(&mut self, host: HostId, at: Time) {
        let machine = &mut self.machines[usize::from(host.0)];
        let Some(incarnation) =
            machine.incarnation.as_mut().filter(|incarnation| incarnation.paused_until.is_none())
        else {
            return;
        };
        if incarnation.wake.is_none_or(|(planned, _)| at < planned) {
            self.plans_ever += 1;
            incarnation.wake = Some((at, self.plans_ever));
            self.agenda.push(at, WorldEvent::Wake { host, plan: self.plans_ever });
        }
    }

    /// One round of a node's driver.
    fn wake(&mut self, host: HostId) {
        let outcome = self.drive(host);
        self.stats.steps += 1;
        match outcome {
            Ok(()) => {}
            Err(Interruption::Crash(fault)) => {
                self.injector.record(fault);
                self.crash(host);
                self.boot_later(host);
            }
            Err(Interruption::Pause(fault)) => {
                self.injector.record(fault);
                let how_long = self.rng.span(MILLI, 10 * MINUTE);
                self.pause(host, how_long);
            }
            Err(Interruption::Scheduled(ScheduledFault::Pause(how_long))) => {
                self.injector.record(Fault::NodePauseAtWrite);
                self.pause(host, how_long);
            }
            Err(Interruption::Scheduled(ScheduledFault::Crash(how_long))) => {
                self.injector.record(Fault::NodeCrashAtWrite);
                self.restart_after(host, how_long);
            }
        }
        let mut checkers = std::mem::take(&mut self.checkers);
        for checker in &mut checkers {
            if let Err(what) = checker.after_step(self, host) {
                let violation = Violation { at: self.now, checker: checker.name(), what };
                self.violation.get_or_insert(violation);
            }
        }
        self.checkers = checkers;
    }

    fn drive(&mut self, host: HostId) -> Result<(), Interruption> {
        // An action left over from before a pause, or rejected by a full queue, is executed before
        // the node is stepped again.
        self.execute_actions(host, true)?;
        self.track_late_writes(host);
        let machine = &mut self.machines[usize::from(host.0)];
        let Some(incarnation) = &mut machine.incarnation else { return Ok(()) };
        let now = machine.clock.now(self.now);
        while let Some(event) = incarnation.inbox.pop_front() {
            if stream_event_is_due(&mut incarnation.streams, event.value()) {
                event.transfer(|event, _| incarnation.node.value_mut().handle(now, event));
            }
        }
        let node = incarnation.node.value_mut();
        let mut more = node.step(now);
        if node.wants_device_size() {
            node.set_device_size(now, machine.visible_blocks.unwrap_or(self.disk.blocks()));
            more = More::Yes;
        }
        self.execute_actions(host, false)?;
        let moved = self.move_bytes(host)?;
        self.plan_next(host, more, moved);
        if self.disk.is_writing(host) && self.injector.may_impair(host) {
            if self.injector.draw(Fault::NodeCrashAtWrite) {
                return Err(Interruption::Crash(Fault::NodeCrashAtWrite));
            }
            if self.injector.draw(Fault::NodePauseAtWrite) {
                return Err(Interruption::Pause(Fault::NodePauseAtWrite));
            }
            let incarnation = self.machines[usize::from(host.0)].incarnation.as_mut();
            if let Some(fault) = incarnation.and_then(|incarnation| incarnation.at_write.take()) {
                return Err(Interruption::Scheduled(fault));
            }
        }
        Ok(())
    }

    /// Tracks the writes that a node has just submitted after resuming with an expired lease.
    fn track_late_writes(&mut self, host: HostId) {
        let incarnation = self.machines[usize::from(host.0)].incarnation.as_mut();
        if incarnation.is_some_and(|incarnation| std::mem::take(&mut incarnation.resumed_late)) {
            self.disk.track_late_writes(host, self.stats.late_resumes_with_writes);
        }
    }

    /// Executes the node's actions, or only the held one if `held_only`.
    fn execute_actions(&mut self, host: HostId, held_only: bool) -> Result<(), Interruption> {
        loop {
            let Some(incarnation) = &mut self.machines[usize::from(host.0)].incarnation else {
                return Ok(());
            };
            let action = match incarnation.held.take() {
                Some(held) => held,
                None if held_only => return Ok(()),
                None => match incarnation.node.value_mut().poll_action() {
                    Some(action) => Leased::new(action, &incarnation.lease),
                    None => return Ok(()),
                },
            };
            if let Some(interruption) = interruption(&mut self.injector, host) {
                incarnation.held = Some(action);
                return Err(interruption);
            }
            if let Some(refused) = self.execute(host, action) {
                let incarnation = self.machines[usize::from(host.0)].incarnation.as_mut();
                if let Some(incarnation) = incarnation {
                    incarnation.held = Some(refused);
                }
                // Normally a completion wakes the node. Retry on a timer too, because the queue may
                // have rejected the request spuriously.
                self.plan_wake(host, self.now.plus(MILLI));
                return Ok(());
            }
        }
    }

    /// Executes one action. Returns it if the disk queue is full.
    fn execute(
        &mut self,
        host: HostId,
        action: Leased<Action<'static>>,
    ) -> Option<Leased<Action<'static>>> {
        let World { now, disk, net, injector, trace, machines, .. } = self;
        let machine = &mut machines[usize::from(host.0)];
        let (incarnation, device) = (machine.incarnation.as_mut()?, machine.device);
        let address = |blkno: &BlockNo| match machine.visible_blocks {
            Some(blocks) if blkno.0 >= blocks => BlockNo(u64::MAX),
            Some(_) | None => device.plus(blkno.0),
        };
        match action.value() {
            Action::Block(request) => {
                let command = match &request.op {
                    BlockOp::Read(blkno, _) => Command::Read(address(blkno)),
                    BlockOp::Write(blkno, from) => {
                        Command::Write(address(blkno), Rc::new(Block::clone(from)))
                    }
                    BlockOp::Flush => Command::Flush,
                    BlockOp::Discard(blkno, count) => {
                        Command::Discard(device.plus(blkno.0), *count)
                    }
                };
                match disk.submit(*now, host, command, injector, trace) {
                    Err(_) => return Some(action),
                    Ok(id) => action.transfer(|action, lease| {
                        if let Action::Block(request) = action {
                            incarnation.in_flight.insert(id, Leased::new(request, lease));
                        }
                    }),
                }
            }
            Action::Listen(at) => {
                if !net.listen(*now, host, *at, injector, trace) {
                    incarnation
                        .inbox
                        .push_back(Leased::new(Event::ListenFailed, &incarnation.lease));
                    self.wake_soon(host);
                }
            }
            Action::Unlisten => {
                trace.note(*now, Some(host), &Note::Unlisten);
                net.unlisten(host);
            }
            Action::Connect { attempt, to } => net.dial(*now, host, *attempt, *to, trace),
            Action::Close(stream) => {
                incarnation.streams.remove(stream);
                net.close(*now, *stream, injector, trace);
            }
        }
        None
    }

    /// Sends and receives once on each stream. Returns whether any byte moved.
    fn move_bytes(&mut self, host: HostId) -> Result<bool, Interruption> {
        let World { now, net, injector, trace, machines, .. } = self;
        let machine = &mut machines[usize::from(host.0)];
        let Some(incarnation) = &mut machine.incarnation else { return Ok(false) };
        // A held action blocks the driver before it reaches the streams.
        if incarnation.held.is_some() {
            return Ok(false);
        }
        let local = machine.clock.now(*now);
        let streams: Vec<StreamId> = incarnation.streams.iter().copied().collect();
        let mut moved = false;
        for stream in streams {
            let node = incarnation.node.value_mut();
            let bytes = node.send_bytes(stream);
            if !bytes.is_empty() {
                if let Some(interruption) = interruption(injector, host) {
                    return Err(interruption);
                }
                let len = net.send(*now, stream, bytes, injector, trace);
                if len > 0 {
                    moved = true;
                    node.handle(local, Event::Sent { stream, len });
                }
            }
            if net.is_readable(stream) {
                let len = net.recv(*now, stream, node.recv_space(stream), injector, trace);
                if len > 0 {
                    moved = true;
                    node.handle(local, Event::Received { stream, len });
                }
            }
        }
        self.deliver_notices();
        Ok(moved)
    }

    fn plan_next(&mut self, host: HostId, more: More, has_moved_bytes: bool) {
        let busy = has_moved_bytes || more == More::Yes;
        let machine = &mut self.machines[usize::from(host.0)];
        let Some(incarnation) = &mut machine.incarnation else { return };
        let timeout = incarnation.node.value().poll_timeout();
        let note = Note::Step(machine.clock.now(self.now), busy, timeout);
        self.trace.note(self.now, Some(host), &note);
        let wake_at = timeout.map(|deadline| machine.clock.when(deadline));
        self.detect_busy_loop(host, more, timeout);
        if let Some(at) = wake_at {
            let mut at = at.max(self.now.plus(MICRO));
            if self.injector.inject(Fault::NodeLateTimer) {
                at = at.plus(self.rng.span(MILLI, 2 * SECOND));
            }
            self.plan_wake(host, at);
        }
        if busy {
            self.wake_soon(host);
        }
        if self.injector.inject(Fault::NodeSpuriousStep) {
            let at = self.now.plus(self.rng.span(MICRO, SECOND));
            self.plan_wake(host, at);
        }
    }

    fn boot_later(&mut self, host: HostId) {
        let at = self.now.plus(self.rng.span(MILLI, MINUTE));
        let boots = self.boots(host);
        self.agenda.push(at, WorldEvent::Boot { host, boots });
    }

    /// Updates the fault injector's record of whether the host is impaired.
    fn update_impaired(&mut self, host: HostId) {
        let isolated = self.isolated_until.get(&host).is_some_and(|until| *until > self.now);
        if self.is_running(host) && !isolated && !self.disk.is_path_dead(host) {
            self.injector.restore(host);
        } else {
            self.injector.impair(host);
        }
    }

    fn is_settled(&self) -> bool {
        self.checkers.iter().all(|checker| checker.is_settled(self))
    }

    fn unsettled(&self) -> Option<(&'static str, String)> {
        self.checkers.iter().find_map(|checker| {
            let what = checker.unsettled(self)?;
            Some((checker.name(), what))
        })
    }

    fn stop_faults(&mut self) {
        self.trace.note(self.now, None, &Note::Calm);
        self.injector.stop();
        self.disk.stop_faults(self.now);
        self.net.stop_faults(self.now);
        self.isolated_until.clear();
        for host in self.hosts() {
            if self.disk.is_path_dead(host) {
                self.crash(host);
            }
            self.resume(host);
            self.boot(host);
            self.update_impaired(host);
        }
    }

    /// Injects the faults of whole machines and of the whole world.
    fn on_fault_tick(&mut self) {
        if self.injector.has_stopped() {
            return;
        }
        let next = self.now.plus(self.rng.span(10 * MILLI, 2 * SECOND));
        self.agenda.push(next, WorldEvent::FaultTick);
        self.inject_node_faults();
        self.inject_link_faults();
        self.inject_disk_faults();
    }

    /// Picks a machine that is up and may be impaired.
    fn victim(&mut self) -> Option<HostId> {
        let up = |host: &HostId| self.machines[usize::from(host.0)].incarnation.is_some();
        let hosts: Vec<HostId> =
            self.hosts().filter(up).filter(|host| self.injector.may_impair(*host)).collect();
        self.rng.pick(&hosts).copied()
    }

    fn inject_node_faults(&mut self) {
        if self.injector.draw(Fault::NodeCrash)
            && let Some(host) = self.victim()
        {
            self.injector.record(Fault::NodeCrash);
            self.crash(host);
            self.boot_later(host);
        }
        if self.injector.draw(Fault::NodePause)
            && let Some(host) = self.victim().filter(|host| self.is_running(*host))
        {
            self.injector.record(Fault::NodePause);
            let how_long = self.rng.span(MILLI, 10 * MINUTE);
            self.pause(host, how_long);
        }
        if self.injector.draw(Fault::NodeClockJump)
            && let Some(host) = self.victim().filter(|host| self.is_running(*host))
        {
            self.injector.record(Fault::NodeClockJump);
            let ahead = self.rng.span(MILLI, 60 * MINUTE);
            self.trace.note(self.now, Some(host), &Note::ClockJump(ahead));
            self.machines[usize::from(host.0)].clock.jump(self.now, ahead);
            self.wake_soon(host);
        }
    }

    fn inject_link_faults(&mut self) {
        if self.injector.draw(Fault::NetReset) && self.net.reset_one(self.now) {
            self.injector.record(Fault::NetReset);
        }
        let one_way = self.injector.draw(Fault::NetOneWay);
        let partition = self.injector.draw(Fault::NetPartition);
        if (one_way || partition)
            && self.machines.len() > 1
            && let Some(victim) = self.victim()
        {
            let how_long = self.rng.span(100 * MILLI, 2 * MINUTE);
            self.isolate(victim, how_long, !partition);
        }
    }

    /// Partitions `victim`, and possibly other machines that may be impaired, from the rest.
    fn isolate(&mut self, victim: HostId, how_long: Duration, one_way: bool) {
        let until = self.now.plus(how_long);
        let mut isolated = vec![victim];
        self.injector.impair(victim);
        for host in self.hosts() {
            let joins = !one_way && self.rng.chance(Chance::EVEN) && host != victim;
            if joins && isolated.len() + 1 < self.machines.len() && self.injector.may_impair(host) {
                self.injector.impair(host);
                isolated.push(host);
            }
        }
        let outbound = self.rng.chance(Chance::EVEN);
        for host in &isolated {
            self.isolated_until.insert(*host, until);
            self.agenda.push(until, WorldEvent::Reconnect { host: *host });
            for other in self.hosts().filter(|other| !isolated.contains(other)) {
                if !one_way || outbound {
                    self.block(*host, other, how_long);
                }
                if !one_way || !outbound {
                    self.block(other, *host, how_long);
                }
            }
        }
        self.injector.record(if one_way { Fault::NetOneWay } else { Fault::NetPartition });
    }

    fn inject_disk_faults(&mut self) {
        if self.injector.draw(Fault::DiskPathDead)
            && let Some(host) = self.victim()
        {
            self.injector.record(Fault::DiskPathDead);
            self.disk.kill_path(self.now, host, &mut self.trace);
            self.repair_later(host);
        }
        if let Some((start, blocks)) = self.copy
            && self.injector.inject(Fault::DiskCopied)
        {
            self.refresh_copy(start, blocks);
        }
        if self.injector.inject(Fault::DiskFull) {
            let until = self.now.plus(self.rng.span(10 * MILLI, 10 * SECOND));
            self.disk.fill_up(self.now, until, &mut self.trace);
        }
        if self.injector.inject(Fault::DiskReset) {
            let up = |host: &HostId| self.machines[usize::from(host.0)].incarnation.is_some();
            let hosts: Vec<HostId> = self.hosts().filter(up).collect();
            self.disk.lose_power(self.now, &hosts, &mut self.injector, &mut self.trace);
            for host in hosts {
                self.repair_later(host);
            }
        }
        if self.injector.inject(Fault::PowerLoss) {
            self.lose_power();
            for host in self.hosts() {
                self.boot_later(host);
            }
        }
    }

    /// Schedules the operator's restart of a machine whose disk path has failed.
    fn repair_later(&mut self, host: HostId) {
        self.update_impaired(host);
        let at = self.now.plus(self.rng.span(SECOND, MINUTE));
        let boots = self.boots(host);
        self.agenda.push(at, WorldEvent::Repair { host, boots });
    }
}

/// Updates the node's set of `streams`, and returns whether the event should be delivered.
fn stream_event_is_due(
    streams: &mut std::collections::BTreeSet<StreamId>,
    event: &Event<'static>,
) -> bool {
    match event {
        Event::Accepted(stream) | Event::Connected { stream, .. } => streams.insert(*stream),
        Event::Closed(stream) => streams.remove(stream),
        Event::Sent { .. } | Event::Received { .. } => true,
        Event::Completed(_) | Event::ConnectFailed { .. } | Event::ListenFailed => true,
    }
}

fn is_write(action: &Action<'_>) -> bool {
    matches!(action, Action::Block(BlockRequest { op: BlockOp::Write(..), .. }))
}

/// Draws a fault between a node's emitting an action and its execution.
fn interruption(injector: &mut FaultInjector, host: HostId) -> Option<Interruption> {
    if injector.may_impair(host) {
        if injector.draw(Fault::NodeCrashAtEffect) {
            return Some(Interruption::Crash(Fault::NodeCrashAtEffect));
        }
        if injector.draw(Fault::NodePauseAtEffect) {
            return Some(Interruption::Pause(Fault::NodePauseAtEffect));
        }
    }
    None
}
