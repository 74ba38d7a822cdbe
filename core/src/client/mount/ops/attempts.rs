//! Operation attempts: runs each ready operation until it finishes or has to wait.

use super::Ops;
use super::slots::{Park, PendingAnswer, Stage};
use super::tag_scans::AWAITS_READER;
use crate::client::fs::{Context, Step, Wait};
use crate::client::mount::{Mount, context};
use crate::client::op::query::Query;
use crate::client::op::quota::QuotaOp;
use crate::client::op::{self, Op, OpError};
use crate::format::Ino;
use crate::lock::client::{Class, OpId};
use crate::mutant::{Mutant, is_active};
use crate::node::More;
use outrider_hal::Instant;

/// Operation attempts per step.
pub(super) const ATTEMPTS_PER_STEP: u32 = 64;

impl Ops<'_> {
    /// Queues an operation's answer for the platform.
    pub(in crate::client::mount) fn set_answer(&mut self, at: usize, answer: PendingAnswer) {
        self.slots.body(at).answer = Some(answer);
        self.slots.set_stage(at, Stage::Answering);
    }

    fn park(&mut self, at: usize, wait: Wait) {
        // These waits may outlast an invalidation of the kernel's caches.
        self.slots.body(at).has_awaited_lock |= matches!(wait, Wait::Lock(_) | Wait::Fence);
        let park = match wait {
            Wait::Fill { at, range, asked } => Park::Fill { at, range, asked },
            Wait::Durable => Park::Durable,
            Wait::Synced { data_only } => Park::Synced { data_only },
            Wait::Snapshot => Park::Snapshot,
            Wait::Lock(_) => Park::Lock,
            Wait::Busy(ino) => return self.slots.park_busy(at, ino),
            Wait::Inos(_) => Park::Inos,
            Wait::Blocks => Park::Blocks,
            Wait::Account => Park::Account,
            Wait::Declared => Park::Declared,
            Wait::Fence => Park::Fence,
            Wait::Space(_) => unreachable!("handled by await_space"),
        };
        self.slots.set_stage(at, Stage::Parked(park));
    }
}

impl Mount<'_> {
    /// Runs the ready operations. If any ran, another step is needed: it may wait for another
    /// component, or have released something that one waits for.
    pub(in crate::client::mount) fn step_operations(&mut self, now: Instant) -> More {
        self.ops.fast_streak = 0;
        self.step_lock_waiters(now);
        self.step_zeroing();
        self.ops.slots.wake(|park| matches!(park, Park::Until(at) if *at <= now));
        let mut more = More::No;
        for _ in 0..ATTEMPTS_PER_STEP {
            let Some(at) = self.ops.slots.start_oldest_ready() else { break };
            self.run(now, at);
            self.trace_wait(now, at);
            more = More::Yes;
        }
        more
    }

    /// Whether an operation is ready to run.
    pub(in crate::client::mount) fn has_ready(&self) -> bool {
        self.may_submit() && self.ops.slots.oldest_ready().is_some()
    }

    /// Runs one attempt of an operation.
    pub(super) fn run(&mut self, now: Instant, at: usize) {
        self.counters.runs += 1;
        if self.hold_back(now, at) {
            return;
        }
        let mut cx = context!(self, now, at as u32);
        let body = self.ops.slots.body(at);
        if let (None, Op::Query(Query::Walk { .. })) = (body.deletes, &body.request.op) {
            return self.run_walk(at);
        }
        if let Op::Query(Query::Waiters { .. } | Query::Refuse(_) | Query::AwaitWaiters { .. }) =
            body.request.op
        {
            return self.run_waiter_query(now, at);
        }
        if let Op::Quota(QuotaOp::List { .. }) = body.request.op {
            return self.run_listing(at);
        }
        if body.deletes.is_none() && self.config.read_only && body.request.op.writes() {
            return self.finish(at, Err(OpError::ReadOnly));
        }
        let step = match self.fs.is_announcing(&body.task) {
            true => Step::Wait(Wait::Account),
            false => self.fs.run(&mut cx, &mut body.task, &mut body.request),
        };
        body.has_awaited_lock |=
            self.fs.begin_recheck(&mut cx, &mut body.task, &body.request.op, self.link.is_up());
        self.wake_busy(at, if let Step::Wait(Wait::Busy(ino)) = step { Some(ino) } else { None });
        match step {
            Step::Done(Err(OpError::Offline(_))) if is_active(Mutant::WaiterKeepsSlot) => {
                self.ops.slots.body(at).task.restart();
                let later = now.plus(self.config.timing.retry);
                self.ops.slots.set_stage(at, Stage::Parked(Park::Until(later)));
            }
            // No agent can stage into a snapshot.
            Step::Done(Err(OpError::Offline(_))) if self.snapshot.is_some() => {
                self.finish(at, Err(OpError::NoData));
            }
            Step::Done(Ok(_)) if self.next_tag_scan(at).is_some() => {
                self.ops.slots.set_stage(at, AWAITS_READER);
            }
            Step::Done(result) => {
                self.ops.waiters.watch.note_result(&self.ops.slots.body(at).request.op, &result);
                self.ops.slots.body(at).ttl = self.reply_ttl(now, at, &result);
                let retrier = self.retrying_thread(at, &result);
                self.finish(at, result);
                retrier.into_iter().for_each(|pid| self.locking.expect_retry(now, pid));
            }
            Step::Wait(Wait::Space(blocks)) => self.await_space(now, at, blocks),
            Step::Wait(wait) => self.ops.park(at, wait),
            Step::Transfer(transfer) => self.ops.set_answer(at, PendingAnswer::Transfer(transfer)),
            Step::Ask(question) => self.ops.set_answer(at, PendingAnswer::Ask(question)),
            Step::Zero(extent) => {
                self.ops.slots.body(at).zero = Some(extent);
                self.ops.slots.set_stage(at, Stage::Parked(Park::Zeroing));
            }
        }
    }

    /// Wakes waiters for inodes after an operation has run or was aborted; `blocked_on` is the
    /// inode that it now waits for.
    ///
    /// Releasing an inode wakes only the oldest waiter, which passes a baton to the next when it
    /// has run. The baton stops at a waiter that is blocked by a claim, whose release starts a new
    /// one. So a release costs no more attempts than there are operations that can proceed.
    pub(in crate::client::mount) fn wake_busy(&mut self, at: usize, blocked_on: Option<Ino>) {
        while let Some(ino) = self.ops.slots.body(at).task.poll_released() {
            self.ops.slots.wake_busy(ino, 0);
        }
        if let Some((ino, age)) = self.ops.slots.take_baton(at)
            && !(blocked_on == Some(ino) && self.fs.is_claimed(ino))
            && !is_active(Mutant::WakeupNotPassedOn)
        {
            self.ops.slots.wake_busy(ino, age);
        }
    }

    /// Completes an operation, which no longer holds anything.
    pub(in crate::client::mount) fn finish(
        &mut self,
        at: usize,
        result: Result<op::Reply, OpError>,
    ) {
        self.locking.end_retry(&self.ops.slots.body(at).request);
        self.wake_busy(at, None);
        match self.ops.slots.body(at).deletes {
            None => self.ops.set_answer(at, PendingAnswer::Done(result)),
            // If the deletion has failed, the orphan scan will find the inode.
            Some(ino) => {
                let is_done = result == Ok(op::Reply::Count(1));
                match self.ops.slots.body(at).task.confirms_orphan() {
                    true => self.orphans.on_confirmed(ino, is_done),
                    false => self.counters.deleted += u64::from(is_done),
                }
                self.ops.slots.end(at);
            }
        }
    }

    /// Wakes or fails the operations whose lock waits have ended.
    pub(super) fn step_lock_waiters(&mut self, now: Instant) {
        while let Some((op, result)) = self.locks.poll_ready() {
            let at = op.0 as usize;
            if !matches!(self.ops.slots.stage(at), Stage::Parked(Park::Lock)) {
                continue;
            }
            match result {
                Ok(()) => self.ops.slots.set_stage(at, Stage::Ready),
                Err(_) => self.fail(now, at, OpError::Again),
            }
        }
    }
}
