//! Aborting operations: on a signal, when the mount ends, or to start them again.

use crate::client::node::conditions::Conditions;
use crate::client::node::engine::Engine;
use crate::client::node::orphans::Orphans;
use crate::client::node::slots::{Park, PendingAnswer, Stage};
use crate::client::op::{Op, OpError, Reply};
use crate::lock::client::OpId;
use crate::mutant;
use outrider_hal::Instant;

/// Aborts interrupted requests whose delay has expired. This needs no lease or server, since
/// neither may return.
pub(crate) fn end_interrupted(now: Instant, mount: Conditions, engine: &mut Engine<'_>) {
    let is_stalled = !mount.may_submit;
    while let Some(at) = engine
        .slots
        .overdue(now, |body| body.task.abort_result(&body.request.op, is_stalled).is_some())
    {
        let body = engine.slots.body(at);
        let ending = body.task.abort_result(&body.request.op, is_stalled);
        let result = match body.request.op {
            // Its wait for the figures of a project has a time limit.
            Op::Statfs { .. } if body.unleased => Ok(Reply::Statfs(engine.space)),
            _ => ending.expect("overdue checked this"),
        };
        body.unleased = true;
        engine.end_task(now, at);
        engine.slots.finish(at, result);
    }
}

/// Fails all operations, except those with platform I/O in flight, which end on its
/// completion.
pub(crate) fn fail_all(now: Instant, engine: &mut Engine<'_>) {
    while let Some(at) = engine.slots.oldest(|stage| match stage {
        Stage::Free | Stage::Answering | Stage::Transferring | Stage::CheckingAccess => false,
        Stage::Ready | Stage::Parked(_) => true,
    }) {
        engine.end_task(now, at);
        match engine.slots.body(at).deletes {
            Some(_) => _ = engine.slots.end(at),
            None => engine.slots.set_answer(at, PendingAnswer::Done(Err(OpError::Io))),
        }
    }
}

/// Abandons deletions and releases, which can take long, while a save is wanted. Each of their
/// changes is complete in itself, and a later scan finds what is left.
pub(crate) fn abandon_background(now: Instant, orphans: &mut Orphans, engine: &mut Engine<'_>) {
    let rests = |stage: Stage| match stage {
        Stage::Ready | Stage::Parked(_) => true,
        Stage::Free | Stage::Answering | Stage::Transferring | Stage::CheckingAccess => false,
    };
    while let Some(at) = engine.slots.find_background(rests) {
        let body = engine.slots.body(at);
        let unconfirmed = body.deletes.filter(|_| body.task.confirms_orphan());
        mutant!(AbandonedOrphanStaysQueued => let unconfirmed = None);
        if let Some(ino) = unconfirmed {
            orphans.on_confirmed(ino, false);
        }
        engine.end_task(now, at);
        engine.slots.wake_busy(at, None);
        engine.slots.end(at);
    }
}

/// Makes a request release its locks and start again from this stage, if it
/// [can](crate::client::fs::Task::can_restart). Returns whether it did.
pub(in crate::client::node) fn try_restart(
    now: Instant,
    at: usize,
    stage: Stage,
    engine: &mut Engine<'_>,
) -> bool {
    let body = engine.slots.body(at);
    if body.deletes.is_some() || !body.task.can_restart(&body.request.op) {
        return false;
    }
    engine.end_task(now, at);
    engine.slots.wake_busy(at, None);
    let body = engine.slots.body(at);
    body.task.restart();
    // Like a wait for a lock, this may outlast an invalidation of the kernel's caches.
    body.has_awaited_lock = true;
    engine.slots.set_stage(at, stage);
    true
}

/// Restarts the requests that can give up a lock from before a pause.
pub(crate) fn restart_after_pause(now: Instant, engine: &mut Engine<'_>) {
    mutant!(RequestKeepsLockAfterPause => return);
    for at in 0..engine.slots.high_water() {
        let rests = matches!(
            engine.slots.stage(at),
            Stage::Ready | Stage::Parked(Park::Fill { .. } | Park::Lock | Park::Busy)
        );
        if !rests || !engine.locks.uses_lock_from_before_pause(OpId(at as u32)) {
            continue;
        }
        let body = engine.slots.body(at);
        let holds_buffer = body.task.holds_buffer();
        mutant!(RestartKeepsBuffer => let holds_buffer = false);
        if holds_buffer && body.task.can_restart(&body.request.op) {
            // It is about to wait for its lock, which a read without a buffer may be using.
            body.unleased = true;
            engine.end_task(now, at);
            engine.slots.finish(at, Err(OpError::Restarted));
        } else if matches!(body.request.op, Op::Read { .. }) || body.task.is_at_start() {
            try_restart(now, at, Stage::Ready, engine);
        }
    }
}
