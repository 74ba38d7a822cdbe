//! ESTALE retries, which avoid deadlocks of invalidations.
//!
//! # Invariants
//!
//! * Invalidating a dentry needs the directory's inode lock. A thread that holds it to change names
//!   may wait for a cluster lock, whose holder waits for an invalidation in the same way. So while
//!   a directory's dentries are being invalidated, an operation that would change names in it,
//!   waits for a lock and has changed nothing fails with ESTALE. Linux then walks the path again
//!   and repeats the call, but only once: so a thread gets no second ESTALE until one of its
//!   name-changing calls has ended. Its path walk, which holds no directory lock yet, waits for the
//!   invalidation to end. Otherwise it could take the directory lock between two dentries. A wait
//!   for an announcement of quotas counts as one for a lock.
//! * A call that Linux does not [repeat](Request::is_repeatable) never fails for that reason. It
//!   may still use a lock whose dentries are being invalidated. If it needs another, the
//!   invalidation waits for the TTL.

use crate::client::node::engine::Engine;
use crate::client::node::slots::{Body, Park, Stage};
use crate::client::op::{Op, OpError, Reply, Request};
use crate::format::Ino;
use crate::format::reload::{Record, Sink};
use crate::lock::client::LockClient;
use crate::mutant;
use core::time::Duration;
use heapless::Deque;
use outrider_hal::Instant;

/// A thread that has not retried its call within this time never will.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The directories in which an operation changes names.
type Dirs = [Option<Ino>; 2];

/// Threads whose call failed with ESTALE, and that have used their one retry.
#[derive(Debug, Default)]
pub(crate) struct StaleRetries(Deque<StaleRetry, 64>);

#[derive(Debug)]
struct StaleRetry {
    pid: u32,
    at: Instant,
    /// The call's directories, until the thread's next request.
    from: Option<Dirs>,
}

impl StaleRetries {
    fn has(&self, pid: u32) -> bool {
        self.0.iter().any(|retry| retry.pid == pid)
    }

    fn expire(&mut self, now: Instant) {
        while self.0.front().is_some_and(|retry| retry.at.plus(RETRY_TIMEOUT) <= now) {
            self.0.pop_front();
        }
    }

    /// Records that the thread's call has used its one retry.
    pub(crate) fn expect_retry(&mut self, now: Instant, pid: u32) {
        // While the list is full, every request counts as a possible retry.
        let _ = self.0.push_back(StaleRetry { pid, at: now, from: None });
    }

    /// Saves the threads that have used their retry.
    pub(crate) fn save(&self, sink: &mut Sink<'_>) {
        self.0.iter().for_each(|it| sink(Record::StaleRetry { pid: it.pid, at: it.at }));
    }

    /// Handles a finished request. If it was a retry, its thread may get ESTALE again, unless the
    /// kernel will repeat the call after this result.
    pub(crate) fn on_finished(
        &mut self,
        now: Instant,
        request: &Request<&mut [u8]>,
        result: &Result<Reply, OpError>,
    ) {
        let (pid, changes_names) = (request.caller.pid, request.op.changed_dirs() != [None; 2]);
        // A repeated CREATE whose name exists by now arrives as OPEN.
        if changes_names || matches!(request.op, Op::Open { .. }) {
            self.0.retain(|retry| retry.pid != pid);
        }
        if changes_names && pid != 0 && request.is_repeatable() && *result == Err(OpError::Stale) {
            self.expect_retry(now, pid);
        }
    }

    /// Fails with ESTALE the operations that an invalidation would wait for, and that may in turn
    /// wait for it.
    pub(crate) fn step(&mut self, now: Instant, engine: &mut Engine<'_>) {
        self.expire(now);
        let locks = &engine.locks;
        engine.slots.wake(
            |park| matches!(park, Park::Invalidation(dirs) if !is_invalidating(locks, now, dirs)),
        );
        mutant!(StaleNotAnswered => return);
        if !engine.locks.is_invalidating_any_entries(now) {
            return;
        }
        while !self.0.is_full()
            && let Some(at) = self.invalidation_blocker(now, engine)
        {
            let request = &engine.slots.body(at).request;
            let retry = StaleRetry {
                pid: request.caller.pid,
                at: now,
                from: Some(request.op.changed_dirs()),
            };
            engine.end_task(now, at);
            engine.slots.finish(at, Err(OpError::Stale));
            self.0.push_back(retry).expect("the queue is not full");
        }
    }

    /// Parks a new request if it starts the path walk of an ESTALE retry.
    pub(crate) fn delay_retry(&mut self, at: usize, engine: &mut Engine<'_>) {
        let Body { request, task, .. } = engine.slots.body(at);
        let pid = request.caller.pid;
        if pid != 0 && request.is_repeatable() && !self.has(pid) && !self.0.is_full() {
            task.mark_first_attempt();
        }
        let walks = matches!(request.op, Op::Getattr { .. } | Op::Lookup { .. });
        let retry = self.0.iter_mut().find(|at| at.pid == request.caller.pid);
        if let Some(dirs) = retry.and_then(|retry| retry.from.take())
            && walks
        {
            mutant!(RetriedInInvalidation => return);
            engine.slots.set_stage(at, Stage::Parked(Park::Invalidation(dirs)));
        }
    }

    /// A waiting operation that must fail with ESTALE.
    fn invalidation_blocker(&self, now: Instant, engine: &Engine<'_>) -> Option<usize> {
        let blocks = |body: &Body<'_>| self.blocks_invalidation(now, body, engine);
        engine.slots.waits_for_lock(blocks).or_else(|| {
            mutant!(AnnouncerKeepsDirectory => return None);
            let tickets = engine.fs.accounts.announcements;
            if tickets.done == tickets.asked {
                return None;
            }
            engine
                .slots
                .waits_for_account(|body| engine.fs.is_announcing(&body.task) && blocks(body))
        })
    }

    fn blocks_invalidation(&self, now: Instant, body: &Body<'_>, engine: &Engine<'_>) -> bool {
        body.deletes.is_none()
            && body.request.is_repeatable()
            && is_invalidating(&engine.locks, now, &body.request.op.changed_dirs())
            && body.task.abort_result(&body.request.op, false) == Some(Err(OpError::Interrupted))
            // Threads that the platform cannot identify share pid 0, so one of them could be
            // refused twice. The invalidation then waits for the TTL instead.
            && body.request.caller.pid != 0
            && !self.has(body.request.caller.pid)
    }
}

fn is_invalidating(locks: &LockClient<'_>, now: Instant, dirs: &Dirs) -> bool {
    dirs.iter().flatten().any(|dir| locks.is_invalidating_entries(now, &locks.lock_of(*dir)))
}
