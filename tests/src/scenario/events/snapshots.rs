//! An operator that creates, holds and deletes snapshots at random, beside other workloads.
//!
//! It deletes them all in the end, and the world has not settled until they are gone.

use crate::check::Checker;
use crate::check::image::amended;
use crate::check::snapshots::records;
use crate::scenario::operator::{AdminRequest, Operator};
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::format::snapshots::{Snapshot, SnapshotName, SnapshotSpec, SnapshotState};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::message::{
    ClientRequest, CreateSnapshotRecord, SnapshotAction, SnapshotChange,
};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// The most snapshots at a time.
const KEPT_MAX: usize = 4;

/// A public snapshot of this name.
pub(in crate::scenario) fn spec(name: &str) -> SnapshotSpec {
    SnapshotSpec::new(SnapshotName::new(name).expect("a valid name"), 1, 0)
}

/// The request to create a snapshot.
pub(in crate::scenario) fn creation(
    spec: &SnapshotSpec,
    timeout: Duration,
) -> ClientRequest<'static> {
    let record = CreateSnapshotRecord::new(spec, timeout.as_millis() as u32);
    ClientRequest::CreateSnapshot(Box::leak(Box::new(record)))
}

/// What the operator does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::scenario) enum Duty {
    Wait,
    Create,
    /// Creates and deletes until this time, and then deletes all.
    Alternate(Time),
    DeleteAll,
    Done,
}

struct Unfinished(Rc<Cell<Duty>>);

impl Checker for Unfinished {
    fn name(&self) -> &'static str {
        "the deletion of snapshots"
    }

    fn after_step(&mut self, _: &World, _: HostId) -> Result<(), String> {
        Ok(())
    }

    fn unsettled(&self, _: &World) -> Option<String> {
        (self.0.get() != Duty::Done).then(|| "a snapshot is left".to_owned())
    }
}

/// The workload.
pub(in crate::scenario) struct Snapshotter {
    volume: Super,
    duty: Rc<Cell<Duty>>,
    operator: Option<HostId>,
    rng: Rng,
}

impl Snapshotter {
    /// Adds it. Its duty can be changed through the result.
    pub(in crate::scenario) fn add_to(
        world: &mut World,
        volume: Super,
        seed: u64,
        duty: Duty,
    ) -> Rc<Cell<Duty>> {
        let (duty, rng) = (Rc::new(Cell::new(duty)), Rng::new(seed).fork("snapshots"));
        world.add_checker(Unfinished(Rc::clone(&duty)));
        world.add_workload(Snapshotter { volume, duty: Rc::clone(&duty), operator: None, rng });
        duty
    }

    /// A deletion, or with that feature perhaps a change of the hold.
    fn change(&mut self, snapshot: &Snapshot) -> ClientRequest<'static> {
        let may_hold = self.volume.has_snapshot_holds() && self.duty.get() != Duty::DeleteAll;
        let varies = may_hold && self.rng.one_in(3);
        let (action, time_s) = match (snapshot.has_hold(1), varies) {
            (false, true) => (SnapshotAction::Hold, 2),
            (true, false) => (SnapshotAction::Release, 1),
            (false, false) | (true, true) => (SnapshotAction::Delete, 1),
        };
        ClientRequest::ChangeSnapshot(SnapshotChange { era: snapshot.era, action, time_s })
    }
}

impl Workload for Snapshotter {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        let program = AdminRequest { volume: self.volume, request: ClientRequest::Status };
        let operator = *self.operator.get_or_insert_with(|| world.add_host("operator", program));
        let image = world.disk().durable();
        let mut all = records(image, &amended(image, &self.volume));
        let is_empty = all.is_empty();
        assert!(
            all.iter().all(|it| it.state == SnapshotState::Ready || !it.has_hold(1)),
            "{all:?}"
        );
        all.retain(|it| it.state == SnapshotState::Ready);
        let (creates, deletes) = match self.duty.get() {
            Duty::Wait => (false, false),
            Duty::Create => (all.len() < KEPT_MAX, false),
            Duty::Alternate(until) if world.now() < until => {
                (all.len() as u64 <= self.rng.below(KEPT_MAX as u64), true)
            }
            // A late request may still create one.
            Duty::Alternate(_) | Duty::DeleteAll | Duty::Done => {
                self.duty.set(if is_empty { Duty::Done } else { Duty::DeleteAll });
                (false, true)
            }
        };
        let request = if creates {
            let name = format!("{:x}", self.rng.number());
            Some(creation(&spec(&name), self.rng.span(MILLI * 20, SECOND * 2)))
        } else {
            let chosen = self.rng.pick(&all).filter(|_| deletes);
            chosen.map(|it| self.change(it))
        };
        if let Some(request) = request {
            world.with(operator, |at: &mut Operator, _| at.ask(request));
        }
        Some(self.rng.span(MILLI * 100, SECOND * 2))
    }
}
