//! The mount's report of its trouble, which the leader keeps for `outrider status`: requests and
//! revocations that make no progress, and calls that keep failing for lack of space.
//!
//! An operation progresses when it changes an item, or goes on to another read or transfer. A retry
//! is no progress. Requests that wait for a file lock or for offline data have no slot.
//!
//! # Invariants
//!
//! * A mount without trouble sends nothing.
//! * There is no timer: the session's heartbeats cause enough steps.
//! * An `idle_ms` grows by at most [`GAP_MAX`] for a time in which the mount is paused or has no
//!   leader, and not during a freeze. Those are conditions of their own.
//! * The report is only displayed; no decision depends on it.

use super::conditions::Conditions;
use super::engine::Engine;
use super::link::Link;
use super::names::{awaited_name, describe_op};
use super::slots::{Body, Park, Stage};
use crate::client::fs::{Step, Wait};
use crate::client::op::{Op, OpError, Reply, WriteAt};
use crate::format::Ino;
use crate::format::wire::message::{ClientRequest, TroubleRecord};
use crate::mutant;
use core::mem::{Discriminant, discriminant, replace};
use core::time::Duration;
use outrider_hal::Instant;
use zerocopy::FromZeros;

/// The least time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The most time between two checks that counts.
const GAP_MAX: Duration = Duration::from_secs(5);
/// Work is stalled after this time without progress.
const STALLED_MS: u32 = 60_000;
/// Failures for lack of space are reported from this number on, if they span [`SETTLING_TIME`].
const REFUSALS_MIN: u32 = 3;
/// A shorter lack of space is not reported, and a shorter relief does not end one.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// A series of such failures ends after this time without one. A job may run once a minute.
const REFUSALS_TTL: Duration = Duration::from_secs(90);

/// A call that fails this soon after a bad read is taken to have failed by it.
pub(super) const BAD_READ_TTL: Duration = Duration::from_secs(5);

/// A series of calls that have failed for lack of space.
struct Refusals {
    count: u32,
    first_at: Instant,
    last_at: Instant,
    /// The operation and the inode of the last one.
    op: Discriminant<Op>,
    ino: Option<Ino>,
    /// Such an operation has succeeded since.
    is_relieved: bool,
}

impl Refusals {
    fn has_ended(&self, now: Instant) -> bool {
        now.since(self.last_at) >= if self.is_relieved { SETTLING_TIME } else { REFUSALS_TTL }
    }
}

/// The part of a mount that reports its trouble.
#[derive(Default)]
pub(super) struct Trouble {
    checked_at: Instant,
    /// The number of metadata reads at that time.
    reads: u64,
    /// A background task had then been idle for more than [`GAP_MAX`].
    is_background_idle: bool,
    refusals: Option<Refusals>,
    /// The last report that was sent was not empty.
    is_reported: bool,
    /// When the mount last met a bad block, or the leader judged one.
    bad_read_at: Option<Instant>,
}

/// Notes whether an attempt has made progress. `edits` is the count of edits before it.
#[inline]
pub(super) fn on_attempt(at: usize, step: &Step, edits: u64, engine: &mut Engine<'_>) {
    if matches!(
        step,
        Step::Done(_) | Step::Transfer(_) | Step::Wait(Wait::Fill { .. } | Wait::Copy)
    ) || engine.items.edits() != edits
    {
        mutant!(StallHiddenByOthers => for other in 0..engine.slots.high_water() {
            engine.slots.body(other).idle_ms = 0;
        });
        let body = engine.slots.body(at);
        body.idle_ms = 0;
        let op = &body.request.op;
        let is_writeback = matches!(op, Op::Write { at: WriteAt::Mapped(_), .. });
        engine.locks.note_progress(|| body.deletes.or(op.subject()), is_writeback);
    }
}

impl Trouble {
    /// Notes the result of an operation.
    #[inline]
    pub(super) fn on_finished(
        &mut self,
        now: Instant,
        body: &Body<'_>,
        result: &Result<Reply, OpError>,
    ) {
        let op = discriminant(&body.request.op);
        match (result, &mut self.refusals) {
            (Ok(_), Some(series)) => series.is_relieved |= series.op == op,
            // The mount adds checksums by itself, if there is space.
            _ if body.deletes.is_some() || matches!(body.request.op, Op::Checksums(_)) => {}
            // Otherwise any user could degrade the volume.
            _ if body.is_oversized => {}
            (Err(OpError::NoSpace), series) => {
                let (count, first_at) = series
                    .as_ref()
                    .map_or((1, now), |it| (it.count.saturating_add(1), it.first_at));
                let ino = body.request.op.subject();
                *series =
                    Some(Refusals { count, first_at, last_at: now, op, ino, is_relieved: false });
            }
            _ => {}
        }
    }

    /// Notes that a read has met a bad block, of which the leader is told.
    pub(super) fn on_bad_read(&mut self, now: Instant) {
        self.bad_read_at = Some(now);
    }

    /// Whether there has just been such a read.
    pub(super) fn has_bad_read(&self, now: Instant) -> bool {
        self.bad_read_at.is_some_and(|at| now.since(at) < BAD_READ_TTL)
    }

    /// Checks for trouble and reports it, if that is due. The session is up.
    pub(super) fn step(
        &mut self,
        now: Instant,
        mount: Conditions,
        engine: &mut Engine<'_>,
        link: &mut Link<'_>,
    ) {
        if now < self.checked_at.plus(CHECK_INTERVAL) || !mount.is_operating {
            return;
        }
        let gap = now.since(replace(&mut self.checked_at, now)).min(GAP_MAX);
        let gap_ms = if mount.is_freezing { 0 } else { gap.as_millis() as u32 };
        let mut report = TroubleRecord::new_zeroed();
        self.check_requests(gap_ms, mount, engine, &mut report);
        check_revocations(gap_ms, engine, &mut report);
        self.check_refusals(now, &mut report);
        if (self.is_reported || !report.is_empty())
            && link.send(&ClientRequest::ReportTrouble(&report))
        {
            self.is_reported = !report.is_empty();
        }
    }

    fn check_requests(
        &mut self,
        gap_ms: u32,
        mount: Conditions,
        engine: &mut Engine<'_>,
        report: &mut TroubleRecord,
    ) {
        let reads = engine.reader.counters().reads;
        let has_read = replace(&mut self.reads, reads) != reads;
        let was_background_idle = replace(&mut self.is_background_idle, false);
        for at in 0..engine.slots.high_water() {
            let stage = engine.slots.stage(at);
            let is_excused = match stage {
                Stage::Free => continue,
                Stage::Parked(Park::Watch { .. }) => true,
                // The reader does their work.
                Stage::Parked(Park::Reading | Park::Feed { .. }) => has_read,
                // A request that has the inode either progresses, or is reported itself.
                Stage::Parked(Park::Busy) => {
                    engine.fs.is_claimed(engine.slots.awaited(at)) && !was_background_idle
                }
                Stage::Parked(_)
                | Stage::Ready
                | Stage::Answering
                | Stage::Transferring
                | Stage::CheckingAccess => false,
            };
            let body = engine.slots.body(at);
            body.idle_ms = if is_excused { 0 } else { body.idle_ms.saturating_add(gap_ms) };
            if body.deletes.is_some() {
                self.is_background_idle |= u128::from(body.idle_ms) > GAP_MAX.as_millis();
            } else if body.idle_ms >= STALLED_MS {
                add_request(body, awaited_name(stage, mount.may_submit), report);
            }
        }
    }

    fn check_refusals(&mut self, now: Instant, report: &mut TroubleRecord) {
        self.refusals.take_if(|series| series.has_ended(now));
        if let Some(series) = &self.refusals
            && series.count >= REFUSALS_MIN
            && series.last_at.since(series.first_at) >= SETTLING_TIME
        {
            report.refusals = series.count.into();
            report.refusal_ms = (now.since(series.last_at).as_millis() as u32).into();
            report.refusal_ino = series.ino.map_or(0, |ino| ino.0).into();
        }
    }
}

fn add_request(body: &Body<'_>, awaited: Option<&str>, report: &mut TroubleRecord) {
    report.requests += 1;
    if body.idle_ms > report.request_ms.get() {
        let (operation, ino) = describe_op(&body.request.op);
        report.request_ms = body.idle_ms.into();
        report.request_ino = ino.map_or(0, |ino| ino.0).into();
        report.pid = body.request.caller.pid.into();
        report.operation = TroubleRecord::name(operation);
        report.awaited = TroubleRecord::name(awaited.unwrap_or("other-request"));
    }
}

fn check_revocations(gap_ms: u32, engine: &mut Engine<'_>, report: &mut TroubleRecord) {
    engine.locks.age_revocations(gap_ms, |revocation, idle_ms| {
        report.revocations += u32::from(idle_ms >= STALLED_MS);
        if idle_ms >= STALLED_MS.max(report.revocation_ms.get()) {
            report.revocation_ms = idle_ms.into();
            report.phase = TroubleRecord::name(revocation.phase.name());
            report.lock = revocation.lock.start().into();
        }
    });
}
