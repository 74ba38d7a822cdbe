//! Request dispatch: carries each FUSE request through the client and back to the kernel.
//!
//! # Stages of a request
//!
//! | | function | module | step |
//! |---|---|---|---|
//! | 1 | `handle_request` | here | receives it; replies at once to status attributes and rejected requests |
//! | 2 | `register` | here | records it as [`Pending`]; a page read or a write then waits in its file's queue in [`Coherence`] |
//! | 3 | `admit` | [`admission`] | queues it while the client has no slot for its user |
//! | 4 | `submit` | [`admission`] | passes it to the client, under the client's lock |
//! | 5 | [`Dispatcher::handle_answers`] | here | routes each answer of the client: a transfer to 6, a result to 8; a credentials check is answered in place |
//! | 6 | `begin_transfer` | [`transfers`] | reads or writes file data; write-behind can accept a write before it reaches the device |
//! | 7 | `end_transfer` | [`transfers`] | resumes the client, which leads back to 5 |
//! | 8 | `complete` | [`reply`] | removes the [`Pending`] record, after any delay that [`Coherence`] needs; that can lead back to 3 |
//! | 9 | `send_reply` | [`reply`] | chooses the error ([`errno`]), and has [`Coherence`] record the reply and limit its TTLs |
//! | 10 | `write_reply` | [`reply`] | writes the reply to the kernel |
//!
//! A request has no thread of its own: the thread that unblocks it runs its next stages. Stage 5
//! can therefore nest, because a completed request frees a slot or a buffer that another waits for.
//! [`cancel`] ends requests early, and [`invalidation`] serves the client's lock revokes.
//! [`failures`] invalidates the kernel's caches around stage 8, if a change of bytes has failed.
//! [`offline`] keeps a request that meets offline data at stage 5, and repeats it from stage 3.
//! [`copy`] takes a request through stages 2 to 9 once for each of its reads and writes.
//! [`deadlocks`] repeats a wait for a file lock that must not fail with EDEADLK.
//! [`directories`] can hold a change after stage 2, to look for its caller's locks of directories.
//! [`placement`] repeats a write whose flags may contradict its descriptor.
//! [`release`] tests the locks of a file before its data is released, or gets checksums.
//! [`internal`] requests begin at stage 2, and their thread does stages 6 and 10.
//!
//! The [parent module](super) has the invariants and the lock order.

use super::DataLog;
use super::atime::AtimeQueue;
use super::buffers::{BufferPool, PoolBuf};
use super::client::{Client, ClientHandle};
use super::coherence::{Action, Coherence, Linux, PageSize, monotonic_now};
use super::control::status::{RequestStats, RequestTimer};
use super::control::{queries, quotas};
use super::interrupts::Interrupts;
use super::io::transfer::DataDevice;
use super::io::workers::{IoPool, WORKERS};
use super::lock_holders::LockHolders;
use super::waiters::Waiters;
use crate::fuse::{
    Buffer, CopyRange, Details, Filesystem, Replies, holds_reader_token, verdict, wall_clock,
};
use crate::mount::exports::DiskExports;
use crate::mount::inbox::{Inbox, Notice};
use crate::platform::async_writes::AsyncWriter;
use crate::sync::locked;
use crate::sys::blocking_pool::BlockingPool;
use accounts::OwnListing;
use admission::Queue;
use copying::Copying;
use deadlocks::ParkedLocks;
use directories::Directories;
use failed_writes::{FailedWrites, write_handle};
use filler::Filler;
use internal::IS_STEP_OWED;
use outrider_core::client::op::archive::ArchiveOp;
use outrider_core::client::op::query::Query;
use outrider_core::client::op::{
    Answer, Caller, Direction, Op, OpError, Request, RequestId, Resume, Transfer,
};
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::LockCommand;
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use outrider_core::format::wire::message::TrimRequest;
use outrider_hal::Instant;
use pending::{Changed, Pending, RequestKind, Signal};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread::JoinHandle;

mod accounts;
mod activity;
mod admission;
mod calls;
mod cancel;
mod copy;
mod copying;
mod deadlocks;
mod directories;
mod errno;
mod failed_writes;
mod failures;
mod faults;
mod filler;
pub(super) mod internal;
mod invalidation;
mod offline;
mod pending;
mod placement;
mod release;
mod reload;
mod reply;
mod sums;
mod transfers;
mod trim;
mod virtual_xattrs;

pub use reload::Busy;

/// A transfer that waits for a buffer.
struct Starved {
    id: RequestId,
    transfer: Transfer,
}

/// A batch of answers from the client.
type Answers = VecDeque<(RequestId, Answer<PoolBuf>)>;

/// The request dispatcher of a mount.
pub struct Dispatcher<H: ClientHandle> {
    this: Weak<Self>,
    client: H,
    replies: OnceLock<Replies>,
    buffers: BufferPool,
    workers: Arc<IoPool>,
    queue: Mutex<Queue>,
    /// `queue` may have a request.
    has_queued: AtomicBool,
    pending: Mutex<BTreeMap<RequestId, Pending>>,
    starved: Mutex<VecDeque<Starved>>,
    interrupts: Interrupts,
    waiters: Waiters,
    /// Requests that meet offline data fail instead of waiting.
    fails_offline: AtomicBool,
    /// A copy may clone, if the volume has the feature.
    clones_copies: AtomicBool,
    atimes: AtimeQueue,
    filler: Filler,
    directories: Directories,
    parked_locks: ParkedLocks,
    own_listing: OwnListing,
    failed_writes: FailedWrites,
    data_log: Mutex<DataLog>,
    lock_holders: LockHolders,
    disks: DiskExports,
    coherence: Coherence,
    kernel: OnceLock<Linux>,
    /// Threads for invalidations.
    pool: Arc<BlockingPool>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// Requests fail instead of waiting for a server.
    failing: AtomicBool,
    /// A program has requested a file lock.
    has_locked: AtomicBool,
    /// The last request of a reader took the fast path, and the client has yet to be stepped.
    is_step_owed: AtomicBool,
    stats: RequestStats,
}

impl<H: ClientHandle> Dispatcher<H> {
    /// A dispatcher for a client and the device with its file data. It handles requests once it is
    /// [attached](Self::attach).
    ///
    /// # Errors
    ///
    /// If its threads or buffers cannot be created.
    pub fn new(client: H, device: DataDevice) -> io::Result<Arc<Dispatcher<H>>> {
        let (pool, buffers) = (Arc::new(BlockingPool::new("inval")?), BufferPool::new()?);
        let filler = Filler::new()?;
        let dispatcher = Arc::new_cyclic(|this| Dispatcher {
            this: Weak::clone(this),
            client,
            replies: OnceLock::new(),
            buffers,
            workers: IoPool::new(device),
            queue: Mutex::default(),
            has_queued: AtomicBool::new(false),
            pending: Mutex::default(),
            starved: Mutex::default(),
            interrupts: Interrupts::default(),
            waiters: Waiters::new(),
            fails_offline: AtomicBool::new(false),
            clones_copies: AtomicBool::new(true),
            atimes: AtimeQueue::default(),
            filler,
            directories: Directories::default(),
            parked_locks: ParkedLocks::default(),
            own_listing: OwnListing::default(),
            failed_writes: FailedWrites::default(),
            data_log: Mutex::default(),
            lock_holders: LockHolders::default(),
            disks: DiskExports::default(),
            coherence: Coherence::new(PageSize::host()),
            kernel: OnceLock::new(),
            pool,
            threads: Mutex::default(),
            failing: AtomicBool::new(false),
            has_locked: AtomicBool::new(false),
            is_step_owed: AtomicBool::new(false),
            stats: RequestStats::default(),
        });
        for index in 0..WORKERS {
            dispatcher.spawn(format!("io-{index}"), |this| {
                this.workers.run(
                    |id, data, result| {
                        this.handle_answers(&mut this.end_transfer(id, data, result));
                    },
                    |is_initializing| {
                        this.drive_client(|client, now| {
                            client.note_lost_write(now, is_initializing);
                        });
                    },
                    || {
                        this.drive_client(|client, _| {
                            client.note_write_behind(this.workers.has_pending_writes());
                        });
                    },
                );
            })?;
        }
        dispatcher.spawn("io-uring".to_owned(), |this| {
            this.workers.run_ring(|reads| this.handle_answers(&mut this.end_reads(reads)));
        })?;
        dispatcher.spawn("atime".to_owned(), |this| {
            while let Some((id, update)) = this.atimes.next() {
                this.register(id, update, None);
            }
        })?;
        dispatcher.spawn("checksums".to_owned(), |this| this.filler.run(this))?;
        dispatcher.spawn("directories".to_owned(), Dispatcher::tend_directories)?;
        dispatcher.spawn("deadlocks".to_owned(), Dispatcher::repeat_parked_locks)?;
        dispatcher.spawn("offline".to_owned(), |this| {
            while let Some(id) = this.waiters.next() {
                this.repeat(id);
            }
        })?;
        dispatcher.spawn("interrupts".to_owned(), |this| {
            while let Some(cancelled) = this.interrupts.next() {
                cancelled.into_iter().chain(this.killed_readers()).for_each(|id| this.cancel(id));
                this.withdraw_transfers();
            }
        })?;
        Ok(dispatcher)
    }

    /// Starts a thread that [`close`](Self::close) waits for.
    fn spawn(
        self: &Arc<Self>,
        name: String,
        run: impl FnOnce(&Self) + Send + 'static,
    ) -> io::Result<()> {
        let this = Arc::clone(self);
        let thread = std::thread::Builder::new().name(name).spawn(move || run(&this))?;
        locked(&self.threads).push(thread);
        Ok(())
    }

    /// Sets the connection to reply on.
    pub fn attach(&self, replies: Replies) {
        // A second call changes nothing.
        let _ = self.kernel.set(Linux::new(replies.clone(), Arc::clone(&self.pool)));
        let _ = self.replies.set(replies);
    }

    /// Sets the mount's `major:minor`, by which its files are recognized in `/proc`.
    pub fn set_device_number(&self, number: &str) {
        self.lock_holders.set_device(number);
    }

    /// Lets writes go through io_uring. Each watchdog of this process must have the probe.
    pub fn allow_async_writes(&self, writer: AsyncWriter) {
        // A second call changes nothing.
        let _ = self.workers.device().async_writer.set(Arc::new(writer));
    }

    /// Stops the threads. Call it after the kernel has ended the connection.
    pub fn close(&self) {
        self.filler.close();
        self.directories.close();
        self.parked_locks.close();
        self.workers.close();
        self.interrupts.close();
        self.waiters.close();
        self.atimes.close();
        for thread in std::mem::take(&mut *locked(&self.threads)) {
            // The panic hook has already reported a thread's panic.
            let _ = thread.join();
        }
    }

    /// Interrupts the filling in of checksums, or lets it go on.
    pub fn pause_filler(&self, is_paused: bool) {
        self.filler.pause(is_paused);
    }

    /// The files that are served as virtual disks.
    pub fn disks(&self) -> &DiskExports {
        &self.disks
    }

    /// The handle on the client.
    pub fn client(&self) -> &H {
        &self.client
    }

    /// Handles answers from the client, and all further answers that they cause. The client's
    /// driver also calls this with those that it collects.
    pub fn handle_answers(&self, answers: &mut Answers) {
        let mut freed = false;
        loop {
            while let Some((id, answer)) = answers.pop_front() {
                match answer {
                    Answer::Done {
                        result: Err(OpError::Offline(awaited)), buffer: None, ..
                    } => {
                        answers.extend(self.await_data(id, awaited));
                        freed = true;
                    }
                    Answer::Done { result: Err(OpError::Restarted), .. } => {
                        self.abandon_transfer(id);
                        self.repeat(id);
                        freed = true;
                    }
                    Answer::Done { result: Err(OpError::NotAtEnd), ttl, .. } => {
                        self.place_by_flags(id, ttl.file_state.map_or(0, |file| file.size));
                        freed = true;
                    }
                    Answer::Done { result: Err(error), buffer, ttl } => {
                        self.complete_failed(id, error, buffer, ttl);
                        freed = true;
                    }
                    Answer::Done { result, buffer, ttl } => {
                        self.complete(id, result, buffer, ttl);
                        freed = true;
                    }
                    Answer::Transfer(transfer) => match self.inbox_of(id) {
                        Some(inbox)
                            if matches!(transfer.direction, Direction::Read | Direction::Write) =>
                        {
                            inbox.post(id, Notice::Transfer(transfer));
                        }
                        Some(_) | None => answers.extend(self.begin_transfer(id, transfer)),
                    },
                    Answer::Ask(caller, question) => {
                        let resume = Resume::Verdict(question, verdict(&caller, question));
                        answers.extend(
                            self.call_client(|client, now| client.resume(now, id, resume)).1,
                        );
                    }
                }
            }
            if !freed {
                return;
            }
            freed = false;
            answers.extend(self.admit(None));
        }
    }

    /// Calls into the client, steps it, and starts the invalidations that it requests. Returns its
    /// answers unhandled.
    fn call_client<R>(&self, act: impl FnOnce(&mut H::Client, Instant) -> R) -> (R, Answers) {
        self.call_client_as(false, act)
    }

    /// Like [`call_client`](Self::call_client), for a request that `act` submits or resumes. A
    /// reader may put the step off until it is [idle](Filesystem::handle_idle).
    fn run_request<R>(&self, act: impl FnOnce(&mut H::Client, Instant) -> R) -> (R, Answers) {
        self.call_client_as(holds_reader_token() || IS_STEP_OWED.get().is_some(), act)
    }

    fn call_client_as<R>(
        &self,
        may_be_fast: bool,
        act: impl FnOnce(&mut H::Client, Instant) -> R,
    ) -> (R, Answers) {
        let (mut answers, mut invalidations, mut tasks) = (Answers::new(), Vec::new(), Vec::new());
        let collect = |client: &mut H::Client| {
            answers.extend(std::iter::from_fn(|| client.poll_answer()));
            invalidations.extend(std::iter::from_fn(|| client.poll_invalidation()));
            tasks.extend(std::iter::from_fn(|| client.poll_task()));
        };
        let (result, is_fast) = match may_be_fast {
            true => self.client.work_fast(act, collect),
            false => (self.client.work(act, collect), false),
        };
        if IS_STEP_OWED.get().is_some() {
            IS_STEP_OWED.set(Some(is_fast));
        } else if may_be_fast {
            // Only the token's holder gets here, so these stores are in the order of the calls.
            self.is_step_owed.store(is_fast, Ordering::SeqCst);
        }
        self.start_invalidations(invalidations);
        self.start_tasks(tasks);
        (result, answers)
    }

    /// Like [`call_client`](Self::call_client), and handles the answers.
    fn drive_client(&self, act: impl FnOnce(&mut H::Client, Instant)) {
        let ((), mut answers) = self.call_client(act);
        self.handle_answers(&mut answers);
    }

    /// Records a request, and passes it to admission once no cached page conflicts with it.
    fn register(&self, id: RequestId, request: Request<Buffer>, timer: Option<RequestTimer>) {
        self.register_as(id, request, timer, (None, None));
    }

    /// As [`register`](Self::register), for a request that may be a step of a copy, or internal.
    fn register_as(
        &self,
        id: RequestId,
        mut request: Request<Buffer>,
        timer: Option<RequestTimer>,
        (copying, inbox): (Option<Box<Copying>>, Option<Arc<Inbox>>),
    ) {
        let pending = Pending::new(request.caller.pid, RequestKind::of(&mut request), timer);
        let pending = Pending { subject: request.op.subject(), ..pending };
        let changed = Changed::of(&request.op);
        let details = match self.replies.get() {
            Some(replies) if inbox.is_none() => Details {
                copies_to: copying.as_ref().map(|copying| copying.range.to.ino),
                own_call: replies.own_call(request.caller.pid),
                ..replies.details(id)
            },
            Some(_) | None => Details { is_internal: true, ..Details::default() },
        };
        let is_ioctl = details.is_ioctl
            && (matches!(request.op, Op::Getattr { .. } | Op::Setattr { .. })
                || !changed.is_empty());
        let details = Details { is_ioctl, ..details };
        self.confine_doubtful_write(&mut request, details);
        let tracked = self.coherence.begin(monotonic_now(), (id, &request), details);
        let is_direct_read = matches!(request.op, Op::Read { .. });
        let changed = match request.op {
            _ if is_ioctl => changed,
            Op::Fallocate { ino, .. } if inbox.is_some() => Changed::contents(ino),
            _ => Changed::default(),
        };
        locked(&self.pending)
            .insert(id, Pending { tracked, is_direct_read, changed, copying, inbox, ..pending });
        if let Op::Archive(ArchiveOp::Release { ino, .. } | ArchiveOp::ReleaseUnheld { ino, .. }) =
            request.op
        {
            return self.submit_unless_locked(id, ino, request);
        }
        match &request.op {
            // Before a copy_file_range(2), the kernel writes the source's pages back by itself.
            Op::Clone(clone) if is_ioctl => {
                // It passes through the queue of only one of them.
                let both = Changed { files: [Some(clone.source), Some(clone.ino)], ..changed };
                self.after_invalidating(both, move |this| this.enqueue(id, request));
            }
            _ if !changed.is_empty() => {
                self.after_invalidating(changed, move |this| {
                    this.perform(Action::Submit(id, request));
                });
            }
            _ if details.is_internal => self.enqueue(id, request),
            _ => {
                if let Some(request) = self.unless_awaiting_look(id, request) {
                    self.enqueue(id, request);
                }
            }
        }
    }

    /// Passes a recorded request through its file's queue.
    fn enqueue(&self, id: RequestId, request: Request<Buffer>) {
        match self.kernel.get() {
            Some(kernel) => {
                let actions = self.coherence.enqueue(kernel, id, request);
                actions.into_iter().for_each(|action| self.perform(action));
            }
            None => self.perform(Action::Submit(id, request)),
        }
    }

    /// Passes a FORGET to the client. It has no reply.
    fn forget(&self, id: RequestId, request: Request<Buffer>) {
        let Request { caller, now: time, op, buffer: _ } = request;
        let request = Request { caller, now: time, op, buffer: None };
        // The client rejects a FORGET only after it has shut down.
        self.drive_client(|client, now| drop(client.submit(now, id, request)));
    }

    /// Has the client forget one lookup that the kernel does not get.
    fn forget_lookup(&self, ino: Ino) {
        let caller = Caller::checked(0, 0, 0);
        let op = Op::Forget { ino, lookups: 1 };
        self.forget(RequestId(0), Request { caller, now: wall_clock(), op, buffer: None });
    }

    /// Records a file lock request, and passes it to the client.
    fn submit_lock(&self, id: RequestId, pending: Pending, want: LockCommand, lock: &FileLock) {
        self.has_locked.store(true, Ordering::SeqCst);
        let awaited_lock = (want == LockCommand::Wait).then(|| Box::new(*lock));
        locked(&self.pending).insert(id, Pending { awaited_lock, ..pending });
        if self.is_failing() && want != LockCommand::Unlock {
            return self.fail(id, OpError::Io, None);
        }
        let (taken, mut answers) =
            self.call_client(|client, now| client.request_file_lock(now, id, want, lock));
        self.handle_answers(&mut answers);
        if !taken {
            return self.fail(id, OpError::NoLocks, None);
        }
        self.repeat_interrupt(id);
    }

    /// Repeats an interrupt that may have arrived before the client had the request.
    fn repeat_interrupt(&self, id: RequestId) {
        let signal = locked(&self.pending).get(&id).map(|pending| pending.signal);
        if signal.is_some_and(|signal| signal != Signal::None) {
            self.drive_client(|client, now| client.resume(now, id, Resume::Interrupted));
        }
    }

    pub(in crate::mount) fn is_failing(&self) -> bool {
        self.failing.load(Ordering::SeqCst)
    }
}

impl<H: ClientHandle> Filesystem for Dispatcher<H> {
    fn handle_request(&self, id: RequestId, mut request: Request<Buffer>) {
        if let Err(error) = queries::authorize(&mut request) {
            return self.reply_xattr(id, Err(error), None);
        }
        let is_probe = matches!(request.op, Op::Getxattr { .. }) && request.buffer.is_none();
        match quotas::translate(&mut request) {
            Err(error) => return self.reply_xattr(id, Err(error), None),
            Ok(true) if is_probe => return self.reply_query_size(id),
            Ok(_) => {}
        }
        if let Some(query) = queries::parse(&request.op) {
            request.op = Op::Query(query);
            if request.buffer.is_none() {
                return self.reply_query_size(id);
            }
        }
        let timer = self.stats.note_request(&request.op);
        if let Some(value) = self.status_xattr(&request) {
            let capacity = request.buffer.map(|op_buffer| op_buffer.buf.len());
            return self.reply_xattr(id, value, capacity);
        }
        if let Some(result) = faults::report_for_archiver(&request) {
            return self.reply_at_once(id, result);
        }
        if let Op::Forget { .. } = request.op {
            return self.forget(id, request);
        }
        let pid = request.caller.pid;
        let rejection = match self.failed_writes.is_rollback(pid, &request.op) {
            true => Some(OpError::Interrupted),
            false => self.rejection(&request),
        };
        if let Some(error) = rejection {
            if let Some(handle) = write_handle(&request.op) {
                self.failed_writes.add(handle, pid);
            }
            // Every other rejection follows a fault that has been reported, or is the caller's.
            if self.is_failing() {
                self.report_failed_call(None);
            }
            return self.reply_at_once(id, Err(error));
        }
        let is_watch = matches!(request.op, Op::Query(Query::AwaitWaiters { .. }));
        self.register(id, request, (!is_watch).then_some(timer));
        if is_watch {
            self.repeat_interrupt(id);
        }
    }

    fn handle_idle(&self) {
        // An answer of the step can lead to the fast path again.
        while self.is_step_owed.swap(false, Ordering::SeqCst) {
            self.drive_client(|_, _| ());
        }
    }

    fn handle_lock(&self, id: RequestId, pid: u32, want: LockCommand, lock: &FileLock) {
        let pending = Pending::new(pid, RequestKind::Lock, Some(self.stats.note_lock()));
        self.submit_lock(id, pending, want, lock);
    }

    fn handle_trim(&self, id: RequestId, caller: &Caller, range: TrimRequest) {
        self.begin_trim(id, caller, range);
    }

    fn handle_copy(&self, id: RequestId, caller: Caller, range: CopyRange) -> bool {
        self.begin_copy(id, caller, range);
        true
    }

    fn handle_access(&self, ino: Ino, now: Time) {
        if !self.is_failing()
            && let Some((id, update)) = self.atimes.add(ino, now)
        {
            self.register(id, update, None);
        }
    }

    fn handle_close(&self, ino: Ino, owner: u64) {
        // Most closes release nothing, and a step of the client costs more than this look.
        if self.has_locked.load(Ordering::SeqCst)
            && self.client.peek(|client| client.has_file_locks_to_close(ino, owner))
        {
            self.drive_client(|client, _| client.close_file_locks(ino, owner));
        }
    }

    fn handle_interrupt(&self, id: RequestId) -> bool {
        let (pid, is_interruptible) = match locked(&self.pending).get_mut(&id) {
            Some(pending) => {
                pending.signal = Signal::Received;
                (pending.pid, matches!(pending.kind, RequestKind::Lock | RequestKind::Watch))
            }
            None => return false,
        };
        if is_interruptible {
            self.drive_client(|client, now| client.resume(now, id, Resume::Interrupted));
        }
        self.interrupts.add(id, pid);
        if !locked(&self.pending).contains_key(&id) {
            // The request completed before it was added.
            self.interrupts.remove(id);
        }
        true
    }
}
