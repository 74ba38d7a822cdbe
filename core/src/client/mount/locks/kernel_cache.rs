//! Kernel cache coherence: the TTLs of replies, and ESTALE retries that avoid invalidation
//! deadlocks.
//!
//! # Invariants
//!
//! * Data with a TTL was read in the attempt that built the reply, under locks that are held when
//!   the attempt ends: a dentry under its directory's lock, attributes under their inode's.
//! * A reply that is built before an invalidation or a lease expiry, and delivered after it, has no
//!   TTL.
//! * Attributes get no TTL if their request waited for a lock. The request may predate the last
//!   invalidation; the kernel then keeps its existing attributes. After a second invalidation
//!   before its next request it would keep them again, when they are stale.
//! * Invalidating a dentry needs the directory's inode lock. A thread that holds it to change names
//!   may wait for a cluster lock, whose holder waits for an invalidation in the same way. So while
//!   a directory's dentries are being invalidated, an operation that would change names in it,
//!   waits for a lock and has changed nothing fails with ESTALE. Linux then walks the path again
//!   and repeats the call, but only once: so a thread gets no second ESTALE until one of its
//!   name-changing calls has ended. Its path walk, which holds no directory lock yet, waits for the
//!   invalidation to end. Otherwise it could take the directory lock between two dentries. A wait
//!   for an announcement of quotas counts as one for a lock.
//! * A request that a page invalidation waits for gets a slot, even if all others wait for their
//!   locks.

use super::Locking;
use crate::client::acl::AclKind;
use crate::client::mount::Mount;
use crate::client::mount::slots::{Body, Park, Stage};
use crate::client::op::{EntryReader, Op, OpError, Reply, ReplyTtl, Request, WriteAt};
use crate::format::Ino;
use crate::format::handover::{ImportError, Sink, Tag, known, narrow};
use crate::lock::client::LockClient;
use crate::lock::client::kernel_cache::{BRIEF, Invalidation};
use crate::mutant::{Mutant, is_active};
use core::time::Duration;
use heapless::Deque;
use outrider_hal::Instant;

/// A thread that has not retried its call within this time never will.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The directories in which an operation changes names.
type Dirs = [Option<Ino>; 2];

/// Threads whose call failed with ESTALE, and that have used their one retry.
#[derive(Debug, Default)]
pub(super) struct StaleRetries(Deque<StaleRetry, 64>);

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
}

fn is_invalidating(locks: &LockClient<'_>, now: Instant, dirs: &Dirs) -> bool {
    dirs.iter().flatten().any(|dir| locks.is_invalidating_entries(now, &locks.lock_of(*dir)))
}

impl Locking {
    /// Records that the thread's call has used its one retry.
    pub(crate) fn expect_retry(&mut self, now: Instant, pid: u32) {
        // While the list is full, every request counts as a possible retry.
        let _ = self.retries.0.push_back(StaleRetry { pid, at: now, from: None });
    }

    /// Exports the threads that have used their retry.
    pub(crate) fn export_retries(&self, sink: &mut Sink<'_>) {
        self.retries.0.iter().for_each(|it| sink(Tag::StaleRetry, &[it.pid.into(), it.at.0]));
    }

    /// Imports one of them.
    pub(crate) fn import_retry(&mut self, fields: &[u64]) -> Result<(), ImportError> {
        let [pid, at] = known(fields)?;
        self.expect_retry(Instant(at), narrow(pid)?);
        Ok(())
    }

    /// Handles a finished request. If it was a retry, its thread may get ESTALE again.
    pub(crate) fn end_retry(&mut self, request: &Request<&mut [u8]>) {
        if self.retries.0.is_empty() {
            return;
        }
        // A repeated CREATE whose name exists by now arrives as OPEN.
        if request.op.changed_dirs() != [None; 2] || matches!(request.op, Op::Open { .. }) {
            self.retries.0.retain(|retry| retry.pid != request.caller.pid);
        }
    }
}

impl Mount<'_> {
    /// Whether a page invalidation may wait for this operation: it writes pages back, or the kernel
    /// blocks write-back during it. It never waits for its inode's lock.
    pub(crate) fn blocks_page_invalidation(&self, op: &Op) -> bool {
        let ino = match op {
            Op::Write { ino, at: WriteAt::Mapped(_), .. } => ino,
            Op::Setattr { ino, set, .. } if set.size.is_some() => ino,
            _ => return false,
        };
        self.engine.locks.may_have_dirty_pages(&self.engine.locks.lock_of(*ino))
            && !is_active(Mutant::NoSlotForPages)
    }

    /// Fails with ESTALE the operations that an invalidation would wait for, and that may in turn
    /// wait for it.
    pub(crate) fn step_stale_retries(&mut self, now: Instant) {
        self.locking.retries.expire(now);
        let locks = &self.engine.locks;
        self.engine.slots.wake(
            |park| matches!(park, Park::Invalidation(dirs) if !is_invalidating(locks, now, dirs)),
        );
        if is_active(Mutant::StaleNotAnswered)
            || !self.engine.locks.is_invalidating_any_entries(now)
        {
            return;
        }
        while !self.locking.retries.0.is_full()
            && let Some(at) = self.invalidation_blocker(now)
        {
            let request = &self.engine.slots.body(at).request;
            let retry = StaleRetry {
                pid: request.caller.pid,
                at: now,
                from: Some(request.op.changed_dirs()),
            };
            self.engine.end_task(now, at);
            self.finish(at, Err(OpError::Stale));
            self.locking.retries.0.push_back(retry).expect("the queue is not full");
        }
    }

    /// Parks a new request if it starts the path walk of an ESTALE retry.
    pub(crate) fn delay_retry(&mut self, at: usize) {
        let Body { request, task, .. } = self.engine.slots.body(at);
        let pid = request.caller.pid;
        if pid != 0 && !self.locking.retries.has(pid) && !self.locking.retries.0.is_full() {
            task.mark_first_attempt();
        }
        let walks = matches!(request.op, Op::Getattr { .. } | Op::Lookup { .. });
        let retry = self.locking.retries.0.iter_mut().find(|at| at.pid == request.caller.pid);
        if let Some(dirs) = retry.and_then(|retry| retry.from.take())
            && walks
            && !is_active(Mutant::RetriedInInvalidation)
        {
            self.engine.slots.set_stage(at, Stage::Parked(Park::Invalidation(dirs)));
        }
    }

    /// The thread whose name-changing call the kernel will retry after this result.
    pub(crate) fn retrying_thread(
        &mut self,
        at: usize,
        result: &Result<Reply, OpError>,
    ) -> Option<u32> {
        let request = &self.engine.slots.body(at).request;
        let is_repeated = *result == Err(OpError::Stale) && request.op.changed_dirs() != [None; 2];
        (is_repeated && request.caller.pid != 0).then_some(request.caller.pid)
    }

    /// A waiting operation that must fail with ESTALE.
    fn invalidation_blocker(&self, now: Instant) -> Option<usize> {
        let blocks = |body: &Body<'_>| self.blocks_invalidation(now, body);
        self.engine.slots.waits_for_lock(blocks).or_else(|| {
            let tickets = self.engine.fs.accounts.announcements;
            if tickets.done == tickets.asked || is_active(Mutant::AnnouncerKeepsDirectory) {
                return None;
            }
            self.engine
                .slots
                .waits_for_account(|body| self.engine.fs.is_announcing(&body.task) && blocks(body))
        })
    }

    fn blocks_invalidation(&self, now: Instant, body: &Body<'_>) -> bool {
        body.deletes.is_none()
            && is_invalidating(&self.engine.locks, now, &body.request.op.changed_dirs())
            && body.task.abort_result(&body.request.op, false) == Some(Err(OpError::Interrupted))
            // Threads that the platform cannot identify share pid 0, so one of them could be
            // refused twice. The invalidation then waits for the TTL instead.
            && body.request.caller.pid != 0
            && !self.locking.retries.has(body.request.caller.pid)
    }

    /// The next invalidation of the kernel's caches under a lock. Poll it after each
    /// [`poll_answer`](Self::poll_answer).
    pub fn poll_invalidation(&mut self) -> Option<Invalidation> {
        if self.is_handing_over() {
            return None;
        }
        self.engine
            .locks
            .poll_invalidation()
            .inspect(|invalidation| self.trace_invalidation_started(invalidation))
    }

    /// Reports that all threads have applied the replies that this invalidation covers.
    pub fn replies_applied(&mut self, now: Instant, invalidation: &Invalidation) {
        self.engine.locks.replies_applied(now, invalidation);
    }

    /// Completes an invalidation.
    pub fn invalidated(&mut self, now: Instant, invalidation: &Invalidation) {
        self.trace_invalidation_finished(now, invalidation);
        self.engine.locks.invalidated(now, invalidation);
    }

    /// Reports that the kernel caches nothing, because the file system is unmounted.
    pub fn all_invalidated(&mut self, now: Instant) {
        self.engine.locks.all_invalidated(now);
    }

    /// The TTLs for the result of the attempt that has just ended.
    pub(crate) fn reply_ttl(
        &mut self,
        now: Instant,
        at: usize,
        result: &Result<Reply, OpError>,
    ) -> ReplyTtl {
        let invalidations = Some(self.engine.locks.invalidations());
        let (locks, body) = (&mut self.engine.locks, self.engine.slots.body(at));
        let mut last = None;
        let mut may = |ino: Ino| {
            let name = locks.lock_of(ino);
            // The entries of a listing mostly have the lock of the one before.
            if let Some((_, ttl)) = last.filter(|(lock, _)| *lock == name) {
                return ttl;
            }
            locks.note_thread(&name, body.request.caller.pid);
            let ttl = match body.request.op {
                Op::Readdir { .. } if self.engine.fs.is_descending() => {
                    locks.grant_listing_ttl(now, &name)
                }
                Op::Getattr { .. } => locks.grant_getattr_ttl(now, &name),
                _ => locks.grant_ttl(now, &name),
            };
            last = Some((name, ttl));
            ttl
        };
        let (names, attributes) = match (&body.request.op, result) {
            (
                Op::Lookup { dir, .. }
                | Op::Mkdir { dir, .. }
                | Op::Mknod { dir, .. }
                | Op::Symlink { dir, .. }
                | Op::Link { dir, .. },
                Ok(Reply::Entry(attr)),
            ) => (may(*dir), may(attr.ino)),
            (Op::Lookup { dir, .. }, Err(OpError::NotFound)) => (may(*dir), Duration::ZERO),
            // The file that it has truncated may have been unlinked meanwhile.
            (Op::Create { .. }, Ok(Reply::Created(attr, _))) if body.task.has_resized() => {
                (Duration::ZERO, may(attr.ino))
            }
            (Op::Create { dir, .. }, Ok(Reply::Created(attr, _))) => (may(*dir), may(attr.ino)),
            (Op::Getattr { .. } | Op::Setattr { .. }, Ok(Reply::Attr(attr))) => {
                (Duration::ZERO, may(attr.ino))
            }
            (Op::Readdir { ino, plus: true, .. }, Ok(Reply::Bytes)) => {
                let op_buffer = body.request.buffer.as_ref();
                let list = op_buffer.map_or(&[][..], |op_buffer| &op_buffer.buf[..op_buffer.len]);
                let names = may(*ino);
                (names, EntryReader::new(list).fold(names, |all, entry| all.min(may(entry.ino))))
            }
            (_, _) => (Duration::ZERO, Duration::ZERO),
        };
        let attributes = if body.has_awaited_lock { Duration::ZERO } else { attributes };
        let names = if names > BRIEF { names } else { Duration::ZERO };
        if let Op::Getxattr { ino, name } = &body.request.op
            && body.request.caller.checked
            && AclKind::of(name.name()).is_some()
        {
            self.engine.locks.cache_acl(now, &self.engine.locks.lock_of(*ino));
        }
        if let Op::Readdir { ino, .. } = body.request.op
            && body.request.caller.checked
            && !is_active(Mutant::ListingNotInvalidated)
        {
            self.engine.locks.cache_acl(now, &self.engine.locks.lock_of(ino));
        }
        let epochs = match result {
            Ok(Reply::Entry(attr) | Reply::Created(attr, _) | Reply::Attr(attr)) => {
                self.engine.locks.epochs(&self.engine.locks.lock_of(attr.ino))
            }
            _ => None,
        };
        let grant = epochs.map(|epochs| epochs.since).unwrap_or_default();
        let is_prompt = epochs.is_some() && !body.has_awaited_lock;
        ReplyTtl {
            names,
            attributes,
            invalidations,
            grant,
            is_prompt,
            file_state: body.task.file_state(),
            renamed: body.task.renamed(),
        }
    }
}
