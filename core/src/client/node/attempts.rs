//! Operation attempts: runs each ready operation until it finishes or has to wait, or passes it to
//! the part that serves it.
//!
//! # The fast path
//!
//! A step visits every component, which costs more than most requests do. A platform can therefore
//! try the fast path, reply, and step while the caller wakes up.
//!
//! * It runs what a step would run next, and only under a lease that is valid at the given time.
//! * It succeeds only if the operation has an answer, and no other is ready. So no operation's wait
//!   begins with the step still to come.
//! * It succeeds at most [`STREAK_MAX`] times between two steps. That is fewer attempts than one
//!   step may make, so no component gets its turn later than it could anyway.

use super::conditions::Lifecycle;
use super::locks::kernel_cache;
use super::scans::{AWAITS_READER, Scans, next_tag_range};
use super::slots::{Park, PendingAnswer, Stage};
use super::{Mount, trouble};
use crate::client::fs::{Step, Wait};
use crate::client::op::query::Query;
use crate::client::op::quota::QuotaOp;
use crate::client::op::{self, Op, OpError};
use crate::mutant;
use crate::node::Next;
use outrider_hal::Instant;

/// Operation attempts per step.
const ATTEMPTS_PER_STEP: u32 = 64;
/// Attempts on the fast path between two steps.
const STREAK_MAX: u32 = ATTEMPTS_PER_STEP / 4;
/// Read failures after which an operation is aborted even though it has made changes.
const FAILURES_MAX: u8 = 5;

impl Mount<'_> {
    /// Runs the ready operations. If any ran, another step is needed: it may wait for another
    /// component, or have released something that one waits for.
    pub(super) fn step_operations(&mut self, now: Instant) -> Next {
        self.fast_streak = 0;
        self.step_lock_waiters(now);
        self.engine.slots.wake(|park| matches!(park, Park::Until(at) if *at <= now));
        let mut next = Next::Idle;
        for _ in 0..ATTEMPTS_PER_STEP {
            let Some(at) = self.engine.slots.start_oldest_ready() else { break };
            self.run(now, at);
            self.trace_wait(now, at);
            next = Next::Again;
        }
        next
    }

    /// Tries to run a request that was just submitted or resumed. If this returns true, it has an
    /// [answer](Self::poll_answer), and the next [`step`](crate::node::Node::step) may be put off
    /// until the platform is idle. Otherwise that step is due now.
    pub fn try_fast_path(&mut self, now: Instant) -> bool {
        let is_leased = !self.engine.locks.is_suspended(now);
        mutant!(FastPathIgnoresLease => let is_leased = true);
        let is_due = self.fast_streak >= STREAK_MAX;
        mutant!(FastPathUnbounded => let is_due = false);
        if self.membership.lifecycle() != Lifecycle::Mounted
            || !self.may_submit()
            || !is_leased
            || is_due
        {
            return false;
        }
        self.trace_changes(now);
        self.step_lock_waiters(now);
        let Some(at) = self.engine.slots.start_oldest_ready() else { return false };
        self.fast_streak += 1;
        self.run(now, at);
        self.trace_wait(now, at);
        self.engine.slots.stage(at) == Stage::Answering && !self.has_ready()
    }

    /// Whether an operation is ready to run.
    pub(super) fn has_ready(&self) -> bool {
        self.may_submit() && self.engine.slots.oldest_ready().is_some()
    }

    /// Runs one attempt of an operation.
    fn run(&mut self, now: Instant, at: usize) {
        self.engine.counters.runs += 1;
        if self.freeze.hold_back(now, at, &mut self.engine) {
            return;
        }
        match &self.engine.slots.body(at).request.op {
            Op::Query(Query::Walk { .. }) | Op::Quota(QuotaOp::List { .. }) => {
                return Scans::accept(at, &mut self.engine, &self.link);
            }
            Op::Query(Query::Waiters { .. } | Query::Refuse(_) | Query::AwaitWaiters { .. }) => {
                return self.waiters.accept_query(now, at, self.conditions(), &mut self.engine);
            }
            op if self.engine.config.read_only && op.writes() => {
                return self.finish(now, at, Err(OpError::ReadOnly));
            }
            _ => {}
        }
        let edits = self.engine.items.edits();
        let step = self.engine.attempt(now, at, self.link.is_up());
        trouble::on_attempt(at, &step, edits, &mut self.engine);
        mutant!(WaiterKeepsSlot if matches!(step, Step::Done(Err(OpError::Offline(_)))) => {
            self.engine.slots.body(at).task.restart();
            let later = self.engine.retry_time(now);
            return self.engine.slots.set_stage(at, Stage::Parked(Park::Until(later)));
        });
        match step {
            // No agent can stage into a snapshot.
            Step::Done(Err(OpError::Offline(_))) if self.serverless.is_some() => {
                self.finish(now, at, Err(OpError::NoData));
            }
            Step::Done(Ok(_)) if next_tag_range(at, &mut self.engine).is_some() => {
                self.engine.slots.set_stage(at, AWAITS_READER);
            }
            Step::Done(result) => {
                self.waiters.watch.note_result(&self.engine.slots.body(at).request.op, &result);
                self.engine.slots.body(at).ttl =
                    kernel_cache::reply_ttl(now, at, &result, &mut self.engine);
                self.finish(now, at, result);
            }
            Step::Wait(Wait::Space(blocks)) => {
                self.with_space(|space, cx| space.begin_check(now, at, blocks, cx));
            }
            Step::Wait(wait @ Wait::Lock(_)) => {
                self.profile.on_lock_wait(&self.engine.slots.body(at).task);
                self.engine.slots.park(at, wait);
            }
            Step::Wait(wait) => self.engine.slots.park(at, wait),
            Step::Transfer(transfer) => {
                self.engine.slots.set_answer(at, PendingAnswer::Transfer(transfer));
            }
            Step::Ask(question) => self.engine.slots.set_answer(at, PendingAnswer::Ask(question)),
        }
    }

    /// Completes an operation, which no longer holds anything.
    fn finish(&mut self, now: Instant, at: usize, result: Result<op::Reply, OpError>) {
        self.trouble.on_finished(now, self.engine.slots.body(at), &result);
        self.retries.on_finished(now, &self.engine.slots.body(at).request, &result);
        self.engine.slots.wake_busy(at, None);
        match self.engine.slots.body(at).deletes {
            None => self.engine.slots.set_answer(at, PendingAnswer::Done(result)),
            // If the deletion has failed, the orphan scan will find the inode.
            Some(ino) => {
                let is_done = result == Ok(op::Reply::Count(1));
                match self.engine.slots.body(at).task.confirms_orphan() {
                    true => self.orphans.on_confirmed(ino, is_done),
                    false => self.engine.counters.deleted += u64::from(is_done),
                }
                self.engine.slots.end(at);
            }
        }
    }

    /// Wakes or fails the operations whose lock waits have ended.
    fn step_lock_waiters(&mut self, now: Instant) {
        while let Some((op, result)) = self.engine.locks.poll_ready() {
            let at = op.0 as usize;
            if !matches!(self.engine.slots.stage(at), Stage::Parked(Park::Lock)) {
                continue;
            }
            match result {
                Ok(()) => self.engine.slots.set_stage(at, Stage::Ready),
                Err(_) => self.fail(now, at, OpError::Again),
            }
        }
    }

    /// Fails an operation if it has changed nothing. Otherwise it is retried later, and abandoned
    /// midway if that keeps failing. Each of its changes is crash-safe, so the result is
    /// consistent.
    pub(super) fn fail(&mut self, now: Instant, at: usize, error: OpError) {
        let body = self.engine.slots.body(at);
        if body.task.skip_loading() {
            return self.engine.slots.set_stage(at, Stage::Ready);
        }
        body.failures += u8::from(error == OpError::Io);
        if body.task.has_changed() && body.failures < FAILURES_MAX {
            let later = self.engine.retry_time(now);
            return self.engine.slots.set_stage(at, Stage::Parked(Park::Until(later)));
        }
        self.engine.end_task(now, at);
        self.finish(now, at, Err(error));
    }
}
