//! The simulated disk's persistent reservations, and the write barriers in front of it.
//!
//! A machine that [joins](Reservations::join) is one process of a host. The machines with one key
//! share the host's two paths and its locks.
//!
//! ```text
//!            barrier is open                      path is registered
//!   Held ------------------> Sent (host) ---------------------------> lands
//!    ^   \-----------------> Accepted (device's queue) -------------> lands, unless aborted
//!    +------------------------ conflict ---+
//! ```
//!
//! # Invariants
//!
//! * The device checks a write's path once. One that it has accepted lands even after a preempt,
//!   unless that aborts it.
//! * A write that lands although a leader has accepted a proof for its node is a violation.

use crate::sim::trace::HostId;
use outrider_core::format::ClientId;
use outrider_core::format::wire::message::{Preempt, ReservationKey};
use outrider_core::reservation::{BarrierState, Host, Lock, Passage};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The paths of each host.
const PATHS: [u64; 2] = [0, 1];

/// The node on whose behalf a machine writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writer {
    /// This client.
    Client(ClientId),
    /// The leader of this round.
    Leader(u64),
}

/// The fate of a request that is about to land.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// It takes effect.
    Lands,
    /// It is tried again after this long.
    Waits(Duration),
    /// It fails without effect.
    Fails,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Held,
    Sent,
    Accepted,
    Aborted,
    Failed,
}

#[derive(Debug)]
struct Write {
    /// `None` once its process has crashed.
    machine: Option<HostId>,
    key: ReservationKey,
    /// `None` for a write that is harmless however late it lands.
    writer: Option<Writer>,
    stage: Stage,
    waits: u32,
}

#[derive(Debug)]
struct Process {
    key: ReservationKey,
    barrier: BarrierState,
    locks: BTreeSet<Lock>,
    writer: Option<Writer>,
}

/// A host whose paths have separate reservation states, by where that shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Split {
    /// Both gateways list the same keys, until one is preempted through the first.
    SeenAfterPreempt(ReservationKey),
    /// No other host has a path to the second gateway.
    SeenByHost(ReservationKey),
}

/// The registrations, the reservation, and the writes of the machines that have joined.
#[derive(Debug, Default)]
pub struct Reservations {
    processes: BTreeMap<HostId, Process>,
    registered: BTreeSet<(ReservationKey, u64)>,
    /// Whether the device is reserved.
    pub is_reserved: bool,
    /// Whether writes wait in the device's queue, or in the host's. By default half do each.
    pub queues_in_device: Option<bool>,
    /// A machine that has no barrier and takes no locks. It writes under its host's registration.
    pub ungated: Option<HostId>,
    /// The host whose second path leads to a gateway that no preempt reaches.
    pub split: Option<Split>,
    /// No preempt ends.
    pub preempts_hang: bool,
    writes: BTreeMap<u64, Write>,
    /// The proofs that leaders have accepted.
    pub proofs: Vec<Preempt>,
    /// Writes that the device has refused or aborted.
    pub conflicts: u64,
    /// The first write that landed after its node was proven fenced.
    pub violation: Option<String>,
}

impl Reservations {
    /// Makes the machine a process of the host with this key, whose barrier is closed.
    pub fn join(&mut self, machine: HostId, key: ReservationKey) {
        let (barrier, locks) = Default::default();
        self.processes.insert(machine, Process { key, barrier, locks, writer: None });
    }

    /// The machine's view of its host.
    pub fn host(&mut self, machine: HostId) -> SimulatedHost<'_> {
        SimulatedHost { key: self.processes[&machine].key, machine, all: self }
    }

    /// Sets the node for which the machine writes from now on.
    pub fn set_writer(&mut self, machine: HostId, writer: Option<Writer>) {
        self.processes.entry(machine).and_modify(|process| process.writer = writer);
    }

    /// The number of paths that are registered with this key.
    #[must_use]
    pub fn paths(&self, key: ReservationKey) -> usize {
        self.registered.iter().filter(|(registered, _)| *registered == key).count()
    }

    /// Removes a key from all paths. Returns whether it was registered.
    pub fn remove(&mut self, key: ReservationKey, aborts: bool) -> bool {
        let was_registered = self.paths(key) > 0;
        self.registered.retain(|(registered, _)| *registered != key);
        self.is_reserved &= !self.registered.is_empty();
        for write in self.writes.values_mut().filter(|write| write.key == key) {
            // What a dead host has sent cannot wait for its next boot to register.
            let is_queued = write.stage == Stage::Accepted || write.machine.is_none();
            if aborts && was_registered && is_queued {
                write.stage = Stage::Aborted;
            }
        }
        was_registered
    }

    /// Replaces one of a host's paths by a new one, which is not registered.
    pub fn replace_path(&mut self, key: ReservationKey) {
        if self.paths(key) == PATHS.len() {
            self.registered.remove(&(key, PATHS[0]));
        }
    }

    /// Drops the reservation and all registrations.
    pub fn clear(&mut self) {
        self.registered.clear();
        self.is_reserved = false;
    }

    fn is_allowed(&self, id: u64, key: ReservationKey) -> bool {
        let is_split = matches!(self.split,
            Some(Split::SeenAfterPreempt(split) | Split::SeenByHost(split)) if split == key);
        !self.is_reserved || is_split || self.registered.contains(&(key, id % PATHS.len() as u64))
    }

    /// Passes a write, a discard or a flush to its machine's barrier.
    pub fn submit(&mut self, id: u64, machine: HostId, is_harmless: bool) {
        let Some(&Process { key, writer, .. }) = self.processes.get(&machine) else { return };
        let (machine, writer) = (Some(machine), writer.filter(|_| !is_harmless));
        self.writes.insert(id, Write { machine, key, writer, stage: Stage::Held, waits: 0 });
        self.send(id);
    }

    fn barrier(&mut self, id: u64) -> Option<&mut BarrierState> {
        let machine = self.writes.get(&id)?.machine.filter(|it| Some(*it) != self.ungated)?;
        Some(&mut self.processes.get_mut(&machine)?.barrier)
    }

    fn set_stage(&mut self, id: u64, stage: Stage) {
        self.writes.entry(id).and_modify(|write| write.stage = stage);
    }

    fn send(&mut self, id: u64) {
        let is_in_device = self.queues_in_device.unwrap_or(id % 4 < 2);
        let is_accepted = is_in_device && self.is_allowed(id, self.writes[&id].key);
        let is_ungated = self.ungated.is_some() && self.writes[&id].machine == self.ungated;
        let without_barrier = if is_ungated { Passage::Open } else { Passage::Fail };
        let stage = match self.barrier(id).map_or(without_barrier, BarrierState::begin) {
            Passage::Open if is_accepted => Stage::Accepted,
            Passage::Open => Stage::Sent,
            Passage::Hold => Stage::Held,
            Passage::Fail => Stage::Failed,
        };
        self.set_stage(id, stage);
    }

    /// Whether the request waits at its process's write barrier.
    #[must_use]
    pub fn is_held(&self, id: u64) -> bool {
        self.writes.get(&id).is_some_and(|write| write.stage == Stage::Held)
    }

    /// Whether the request would take effect now.
    #[must_use]
    pub fn may_land(&self, id: u64) -> bool {
        self.writes.get(&id).is_none_or(|write| match write.stage {
            Stage::Accepted => true,
            Stage::Sent => self.is_allowed(id, write.key),
            Stage::Held | Stage::Aborted | Stage::Failed => false,
        })
    }

    /// Decides the fate of a request whose time to land has come.
    pub fn land(&mut self, id: u64) -> Fate {
        let Some(&Write { key, writer, stage, waits, .. }) = self.writes.get(&id) else {
            return Fate::Lands;
        };
        if self.may_land(id) {
            let covers = |proof: &&Preempt| match writer.filter(|_| proof.key == key) {
                Some(Writer::Client(client)) => client <= proof.client,
                Some(Writer::Leader(round)) => round <= proof.round,
                None => false,
            };
            if let Some(proof) = self.proofs.iter().find(covers) {
                self.violation
                    .get_or_insert(format!("request {id} of {writer:?} lands after {proof:?}"));
            }
            return Fate::Lands;
        }
        match stage {
            Stage::Failed => return Fate::Fails,
            Stage::Held => self.send(id),
            Stage::Sent | Stage::Accepted | Stage::Aborted => {
                self.conflicts += 1;
                let is_repeated = self.barrier(id).is_some_and(|barrier| barrier.end(true));
                self.set_stage(id, if is_repeated { Stage::Held } else { Stage::Failed });
            }
        }
        self.writes.entry(id).and_modify(|write| write.waits += 1);
        Fate::Waits(Duration::from_millis(if waits < 200 { 10 } else { 300 }))
    }

    /// Handles the completion of a request.
    pub fn finish(&mut self, id: u64) {
        let has_passed = |write: &Write| !matches!(write.stage, Stage::Held | Stage::Failed);
        if self.writes.get(&id).is_some_and(has_passed) {
            let _ = self.barrier(id).map(|barrier| barrier.end(false));
        }
        self.writes.remove(&id);
    }

    /// Handles a crash, which ends the process's locks and closes its barrier.
    pub fn crash(&mut self, machine: HostId) {
        if let Some(&Process { key, .. }) = self.processes.get(&machine) {
            self.join(machine, key);
        }
        for write in self.writes.values_mut() {
            write.machine.take_if(|own| *own == machine);
        }
    }
}

/// The error of a command that the device refuses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Conflict;

/// One machine's view of its host.
pub struct SimulatedHost<'r> {
    all: &'r mut Reservations,
    machine: HostId,
    key: ReservationKey,
}

impl SimulatedHost<'_> {
    fn process(&mut self) -> &mut Process {
        self.all.processes.get_mut(&self.machine).expect("the machine has joined")
    }

    fn check_sender(&self) -> Result<(), Conflict> {
        if self.all.paths(self.key) > 0 { Ok(()) } else { Err(Conflict) }
    }
}

impl Host for SimulatedHost<'_> {
    type Error = Conflict;

    fn barrier<R>(&mut self, act: impl FnOnce(&mut BarrierState) -> R) -> R {
        act(&mut self.process().barrier)
    }

    fn lock(&mut self, lock: Lock) -> bool {
        let excluded_by: &[Lock] = match lock {
            Lock::Writer => &[Lock::Exclusive],
            Lock::Exclusive => &[Lock::Exclusive, Lock::Writer],
            Lock::Registrar | Lock::Yield => &[lock],
            Lock::Hold => &[],
        };
        let is_free = !excluded_by.iter().any(|other| self.is_locked(*other));
        self.process().locks.extend(is_free.then_some(lock));
        is_free
    }

    fn unlock(&mut self, lock: Lock) {
        self.process().locks.remove(&lock);
    }

    fn is_locked(&mut self, lock: Lock) -> bool {
        self.all.processes.iter().any(|(machine, process)| {
            *machine != self.machine && process.key == self.key && process.locks.contains(&lock)
        })
    }

    fn is_registered(&mut self, _: bool) -> Result<bool, Conflict> {
        Ok(self.all.paths(self.key) == PATHS.len())
    }

    fn has_one_state(&mut self) -> bool {
        self.all.split != Some(Split::SeenByHost(self.key))
    }

    fn register(&mut self) -> Result<(), Conflict> {
        self.all.registered.extend(PATHS.map(|path| (self.key, path)));
        Ok(())
    }

    fn reserve(&mut self) -> Result<(), Conflict> {
        self.check_sender().map(|()| self.all.is_reserved = true)
    }

    fn preempt(&mut self, key: ReservationKey, aborts: bool) -> Result<bool, Conflict> {
        self.check_sender().map(|()| self.all.remove(key, aborts))
    }

    fn verify_excluded(&mut self, key: ReservationKey) -> Result<(), Conflict> {
        if self.all.split == Some(Split::SeenAfterPreempt(key)) { Err(Conflict) } else { Ok(()) }
    }
}
