//! Freezes at random times, beside the other workloads and the faults.
//!
//! # Invariants
//!
//! * If a thaw succeeds, no write or discard beyond the quorum blocks was in flight from the answer
//!   to its freeze until the thaw was requested. A write that an earlier leader had left in flight
//!   is exempt: it lands in blocks that no root refers to.

use super::Setup;
use crate::check::Checker;
use crate::scenario::operator::{AdminRequest, Operator};
use crate::sim::platform::Platform;
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::format::BlockNo;
use outrider_core::format::layout::EVICTION_EPOCH_BLKNO;
use outrider_core::format::wire::Kind;
use outrider_core::format::wire::message::{ClientRequest, FreezeRequest, FreezeResult};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// Counter of freezes whose thaw has succeeded.
pub const HELD: &str = "freezes that held";

/// The operator gives up on an answer after this time.
const ANSWER_TIMEOUT: Duration = SECOND.saturating_mul(4);

/// What the checker and the workload share.
#[derive(Default)]
struct Watch {
    /// While the volume should be frozen: the servers' writes that were in flight at the start.
    exempt: Option<Vec<(HostId, BlockNo)>>,
    /// A write during the last freeze.
    written: Option<(HostId, BlockNo)>,
    violation: Option<String>,
    held: u64,
}

#[derive(Clone, Default)]
struct Shared(Rc<RefCell<Watch>>);

#[derive(Clone, Copy)]
enum Stage {
    Idle,
    /// The answer to this request is awaited until this time.
    Asked(Kind, Time),
    Frozen,
}

/// The workload. It adds its operator and its checker to the world.
pub(super) struct Freezes {
    setup: Setup,
    rng: Rng,
    operator: Option<HostId>,
    stage: Stage,
    token: u64,
    watch: Shared,
}

fn writes(world: &World) -> impl Iterator<Item = (HostId, BlockNo)> + '_ {
    let discards = world.disk().discards().map(|(host, blocks)| (host, BlockNo(blocks.start)));
    let all = world.disk().writes().chain(discards);
    all.filter(|(host, blkno)| *blkno >= EVICTION_EPOCH_BLKNO && !world.is_on_copy(*host))
}

impl Freezes {
    pub(super) fn add_to(world: &mut World, setup: Setup) {
        let (rng, watch) = (setup.rng("freeze times"), Shared::default());
        world.add_workload(Freezes {
            setup,
            rng,
            operator: None,
            stage: Stage::Idle,
            token: 0,
            watch,
        });
    }

    fn ask(&mut self, world: &mut World, operator: HostId, request: ClientRequest<'static>) {
        let kind =
            if matches!(request, ClientRequest::Thaw(_)) { Kind::Thaw } else { Kind::Freeze };
        self.stage = match world.with(operator, |at: &mut Operator, _| at.ask(request)) {
            Some(()) => Stage::Asked(kind, world.now().plus(ANSWER_TIMEOUT)),
            None => Stage::Idle,
        };
    }

    /// Handles a successful freeze or thaw. Returns the time until the next request.
    fn on_done(&mut self, world: &World, kind: Kind) -> Duration {
        let watch = &mut *self.watch.0.borrow_mut();
        if kind == Kind::Freeze {
            let by_server = |(host, _): &(HostId, _)| world.guest::<Platform>(*host).is_none();
            (watch.exempt, watch.written) = (Some(writes(world).filter(by_server).collect()), None);
            self.stage = Stage::Frozen;
            return self.setup.pause(&mut self.rng, MILLI, 2 * SECOND);
        }
        watch.held += 1;
        if let Some((host, blkno)) = watch.written {
            watch.violation = Some(format!("{host} wrote block {blkno} in a freeze that held"));
        }
        self.setup.pause(&mut self.rng, MILLI, 6 * SECOND)
    }
}

impl Workload for Freezes {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        let Some(operator) = self.operator else {
            let program =
                AdminRequest { volume: self.setup.volume, request: ClientRequest::Status };
            self.operator = Some(world.add_host("operator", program));
            world.add_checker(self.watch.clone());
            return Some(self.rng.span(2 * SECOND, 3 * SECOND));
        };
        match self.stage {
            Stage::Idle if self.setup.is_over(world) => {
                // Its host may reboot, and then connects again.
                world.with(operator, Operator::hang_up);
                return Some(SECOND);
            }
            Stage::Idle => {
                self.token += 1;
                let timeout_ms = self.rng.span(100 * MILLI, 5 * SECOND).as_millis() as u32;
                let request = FreezeRequest { token: self.token, timeout_ms };
                self.ask(world, operator, ClientRequest::Freeze(request));
            }
            Stage::Frozen => {
                self.watch.0.borrow_mut().exempt = None;
                self.ask(world, operator, ClientRequest::Thaw(self.token));
            }
            Stage::Asked(kind, until) => {
                let report = world.guest(operator).and_then(|at: &Operator| at.report);
                let report = report.filter(|(answered, _)| *answered == kind);
                if report.is_some() || until <= world.now() {
                    self.stage = Stage::Idle;
                    return Some(match report.map(|(_, report)| report.result) {
                        Some(FreezeResult::Done) => self.on_done(world, kind),
                        _ => self.rng.span(200 * MILLI, 2 * SECOND),
                    });
                }
            }
        }
        Some(10 * MILLI)
    }
}

impl Checker for Shared {
    fn name(&self) -> &'static str {
        "freezes"
    }

    fn after_step(&mut self, world: &World, _: HostId) -> Result<(), String> {
        let watch = &mut *self.0.borrow_mut();
        if let Some(exempt) = &watch.exempt {
            watch.written = watch.written.or(writes(world).find(|write| !exempt.contains(write)));
        }
        watch.violation.take().map_or(Ok(()), Err)
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        vec![(HELD, self.0.borrow().held)]
    }
}
