//! The calls of the platform: its requests and their answers, and the work that it does for the
//! mount. Each is passed to the engine, or to the part that it concerns.

use super::Mount;
use super::conditions::Lifecycle;
use super::locks::{file_locks, kernel_cache};
use super::slots::{Park, PendingAnswer, Stage};
use crate::client::op::archive::Awaited;
use crate::client::op::checksums::Mismatch;
use crate::client::op::{self, Answer, Handle, Op, OpError, Request, RequestId, Resume};
use crate::fair_share::LimitReached;
use crate::file_locks::FileLock;
use crate::file_locks::client::{CallId, LockCommand, RequestsFull};
use crate::format::bad_block::BadBlock;
use crate::format::extent::Extent;
use crate::format::snapshots::Snapshot;
use crate::format::wire::message::{ClientInfo, ExportRecord, Preempt, TrafficRecord, TrimRequest};
use crate::format::{BlockNo, Ino};
use crate::lock::client::kernel_cache::Invalidation;
use crate::mutant;
use crate::node::Next;
use crate::reservation::{Mode, Passage, Registration};
use core::ops::Range;
use core::time::Duration;
use outrider_hal::{Instant, IoError};

/// The time for which a request continues after a signal. Most signals are handled, by programs
/// that do not expect EINTR from files; a killed process waits no longer than this.
const INTERRUPT_DELAY: Duration = Duration::from_secs(1);

impl<'m> Mount<'m> {
    /// Accepts a request, which the next [`step`](crate::node::Node::step) starts. Returns it if
    /// its user has no slot left until another request ends, or if the mount has ended or is
    /// unmounting: see [`state`](Self::state).
    #[expect(clippy::result_large_err, reason = "there is no heap, and the caller gets it back")]
    pub fn submit(
        &mut self,
        now: Instant,
        id: RequestId,
        mut request: Request<&'m mut [u8]>,
    ) -> Result<(), Request<&'m mut [u8]>> {
        self.profile.sample(now, &self.engine, &self.link);
        if matches!(request.op, Op::Forget { .. }) {
            self.engine.forget(now, &mut request);
            return Ok(());
        }
        match self.membership.lifecycle() {
            Lifecycle::Joining | Lifecycle::Mounted => {}
            Lifecycle::Leaving | Lifecycle::Left | Lifecycle::Evicted | Lifecycle::Refused => {
                return Err(request);
            }
        }
        let closed = match request.op {
            Op::Release { ino, handle } | Op::Releasedir { ino, handle } => Some((ino, handle)),
            _ => None,
        };
        let park = match request.op {
            Op::Statfs { .. } => Some(Park::Statfs),
            Op::Flush { ino, .. } => self.engine.file_locks.close_barrier(ino).map(Park::Closing),
            _ => None,
        };
        let is_urgent = kernel_cache::blocks_page_invalidation(&request.op, &self.engine);
        let at = self.engine.slots.begin(id, is_urgent, request)?;
        if let Some((ino, handle)) = closed {
            self.engine.file_locks.release(ino, handle.0);
        }
        if let Some(park) = park {
            self.engine.slots.set_stage(at, Stage::Parked(park));
        }
        self.retries.delay_retry(at, &mut self.engine);
        self.trace_request(now, at);
        Ok(())
    }

    /// The next answer for the platform. Drain these promptly after each
    /// [`step`](crate::node::Node::step), because an answer is valid only under the lease.
    pub fn poll_answer(&mut self) -> Option<(RequestId, Answer<&'m mut [u8]>)> {
        let lock = file_locks::poll_answer(self.may_submit(), &mut self.engine, &self.link);
        if let Some((id, result)) = lock.or_else(|| self.trimmer.poll_answer()) {
            return Some((id, Answer::Done { result, buffer: None, ttl: op::ReplyTtl::default() }));
        }
        let at = if self.link.lease.is_expired() && !self.has_ended() {
            self.engine.slots.oldest_unleased()?
        } else {
            self.engine.slots.oldest_answering()?
        };
        let id = self.engine.slots.id(at);
        let mut pending_answer =
            self.engine.slots.body(at).answer.take().expect("the slot has an answer");
        if self.has_ended() && !matches!(pending_answer, PendingAnswer::Done(_)) {
            pending_answer = PendingAnswer::Done(Err(OpError::Io));
        }
        let answer = match pending_answer {
            PendingAnswer::Transfer(transfer) => {
                if transfer.is_initializing() {
                    self.engine.slots.body(at).is_initializing = true;
                    self.initializing.on_issued();
                }
                self.engine.slots.set_stage(at, Stage::Transferring);
                Answer::Transfer(transfer)
            }
            PendingAnswer::Ask(question) => {
                self.engine.slots.set_stage(at, Stage::CheckingAccess);
                Answer::Ask(self.engine.slots.body(at).request.caller.clone(), question)
            }
            PendingAnswer::Done(result) => {
                self.engine.counters.requests += 1;
                self.trace_result(at, &result);
                let reply_ttl = self.engine.slots.body(at).ttl;
                let ttl = match self.has_ended() {
                    true => op::ReplyTtl::default(),
                    false => reply_ttl.delivered_at(self.engine.locks.invalidations()),
                };
                let buffer = self.engine.slots.end(at);
                self.next |= Next::again_if(self.is_saving());
                Answer::Done { result, buffer, ttl }
            }
        };
        Some((id, answer))
    }

    /// Passes on the device extents of these file blocks, in file order, for readahead. The file is
    /// that of a read or write whose transfer is in flight, and which therefore holds its lock.
    ///
    /// It never waits. It stops at an item that is not cached, begins to load that, and returns
    /// the first block that it has not mapped. The extents are only a hint: the file may lose them
    /// at any time.
    pub fn map_ahead(
        &mut self,
        now: Instant,
        id: RequestId,
        blocks: Range<u64>,
        on_extent: &mut dyn FnMut(Extent),
    ) -> u64 {
        let is_transferring = |at: &usize| self.engine.slots.stage(*at) == Stage::Transferring;
        let slot = self.engine.slots.find(id).filter(is_transferring);
        let Some(at) = slot.filter(|_| self.may_submit()) else { return blocks.start };
        let mapped = self.engine.map_ahead(now, at, blocks.clone(), on_extent);
        self.next |= Next::again_if(mapped < blocks.end);
        mapped
    }

    /// Resumes a request after the platform has done what an answer asked for, or interrupts it.
    /// Has no effect on a request that has ended.
    pub fn resume(&mut self, now: Instant, id: RequestId, resume: Resume) {
        self.profile.sample(now, &self.engine, &self.link);
        let Some(at) = self.engine.slots.find(id) else {
            if resume == Resume::Interrupted {
                self.engine.file_locks.cancel(CallId(id.0), self.link.reaches_leader());
                self.trimmer.interrupt(id);
            }
            return;
        };
        match (self.engine.slots.stage(at), resume) {
            (Stage::Transferring, Resume::Transferred(result)) => {
                if result == Err(IoError::Mismatch) {
                    self.engine.fs.on_write_refused(&mut self.engine.slots.body(at).task);
                }
                self.on_transferred(at, result.is_ok());
            }
            (Stage::Transferring, Resume::Summed(sums)) => {
                self.engine.slots.body(at).task.summed(sums);
                self.on_transferred(at, true);
            }
            (Stage::CheckingAccess, Resume::Verdict(question, verdict)) => {
                self.engine.slots.body(at).request.caller.verdicts.record(question, verdict);
                self.engine.slots.set_stage(at, Stage::Ready);
            }
            (Stage::Parked(Park::Watch { .. }), Resume::Interrupted) => {
                self.engine.slots.signal(at, now);
            }
            (_, Resume::Interrupted) => self.engine.slots.signal(at, now.plus(INTERRUPT_DELAY)),
            (
                Stage::Free
                | Stage::Ready
                | Stage::Parked(_)
                | Stage::Answering
                | Stage::Transferring
                | Stage::CheckingAccess,
                Resume::Transferred(_) | Resume::Summed(_) | Resume::Verdict(..),
            ) => {}
        }
    }

    fn on_transferred(&mut self, at: usize, is_ok: bool) {
        if core::mem::take(&mut self.engine.slots.body(at).is_initializing) {
            self.initializing.on_completed(is_ok);
        }
        self.engine.slots.body(at).task.transferred(is_ok);
        self.engine.slots.set_stage(at, Stage::Ready);
    }

    /// Locks, tests or unlocks a file for a program. The answer comes like a request's, with no
    /// time limit; a test gets [`op::Reply::FileLock`]. It counts against the shares of the user
    /// that opened the file.
    pub fn submit_file_lock(
        &mut self,
        id: RequestId,
        want: LockCommand,
        lock: &FileLock,
    ) -> Result<(), RequestsFull> {
        let user = self.engine.fs.opener(Handle(lock.handle)).unwrap_or(u32::MAX);
        self.engine.file_locks.begin(CallId(id.0), user, want, lock)?;
        if self.has_ended() {
            self.engine.file_locks.handle_eviction();
        }
        Ok(())
    }

    /// Releases a process's fcntl(2) locks on a file, because it has closed a descriptor. The
    /// following [`Flush`](Op::Flush) waits for the leader's acknowledgement.
    /// Locks owned by an open file end with its [`Release`](Op::Release).
    pub fn close_file_locks(&mut self, ino: Ino, owner: u64) {
        self.engine.file_locks.close(ino, owner);
    }

    /// Whether [`close_file_locks`](Self::close_file_locks) would have any effect.
    #[must_use]
    pub fn has_file_locks_to_close(&self, ino: Ino, owner: u64) -> bool {
        self.engine.file_locks.has_locks_to_close(ino, owner)
    }

    /// Discards the free space in a range of the device, as for `FITRIM`, after this mount's own
    /// frees have been committed. The answer comes like a request's: [`op::Reply::Offset`] with the
    /// bytes discarded, or [`NotSupported`](OpError::NotSupported) if the volume, its leader or the
    /// device cannot do it. The caller has checked the permission.
    pub fn submit_trim(
        &mut self,
        now: Instant,
        id: RequestId,
        range: TrimRequest,
    ) -> Result<(), OpError> {
        self.next = Next::Again;
        if self.engine.config.read_only {
            return Err(OpError::ReadOnly);
        }
        if range.from >= range.end.min(BlockNo(self.engine.config.volume.blocks())) {
            return Err(OpError::Invalid);
        }
        self.trimmer.submit(now, self.conditions(), id, range)
    }

    /// The next invalidation of the kernel's caches under a lock. Poll it after each
    /// [`poll_answer`](Self::poll_answer).
    pub fn poll_invalidation(&mut self) -> Option<Invalidation> {
        if self.is_saving() {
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
        if let Some(open) = self.engine.transactions.seq() {
            self.engine.locks.mark_written_back(invalidation, open);
        }
        self.engine.locks.invalidated(now, invalidation);
    }

    /// Reports that the kernel caches nothing, because the file system is unmounted.
    pub fn all_invalidated(&mut self, now: Instant) {
        self.engine.locks.all_invalidated(now);
    }

    /// Whether the kernel must drop its clean pages, because an evicted client may have changed
    /// their blocks since they were read. Poll it after each step.
    pub fn poll_stale_pages(&mut self) -> bool {
        self.engine.fs.retained.poll_stale_pages()
    }

    /// A limit that programs have reached since the last call, for the log.
    pub fn poll_limit(&mut self) -> Option<LimitReached> {
        let reached = self.engine.slots.poll_limit().or_else(|| self.engine.fs.poll_limit());
        reached.or_else(|| self.engine.file_locks.poll_limit())
    }

    /// Sets whether data reported as [transferred](Resume::Transferred) is still in flight to the
    /// device. The platform hides this from the local host: later reads and writes of these blocks
    /// are ordered after it, and a device flush starts when all earlier transfers have succeeded or
    /// were [reported as lost](Self::handle_lost_write). The mount hides it from other hosts by not
    /// returning blocks meanwhile.
    pub fn set_write_behind(&mut self, in_flight: bool) {
        self.next |= Next::again_if(self.engine.has_write_behind && !in_flight);
        self.engine.has_write_behind = in_flight;
    }

    /// Records that a request has ended with [`OpError::Offline`], has waited this long so far, and
    /// will be submitted again. Returns the error number with which an agent has refused it.
    pub fn note_waiter(
        &mut self,
        now: Instant,
        id: RequestId,
        awaited: Awaited,
        waited: Duration,
    ) -> Option<u16> {
        self.next = Next::Again;
        self.waiters.note(now, id, awaited, waited)
    }

    /// Records that such a request no longer waits.
    pub fn end_waiter(&mut self, now: Instant, id: RequestId) {
        self.next = Next::Again;
        self.waiters.end(now, id);
    }

    /// A file for which requests wait, and of which another mount has staged blocks. The platform
    /// should submit those requests again now.
    pub fn poll_staged(&mut self) -> Option<Ino> {
        self.waiters.watch.poll_staged()
    }

    /// Sets the client information.
    pub fn set_client_info(&mut self, now: Instant, client_info: &ClientInfo) {
        self.next = Next::Again;
        self.link.set_client_info(now, client_info);
    }

    /// Whether the leader waits for [`report_activity`](Self::report_activity).
    #[must_use]
    pub fn wants_activity(&self) -> bool {
        self.profile.is_asked()
    }

    /// Answers the leader with the platform's completed requests: those of programs, and those of
    /// all exported files, by inode number. `reread` has the files whose pages were read
    /// repeatedly, the worst first.
    pub fn report_activity(
        &mut self,
        now: Instant,
        traffic: TrafficRecord,
        exports: &[ExportRecord],
        reread: &[ExportRecord],
    ) {
        self.next = Next::Again;
        self.profile.answer(now, (traffic, exports, reread), &self.engine, &mut self.link);
    }

    /// Promises that the platform calls [`poll_snapshot_pages`](Self::poll_snapshot_pages) after
    /// each step.
    pub fn follow_snapshot_pages(&mut self) {
        self.snapshots.follow_pages();
    }

    /// A request to drop the kernel's pages of all snapshots but these, and its number for
    /// [`snapshot_pages_dropped`](Self::snapshot_pages_dropped).
    pub fn poll_snapshot_pages(&mut self) -> Option<(u64, &[Snapshot])> {
        self.snapshots.poll_pages(&mut self.engine)
    }

    /// Completes such a request. A superseded one has no effect.
    pub fn snapshot_pages_dropped(&mut self, number: u64) {
        if self.snapshots.on_pages_dropped(number) {
            self.next = Next::Again;
        }
    }

    /// A bad block for the log. Each is returned once.
    pub fn poll_bad_block(&mut self) -> Option<BadBlock> {
        self.bad_blocks.poll_log()
    }

    /// Corrupt file data for the log.
    pub fn poll_mismatch(&mut self) -> Option<Mismatch> {
        self.engine.fs.poll_mismatch()
    }

    /// A file that this mount has left without some checksums, and that has been closed for a
    /// while. The platform should [add](op::checksums::ChecksumAction::Add) them.
    pub fn poll_unprotected(&mut self, now: Instant) -> Option<Ino> {
        self.engine.fs.poll_unprotected(now)
    }

    /// How the volume uses reservations.
    #[must_use]
    pub fn reservation_mode(&self) -> Mode {
        Mode::of(self.settings())
    }

    /// Decides what happens to writes under the host's current registration. A platform whose
    /// device has reservations calls this after each step, and steps again if it passes a new one.
    pub fn passage(&mut self, registration: Option<Registration>) -> Passage {
        self.reservation.passage(registration, self.reservation_mode(), self.conditions())
    }

    /// The next host to [preempt](crate::reservation::preempt). No other is returned until
    /// [`preempted`](Self::preempted) has the result.
    pub fn poll_preempt(&mut self) -> Option<Preempt> {
        self.reservation.poll_preempt()
    }

    /// Reports the result of a preempt: whether it proves the host fenced.
    pub fn preempted(&mut self, preempt: Preempt, is_proof: bool) {
        self.reservation.preempted(preempt, is_proof, &mut self.link);
    }

    /// Starts to make all changes so far durable, as syncfs(2) requires. Returns the ticket for
    /// [`poll_sync`](Self::poll_sync). A caller that stops waiting need not cancel anything.
    pub fn begin_sync(&mut self) -> u64 {
        self.next = Next::Again;
        self.syncs.begin(&self.engine)
    }

    /// The result of a whole-mount sync, or `None` while it is in progress. May change after each
    /// [`step`](crate::node::Node::step).
    ///
    /// File data lost in a failed flush is not reported here: see
    /// [`Counters::flushes_failed`](crate::client::node::Counters::flushes_failed).
    #[must_use]
    pub fn poll_sync(&self, ticket: u64) -> Option<Result<(), OpError>> {
        if matches!(self.membership.lifecycle(), Lifecycle::Evicted | Lifecycle::Refused) {
            return Some(Err(OpError::Io));
        }
        mutant!(SyncfsBeforeDurable if self.engine.journal.is_writing() => return Some(Ok(())));
        self.engine.is_synced(ticket).then_some(Ok(()))
    }

    /// Enables idle sync, for platforms whose kernel does not forward syncfs(2). It narrows the
    /// window in which a crash loses changes; it does not close it.
    pub fn sync_when_idle(&mut self) {
        self.next = Next::Again;
        self.syncs.enable_when_idle();
    }

    /// Starts to unmount: rejects new requests, finishes those in progress, commits everything and
    /// sends the farewell, which returns all loans. Waits for a server unless it has never reached
    /// one. Handles need not be closed.
    pub fn leave(&mut self, _now: Instant) {
        self.next = Next::Again;
        self.membership.leave();
    }
}
