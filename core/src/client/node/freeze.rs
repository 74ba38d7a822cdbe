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
//! Pages come first, because their write-back needs ordinary writes to proceed. After the request
//! `WriteBack`, the mount answers at the end of that phase, and stays in it until `Quiesce`.
//!
//! # Invariants
//!
//! * While the mount is quiet, it has no dirty item or page, and no write in flight on the device
//!   or in the platform. It submits none.
//! * An operation that is held back has changed nothing, and holds no lock or claim. So it delays
//!   no reader on any host, and a signal can end it. An operation that has begun to change
//!   something runs to its end, except that a long deletion or truncation pauses.
//! * A page read whose transfer has begun runs to its end too: an invalidation waits for it.
//! * The mount confirms a freeze only if it is still quiet when the leader ends it.
//! * The freeze ends at its timeout, with or without a leader.

use super::conditions::Conditions;
use super::engine::Engine;
use super::link::Link;
use super::ops::aborts;
use super::slots::{Park, PendingAnswer, Stage};
use crate::client::op::{Op, Reply};
use crate::format::wire::message::ClientAnswer;
use crate::format::wire::{ErrorCode, Kind};
use crate::mutant;
use crate::net::Ticket;
use crate::node::Next;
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

/// The part of a mount that freezes.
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
        mutant!(FreezeBeforeCommit => return false);
        self.phase == Phase::Draining
    }

    /// Whether the volume is frozen, or a freeze is being reached.
    pub(super) fn is_active(&self) -> bool {
        self.phase != Phase::Running
    }

    /// Handles the leader's request to stop writing, or only to write back its pages, for at most
    /// `ms` milliseconds.
    pub(super) fn on_quiesce(
        &mut self,
        now: Instant,
        ticket: Ticket,
        ms: u64,
        mount: Conditions,
        engine: &mut Engine<'_>,
        link: &mut Link<'_>,
    ) {
        self.end(engine, link);
        if mount.is_quiescing {
            link.answer(ticket, Err(ErrorCode::Stopping));
            return;
        }
        (self.phase, self.asked) = (Phase::Pages, Some(ticket));
        self.until = now.plus(Duration::from_millis(ms.min(u32::MAX.into())));
        engine.slots.pause_deletions(true);
    }

    /// Handles the end of the freeze, and answers whether it held until now.
    pub(super) fn on_unfreeze(
        &mut self,
        ticket: Ticket,
        engine: &mut Engine<'_>,
        link: &mut Link<'_>,
    ) {
        let outcome = match self.phase == Phase::Quiet {
            true => Ok(ClientAnswer::Unfreeze),
            false => Err(ErrorCode::Stale),
        };
        self.end(engine, link);
        link.answer(ticket, outcome);
    }

    /// Ends the freeze of an earlier leader, whose request needs no answer.
    pub(super) fn forget(&mut self, engine: &mut Engine<'_>, link: &mut Link<'_>) {
        self.asked = None;
        self.end(engine, link);
    }

    fn end(&mut self, engine: &mut Engine<'_>, link: &mut Link<'_>) {
        if let Some(ticket) = self.asked.take() {
            link.answer(ticket, Err(ErrorCode::Busy));
        }
        self.phase = Phase::Running;
        engine.slots.pause_deletions(false);
        engine.slots.wake(|park| *park == Park::Frozen);
    }

    /// Advances the freeze.
    pub(super) fn step(
        &mut self,
        now: Instant,
        mount: Conditions,
        engine: &mut Engine<'_>,
        link: &mut Link<'_>,
    ) -> Next {
        match self.phase {
            Phase::Running => return Next::Idle,
            _ if mount.has_ended() => self.forget(engine, link),
            _ if self.until <= now => self.end(engine, link),
            Phase::Pages if self.asked.is_none() => return Next::At(self.until),
            Phase::Pages => {
                let is_idle = self.hold_back_all(now, engine);
                mutant!(FreezeIgnoresPages if is_idle => {
                    self.end_pages(link);
                    return Next::Again;
                });
                let has_pages = engine.locks.write_back_pages(now);
                if has_pages || !is_idle {
                    return Next::At(self.until);
                }
                self.end_pages(link);
            }
            Phase::Draining => {
                if !self.hold_back_all(now, engine) || !is_committed(engine) {
                    return Next::At(self.until);
                }
                self.phase = Phase::Stopping;
            }
            Phase::Stopping if self.writes == 0 => {
                self.phase = Phase::Quiet;
                if let Some(ticket) = self.asked.take() {
                    link.answer(ticket, Ok(ClientAnswer::Quiesce));
                }
            }
            Phase::Stopping | Phase::Quiet => return Next::At(self.until),
        }
        Next::Again
    }

    /// Called when no page can be dirty.
    fn end_pages(&mut self, link: &mut Link<'_>) {
        match self.asked.take_if(|ticket| ticket.kind() == Kind::WriteBack) {
            Some(ticket) => link.answer(ticket, Ok(ClientAnswer::WriteBack)),
            None => self.phase = Phase::Draining,
        }
    }

    /// Holds back every operation that must wait for the thaw and can. Returns whether no other is
    /// left.
    fn hold_back_all(&self, now: Instant, engine: &mut Engine<'_>) -> bool {
        let mut is_idle = true;
        for at in 0..engine.slots.high_water() {
            is_idle &= match engine.slots.stage(at) {
                Stage::Free | Stage::Parked(Park::Frozen) => true,
                _ if !self.conflicts(at, engine) => true,
                Stage::Answering => {
                    matches!(engine.slots.body(at).answer, Some(PendingAnswer::Done(_)))
                }
                Stage::Transferring | Stage::CheckingAccess => false,
                Stage::Ready | Stage::Parked(_) => self.hold_back(now, at, engine),
            };
        }
        is_idle
    }

    /// Whether the operation must not be in progress at the end of the current phase.
    fn conflicts(&self, at: usize, engine: &mut Engine<'_>) -> bool {
        let body = engine.slots.body(at);
        match self.phase {
            Phase::Running => false,
            // It refuses them.
            _ if engine.config.read_only => false,
            _ if matches!(body.request.op, Op::ReadPages { stores: true, .. }) => true,
            Phase::Pages => false,
            Phase::Draining | Phase::Stopping | Phase::Quiet => {
                mutant!(FrozenMountWrites if self.phase == Phase::Quiet => return false);
                body.deletes.is_some() || engine.fs.may_change(&body.request.op)
            }
        }
    }

    /// Makes an operation wait for the thaw, if it must and has changed nothing. Returns whether it
    /// did. An update of the access time is dropped instead, because a reader waits for it.
    pub(super) fn hold_back(&self, now: Instant, at: usize, engine: &mut Engine<'_>) -> bool {
        if !self.conflicts(at, engine) {
            return false;
        }
        let body = engine.slots.body(at);
        if body.task.is_long_removal() {
            engine.pause_task(now, at);
            engine.slots.wake_busy(at, None);
            engine.slots.set_stage(at, Stage::Parked(Park::Frozen));
            return true;
        }
        let op = &body.request.op;
        if matches!(op, Op::UpdateAtime { .. }) && body.task.can_restart(op) {
            engine.end_task(now, at);
            engine.slots.finish(at, Ok(Reply::Empty));
            return true;
        }
        aborts::try_restart(now, at, Stage::Parked(Park::Frozen), engine)
    }
}

fn is_committed(engine: &Engine<'_>) -> bool {
    let is_dirty = engine.is_dirty();
    mutant!(FreezeBeforeCommit => let is_dirty = false);
    let has_marks = !engine.fs.marks.is_empty();
    mutant!(MarkOutlivesFreeze => let has_marks = false);
    !is_dirty
        && !has_marks
        && !engine.locks.needs_commit()
        && engine.transactions.is_idle()
        && !engine.journal.is_writing()
        && !engine.has_write_behind
}
