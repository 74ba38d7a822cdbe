//! Operations that end before they are over: for a signal, for an error, or with the mount.

use super::slots::{Park, Say, Stage};
use crate::client::fs::Context;
use crate::client::mount::{Mount, context};
use crate::client::op::OpError;
use crate::lock::client::{Class, OpId};
use outrider_hal::Instant;

/// Times that something must fail to be read until an operation that has changed something ends.
const FAILURES_MAX: u8 = 5;

impl Mount<'_> {
    /// Ends what a signal has met, and what is not over in time: also without a lease or a server,
    /// as these may not come back.
    pub(in crate::client::mount) fn step_signals(&mut self, now: Instant) {
        let hopeless = !self.may_submit();
        while let Some(at) =
            self.slots.overdue(now, |body| body.task.ending(&body.request.op, hopeless).is_some())
        {
            let mut cx = context!(self, now, at as u32);
            let body = self.slots.body(at);
            let ending = body.task.ending(&body.request.op, hopeless);
            let result = ending.expect("that was looked at");
            self.fs.give_up(&mut cx, &mut body.task);
            body.unleased = true;
            self.wake_busy(at, None);
            self.say(at, Say::Done(result));
        }
    }

    /// Ends an operation with this error if it has changed nothing; else it is tried again later,
    /// and ends where it is if that doesn't help: as after a crash, which each change allows for.
    pub(in crate::client::mount) fn fail(&mut self, now: Instant, at: usize, error: OpError) {
        let mut cx = context!(self, now, at as u32);
        let body = self.slots.body(at);
        body.failures += u8::from(error == OpError::Io);
        if body.task.has_changed() && body.failures < FAILURES_MAX {
            let later = now.plus(self.config.timing.retry);
            return self.slots.stand(at, Stage::Parked(Park::Until(later)));
        }
        self.fs.give_up(&mut cx, &mut body.task);
        self.finish(at, Err(error));
    }

    /// Ends all operations with an error, but those that the platform or the device has a part in:
    /// these end when they come back.
    pub(in crate::client::mount) fn fail_all(&mut self, now: Instant) {
        self.zeroing.abandon();
        self.end_zeroing();
        while let Some(at) = self.slots.next_to_zero() {
            self.slots.body(at).zero = None;
            self.slots.stand(at, Stage::Ready);
        }
        while let Some(at) = self.slots.oldest(|stage| match stage {
            Stage::Free | Stage::Said | Stage::Moving | Stage::Asking => false,
            Stage::Parked(park) => *park != Park::Zeroing,
            Stage::Ready => true,
        }) {
            let mut cx = context!(self, now, at as u32);
            let body = self.slots.body(at);
            self.fs.give_up(&mut cx, &mut body.task);
            match body.deletes {
                Some(_) => _ = self.slots.end(at),
                None => self.say(at, Say::Done(Err(OpError::Io))),
            }
        }
    }
}
