//! The mount's part in a freeze of the volume: it commits everything, and then writes nothing.
//!
//! ```text
//!            Quiesce          no page can be dirty             all committed
//!   Running --------> Pages ----------------------> Draining ---------------> Stopping
//!      ^                                                                         |
//!      |  from any phase: Unfreeze, the timeout, or a new leader                 | no write in
//!      +---------------------------------------------------------------- Quiet <-+ flight: answer
//! ```
//!
//! Pages come first, because their write-back needs ordinary writes to proceed.
//!
//! # Invariants
//!
//! * While the mount is quiet, it has no dirty item or page, and no write in flight on the device
//!   or in the platform. It submits none.
//! * An operation that is held back has changed nothing, and holds no lock or claim. So it delays
//!   no reader on any host, and a signal can end it. An operation that has begun to change
//!   something runs to its end.
//! * The mount confirms a freeze only if it is still quiet when the leader ends it.
//! * The freeze ends at its timeout, with or without a leader.

use super::Mount;
use super::slots::{Park, PendingAnswer, Stage};
use crate::client::op::{Op, Reply};
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{ClientAnswer, Outcome};
use crate::mutant::{Mutant, is_active};
use crate::net::Ticket;
use crate::node::More;
use core::time::Duration;
use outrider_hal::{BlockOp, Instant};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum Phase {
    #[default]
    Running,
    /// The kernel writes back and drops the pages that it could dirty, and gets no new ones.
    Pages,
    /// No change begins. Those in progress end, and are committed.
    Draining,
    /// No write is submitted. Those of a compaction may be in flight.
    Stopping,
    Quiet,
}

/// The state of a freeze.
#[derive(Debug, Default)]
pub(super) struct Freeze {
    phase: Phase,
    /// The time at which it ends.
    until: Instant,
    /// The leader's request, until it is answered.
    asked: Option<Ticket>,
    /// The mount's writes in flight, counted at all times.
    writes: u32,
}

fn is_write(op: &BlockOp<'_>) -> bool {
    !matches!(op, BlockOp::Read(..) | BlockOp::Flush)
}

impl Freeze {
    pub(super) fn on_submitted(&mut self, op: &BlockOp<'_>) {
        self.writes += u32::from(is_write(op));
    }

    pub(super) fn on_completed(&mut self, op: &BlockOp<'_>) {
        self.writes -= u32::from(is_write(op));
    }

    /// Whether the mount may submit writes.
    pub(super) fn allows_writes(&self) -> bool {
        self.phase < Phase::Stopping
    }

    /// Whether dirty items are to be committed at once.
    pub(super) fn is_draining(&self) -> bool {
        self.phase == Phase::Draining && !is_active(Mutant::FreezeBeforeCommit)
    }

    /// The time at which the freeze ends by itself.
    pub(super) fn deadline(&self) -> Option<Instant> {
        (self.phase != Phase::Running).then_some(self.until)
    }
}

impl Mount<'_> {
    /// Whether the volume is frozen, or a freeze is being reached.
    #[must_use]
    pub fn is_freezing(&self) -> bool {
        self.freeze.phase != Phase::Running
    }

    /// Handles the leader's request to stop writing for at most `ms` milliseconds.
    pub(super) fn on_quiesce(&mut self, now: Instant, ticket: Ticket, ms: u64) {
        self.end_freeze();
        if self.shutdown.quiescing {
            let leaves = Outcome::Failed(ErrorCode::Stopping, None);
            let _ = self.link.leader.session.answer(ticket, &leaves);
            return;
        }
        self.link.leader.session.recorded(ticket);
        (self.freeze.phase, self.freeze.asked) = (Phase::Pages, Some(ticket));
        self.freeze.until = now.plus(Duration::from_millis(ms.min(u32::MAX.into())));
        self.engine.slots.pause_deletions(true);
    }

    /// Handles the end of the freeze, and answers whether it held until now.
    pub(super) fn on_unfreeze(&mut self, ticket: Ticket) {
        let outcome = match self.freeze.phase == Phase::Quiet {
            true => Outcome::Done(ClientAnswer::Unfreeze),
            false => Outcome::Failed(ErrorCode::Stale, None),
        };
        self.end_freeze();
        let _ = self.link.leader.session.answer(ticket, &outcome);
    }

    /// Ends the freeze of an earlier leader, whose request needs no answer.
    pub(super) fn forget_freeze(&mut self) {
        self.freeze.asked = None;
        self.end_freeze();
    }

    fn end_freeze(&mut self) {
        if let Some(ticket) = self.freeze.asked.take() {
            let busy = Outcome::Failed(ErrorCode::Busy, None);
            let _ = self.link.leader.session.answer(ticket, &busy);
        }
        self.freeze.phase = Phase::Running;
        self.engine.slots.pause_deletions(false);
        self.engine.slots.wake(|park| *park == Park::Frozen);
    }

    /// Advances the freeze.
    pub(super) fn step_freeze(&mut self, now: Instant) -> More {
        match self.freeze.phase {
            Phase::Running => return More::No,
            _ if self.has_ended() => self.forget_freeze(),
            _ if self.freeze.until <= now => self.end_freeze(),
            Phase::Pages => {
                let is_idle = self.hold_back_all(now);
                let has_pages = !is_active(Mutant::FreezeIgnoresPages)
                    && self.engine.locks.write_back_pages(now);
                if has_pages || !is_idle {
                    return More::No;
                }
                self.freeze.phase = Phase::Draining;
            }
            Phase::Draining => {
                if !self.hold_back_all(now) || !self.is_committed() {
                    return More::No;
                }
                self.freeze.phase = Phase::Stopping;
            }
            Phase::Stopping if self.freeze.writes == 0 => {
                self.freeze.phase = Phase::Quiet;
                if let Some(ticket) = self.freeze.asked.take() {
                    let quiet = Outcome::Done(ClientAnswer::Quiesce);
                    let _ = self.link.leader.session.answer(ticket, &quiet);
                }
            }
            Phase::Stopping | Phase::Quiet => return More::No,
        }
        More::Yes
    }

    fn is_committed(&self) -> bool {
        (!self.engine.is_dirty() || is_active(Mutant::FreezeBeforeCommit))
            && self.engine.transactions.is_idle()
            && !self.engine.journal.is_writing()
            && !self.engine.has_write_behind
    }

    /// Holds back every operation that must wait for the thaw and can. Returns whether no other is
    /// left.
    fn hold_back_all(&mut self, now: Instant) -> bool {
        let mut is_idle = true;
        for at in 0..self.engine.slots.high_water() {
            is_idle &= match self.engine.slots.stage(at) {
                Stage::Free | Stage::Parked(Park::Frozen) => true,
                _ if !self.conflicts_with_freeze(at) => true,
                Stage::Answering => {
                    matches!(self.engine.slots.body(at).answer, Some(PendingAnswer::Done(_)))
                }
                Stage::Transferring | Stage::CheckingAccess | Stage::Parked(Park::Zeroing) => false,
                Stage::Ready | Stage::Parked(_) => self.hold_back(now, at),
            };
        }
        is_idle
    }

    /// Whether the operation must not be in progress at the end of the current phase.
    fn conflicts_with_freeze(&mut self, at: usize) -> bool {
        let body = self.engine.slots.body(at);
        match self.freeze.phase {
            Phase::Running => false,
            // It refuses them.
            _ if self.engine.config.read_only => false,
            _ if matches!(body.request.op, Op::ReadPages { stores: true, .. }) => true,
            Phase::Pages => false,
            Phase::Quiet if is_active(Mutant::FrozenMountWrites) => false,
            Phase::Draining | Phase::Stopping | Phase::Quiet => {
                body.deletes.is_some() || self.engine.fs.may_change(&body.request.op)
            }
        }
    }

    /// Makes an operation wait for the thaw, if it must and has changed nothing. Returns whether it
    /// did. An update of the access time is dropped instead, because a reader waits for it.
    pub(super) fn hold_back(&mut self, now: Instant, at: usize) -> bool {
        if !self.conflicts_with_freeze(at) {
            return false;
        }
        let body = self.engine.slots.body(at);
        if body.deletes.is_some() || !body.task.can_restart(&body.request.op) {
            return false;
        }
        self.engine.end_task(now, at);
        if matches!(self.engine.slots.body(at).request.op, Op::UpdateAtime { .. }) {
            self.engine.slots.finish(at, Ok(Reply::Empty));
            return true;
        }
        self.engine.slots.wake_busy(at, None);
        let body = self.engine.slots.body(at);
        body.task.restart();
        // Like a wait for a lock, this one may outlast an invalidation of the kernel's caches.
        body.has_awaited_lock = true;
        self.engine.slots.set_stage(at, Stage::Parked(Park::Frozen));
        true
    }
}
