//! Aborting operations: on a signal, on an error, or when the mount ends.

use super::slots::{Park, PendingAnswer, Stage};
use crate::client::fs::Context;
use crate::client::mount::{Mount, context};
use crate::client::op::{Op, OpError, Reply};
use crate::lock::client::{Class, OpId};
use outrider_hal::Instant;

/// Read failures after which an operation is aborted even though it has made changes.
const FAILURES_MAX: u8 = 5;

impl Mount<'_> {
    /// Aborts interrupted requests whose delay has expired. This needs no lease or server, since
    /// neither may return.
    pub(in crate::client::mount) fn step_signals(&mut self, now: Instant) {
        let is_stalled = !self.may_submit();
        while let Some(at) = self
            .ops
            .slots
            .overdue(now, |body| body.task.abort_result(&body.request.op, is_stalled).is_some())
        {
            let mut cx = context!(self, now, at as u32);
            let body = self.ops.slots.body(at);
            let ending = body.task.abort_result(&body.request.op, is_stalled);
            let result = match body.request.op {
                // Its wait for the figures of a project has a time limit.
                Op::Statfs { .. } if body.unleased => Ok(Reply::Statfs(cx.volume)),
                _ => ending.expect("overdue checked this"),
            };
            self.fs.end_task(&mut cx, &mut body.task);
            body.unleased = true;
            self.wake_busy(at, None);
            self.ops.set_answer(at, PendingAnswer::Done(result));
        }
    }

    /// Fails an operation if it has changed nothing. Otherwise it is retried later, and abandoned
    /// midway if that keeps failing. Each of its changes is crash-safe, so the result is
    /// consistent.
    pub(in crate::client::mount) fn fail(&mut self, now: Instant, at: usize, error: OpError) {
        let mut cx = context!(self, now, at as u32);
        let body = self.ops.slots.body(at);
        if body.task.skip_loading() {
            return self.ops.slots.set_stage(at, Stage::Ready);
        }
        body.failures += u8::from(error == OpError::Io);
        if body.task.has_changed() && body.failures < FAILURES_MAX {
            let later = now.plus(self.config.timing.retry);
            return self.ops.slots.set_stage(at, Stage::Parked(Park::Until(later)));
        }
        self.fs.end_task(&mut cx, &mut body.task);
        self.finish(at, Err(error));
    }

    /// Fails all operations, except those with platform or device I/O in flight, which end on its
    /// completion.
    pub(in crate::client::mount) fn fail_all(&mut self, now: Instant) {
        self.ops.zeroing.abandon();
        self.end_zeroing();
        while let Some(at) = self.ops.slots.next_to_zero() {
            self.ops.slots.body(at).zero = None;
            self.ops.slots.set_stage(at, Stage::Ready);
        }
        while let Some(at) = self.ops.slots.oldest(|stage| match stage {
            Stage::Free | Stage::Answering | Stage::Transferring | Stage::CheckingAccess => false,
            Stage::Parked(park) => *park != Park::Zeroing,
            Stage::Ready => true,
        }) {
            let mut cx = context!(self, now, at as u32);
            let body = self.ops.slots.body(at);
            self.fs.end_task(&mut cx, &mut body.task);
            match body.deletes {
                Some(_) => _ = self.ops.slots.end(at),
                None => self.ops.set_answer(at, PendingAnswer::Done(Err(OpError::Io))),
            }
        }
    }
}
