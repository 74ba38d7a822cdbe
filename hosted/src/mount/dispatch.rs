//! Takes requests from the kernel, sees them through the core, and answers them.
//!
//! See the [module above](super) for what goes where, and the order of locks.

use super::atime::AtimeQueue;
use super::blocking_pool::BlockingPool;
use super::buffers::{Memory, PIECE_BYTES_MIN, Piece};
use super::coherence::failed_writes::{FailedWrites, written_through};
use super::coherence::{Action, Coherence, Linux, Outcome, Tracked};
use super::control::queries;
use super::control::status::{Counted, Tally};
use super::core::{Core, CoreHandle};
use super::interrupts::Interrupts;
use super::io::transfer::{DataDevice, block_start};
use super::io::workers::{Leave, Movers};
use crate::fuse::{Buffer, Filesystem, Replies, is_dying, verdict};
use crate::sync::locked;
use admission::{Queue, Waiting};
use outrider_core::client::mount::MountState;
use outrider_core::client::op::{
    Answer, Handle as OpenFile, Lent, Op, OpError, Reply, Request, RequestId, Resume, Transfer,
    Valid,
};
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::Want;
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use outrider_core::lock::client::kernel_cache::Recall;
use outrider_hal::Instant;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread::JoinHandle;

mod admission;
mod invalidation;
mod transfers;
mod virtual_xattrs;

/// Threads that move data. More transfers than that wait for one to end.
const MOVERS: usize = 8;

/// What is kept of a request until it is answered.
#[derive(Debug)]
struct Pending {
    /// The thread that asks.
    pid: u32,
    /// What its answer depends on.
    what: What,
    tracked: Tracked,
    /// It is a read that bypasses the page cache.
    is_direct_read: bool,
    signal: Signal,
    /// As what it is counted, if it is.
    counted: Option<Counted>,
}

impl Pending {
    /// Of a request that has nothing to do with what the kernel keeps.
    fn new(pid: u32, what: What, counted: Option<Counted>) -> Pending {
        let tracked = Tracked::default();
        Pending { pid, what, tracked, is_direct_read: false, signal: Signal::None, counted }
    }
}

/// A request that is over, but for writing its answer.
struct Ended {
    id: RequestId,
    pending: Pending,
    result: Result<Reply, OpError>,
    lent: Option<Lent<Piece>>,
    valid: Valid,
}

/// Whether a signal has come for who waits for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Signal {
    None,
    Came,
    /// And ends him.
    Deadly,
}

#[derive(Debug)]
enum What {
    /// Nothing more.
    Plain,
    /// It waits for a lock of a file, or asks about one.
    Lock,
    /// It looks for a name, which the kernel may know.
    Lookup,
    /// It takes a name away, or moves it.
    Name,
    /// The kernel takes at most so many bytes.
    Sized(usize),
    /// It reads from this place on; the room, once there is something to read.
    Read { at: u64, len: u32, room: Option<Piece> },
    /// It writes this; where, once that is known. While a mover has the data, they aren't here. And
    /// through which open file, if not through a mapping.
    Write { base: Option<u64>, data: Option<Buffer>, through: Option<OpenFile> },
}

/// A transfer for which there is no memory yet.
struct Starved {
    id: RequestId,
    transfer: Transfer,
}

/// What the core says.
type Answers = VecDeque<(RequestId, Answer<Piece>)>;

/// The front-end of a mount.
pub struct FrontEnd<H: CoreHandle> {
    this: Weak<Self>,
    core: H,
    replies: OnceLock<Replies>,
    memory: Memory,
    movers: Arc<Movers>,
    queue: Mutex<Queue>,
    pending: Mutex<BTreeMap<RequestId, Pending>>,
    starved: Mutex<VecDeque<Starved>>,
    interrupts: Interrupts,
    atimes: AtimeQueue,
    failed_writes: FailedWrites,
    coherence: Coherence,
    kernel: OnceLock<Linux>,
    /// Threads for invalidations.
    pool: Arc<BlockingPool>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// Requests end with an error instead of waiting.
    failing: AtomicBool,
    /// Some program has asked for a lock of a file.
    has_locked: AtomicBool,
    tally: Tally,
}

impl<H: CoreHandle> FrontEnd<H> {
    /// A front-end for a core, with the device for its data. It takes requests once it is
    /// [attached](Self::attach).
    ///
    /// # Errors
    ///
    /// If there are no threads to be had.
    pub fn new(core: H, device: DataDevice) -> io::Result<Arc<FrontEnd<H>>> {
        let (pool, memory) = (Arc::new(BlockingPool::new("inval")?), Memory::new()?);
        let front_end = Arc::new_cyclic(|this| FrontEnd {
            this: Weak::clone(this),
            core,
            replies: OnceLock::new(),
            memory,
            movers: Movers::new(device),
            queue: Mutex::default(),
            pending: Mutex::default(),
            starved: Mutex::default(),
            interrupts: Interrupts::default(),
            atimes: AtimeQueue::default(),
            failed_writes: FailedWrites::default(),
            coherence: Coherence::default(),
            kernel: OnceLock::new(),
            pool,
            threads: Mutex::default(),
            failing: AtomicBool::new(false),
            has_locked: AtomicBool::new(false),
            tally: Tally::default(),
        });
        for index in 0..MOVERS {
            front_end.spawn(format!("mover-{index}"), |this| {
                this.movers.run(
                    |id, data, result| this.deliver(&mut this.moved(id, Some(data), result)),
                    || this.enter(|core, _| core.note_behind(this.movers.is_behind())),
                );
            })?;
        }
        front_end.spawn("ring".to_owned(), |this| {
            this.movers
                .run_ring(|id, data, end| this.deliver(&mut this.moved(id, Some(data), end)));
        })?;
        front_end.spawn("atime".to_owned(), |this| {
            while let Some((id, update)) = this.atimes.next() {
                this.begin(id, update, None);
            }
        })?;
        front_end.spawn("interrupts".to_owned(), |this| {
            while let Some(ended) = this.interrupts.next() {
                ended.into_iter().chain(this.killed_readers()).for_each(|id| this.give_up(id));
                this.withdraw_transfers();
            }
        })?;
        Ok(front_end)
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

    /// Says where answers go.
    pub fn attach(&self, replies: Replies) {
        // A second call changes nothing.
        let _ = self.kernel.set(Linux::new(replies.clone(), Arc::clone(&self.pool)));
        let _ = self.replies.set(replies);
    }

    /// Ends its threads, when the kernel has ended the connection: answers have nowhere to go then.
    pub fn close(&self) {
        self.movers.close();
        self.interrupts.close();
        self.atimes.close();
        for thread in std::mem::take(&mut *locked(&self.threads)) {
            // A thread that panicked has been reported by the panic itself.
            let _ = thread.join();
        }
    }

    /// The core, for who drives it.
    pub fn core(&self) -> &H {
        &self.core
    }

    /// Whether requests end with an error from now on instead of waiting for a server: those under
    /// way, if they have changed nothing yet, and those that come.
    pub fn fail_requests(&self, failing: bool) {
        self.failing.store(failing, Ordering::SeqCst);
        if !failing {
            return;
        }
        let ended = locked(&self.queue).drain_unless_closing();
        for id in ended {
            self.finish(id, Err(OpError::Interrupted), None);
        }
        let pending: Vec<RequestId> = locked(&self.pending).keys().copied().collect();
        for id in pending {
            self.enter(|core, now| core.resume(now, id, Resume::Interrupted));
        }
    }

    /// Says whether data may be moved, and anything kept: as long as the lease of the core lasts.
    pub fn allow_transfers(&self, leave: Leave) {
        if self.movers.allow(leave) && !leave.holds() {
            let actions = self.coherence.lose_lease(leave == Leave::Ended);
            actions.into_iter().for_each(|action| self.defer(action));
        }
    }

    /// Takes what the core has said, as found by who drives it.
    pub fn deliver(&self, answers: &mut Answers) {
        let mut freed = false;
        loop {
            while let Some((id, answer)) = answers.pop_front() {
                match answer {
                    Answer::Done { result, lent, valid } => {
                        self.end(id, result, lent, valid);
                        freed = true;
                    }
                    Answer::Transfer(transfer) => {
                        answers.extend(self.begin_transfer(id, transfer));
                    }
                    Answer::Ask(caller, question) => {
                        let resume = Resume::Verdict(question, verdict(&caller, question));
                        answers.extend(self.ask(|core, now| core.resume(now, id, resume)).1);
                    }
                }
            }
            if !freed {
                return;
            }
            freed = false;
            answers.extend(self.feed(None));
        }
    }

    /// Calls into the core, lets it work, and takes what it has to say.
    fn ask<R>(&self, act: impl FnOnce(&mut H::Core, Instant) -> R) -> (R, Answers) {
        let (mut answers, mut recalls) = (Answers::new(), Vec::new());
        let result = self.core.work(act, |core| {
            answers.extend(collect(core));
            recalls.extend(std::iter::from_fn(|| core.poll_recall()));
        });
        self.recall(recalls);
        (result, answers)
    }

    /// The same, and sees to what it says.
    fn enter(&self, act: impl FnOnce(&mut H::Core, Instant)) {
        let ((), mut answers) = self.ask(act);
        self.deliver(&mut answers);
    }

    /// Starts the invalidations that the core asks for. Does not block.
    pub fn recall(&self, recalls: impl IntoIterator<Item = Recall>) {
        for recall in recalls {
            self.coherence.recall(recall).into_iter().for_each(|action| self.defer(action));
        }
    }

    /// Has the core execute a request.
    fn begin(&self, id: RequestId, mut request: Request<Buffer>, counted: Option<Counted>) {
        let pending = Pending::new(request.caller.pid, what(&mut request), counted);
        let is_ioctl = matches!(request.op, Op::Getattr { .. } | Op::Setattr { .. })
            && self.replies.get().is_some_and(|replies| replies.is_ioctl(id));
        let tracked = self.coherence.begin(id, &request, is_ioctl);
        let is_direct_read = matches!(request.op, Op::Read { .. });
        locked(&self.pending).insert(id, Pending { tracked, is_direct_read, ..pending });
        match self.kernel.get() {
            Some(kernel) => {
                let actions = self.coherence.enqueue(kernel, id, request);
                actions.into_iter().for_each(|action| self.perform(action));
            }
            None => self.perform(Action::Submit(id, request)),
        }
    }

    /// Reads whose threads are being killed. Of those with O_DIRECT the kernel may not say so.
    fn killed_readers(&self) -> Vec<RequestId> {
        let mut readers = BTreeMap::<u32, Vec<RequestId>>::new();
        for (id, pending) in locked(&self.pending).iter() {
            if pending.is_direct_read {
                readers.entry(pending.pid).or_default().push(*id);
            }
        }
        readers.into_iter().filter(|(pid, _)| is_dying(*pid)).flat_map(|(_, ids)| ids).collect()
    }

    /// Ends a request that nobody waits for any more, if it can end.
    fn give_up(&self, id: RequestId) {
        // Who hands it to the core just now looks at this before, or is overtaken by nothing.
        match locked(&self.pending).get_mut(&id) {
            Some(pending) => pending.signal = Signal::Deadly,
            None => return,
        }
        let was_queued = locked(&self.queue).remove(id);
        match was_queued {
            true => self.finish(id, Err(OpError::Interrupted), None),
            false => self.enter(|core, now| core.resume(now, id, Resume::Interrupted)),
        }
    }

    /// Answers a request; the kernel asks again the next time.
    fn finish(&self, id: RequestId, result: Result<Reply, OpError>, lent: Option<Lent<Piece>>) {
        self.end(id, result, lent, Valid::default());
    }

    /// Answers a request.
    fn end(
        &self,
        id: RequestId,
        result: Result<Reply, OpError>,
        lent: Option<Lent<Piece>>,
        valid: Valid,
    ) {
        let pending = locked(&self.pending).remove(&id);
        if self.atimes.finish(id) {
            // Its outcome has no recipient: as on other file systems, no read fails for it.
            return;
        }
        if pending.as_ref().is_some_and(|pending| pending.signal == Signal::Came) {
            self.interrupts.remove(id);
        }
        match pending {
            Some(pending) => self.answer(Ended { id, pending, result, lent, valid }),
            None => lent.into_iter().for_each(|lent| self.give(lent.buf)),
        }
    }

    /// Writes an answer that waits for nothing more.
    fn answer(&self, Ended { id, mut pending, result, lent, valid }: Ended) {
        if let Some(counted) = &pending.counted {
            self.tally.note_answer(counted);
        }
        if let Some((replies, kernel)) = self.replies.get().zip(self.kernel.get()) {
            let result = result.map_err(|error| self.told(error, &pending));
            let tracked = std::mem::take(&mut pending.tracked);
            let bytes = lent.as_ref().map_or(&[][..], |lent| &lent.buf[..lent.len]);
            let outcome = Outcome { result: &result, listing: bytes, valid };
            let (policy, request) = (kernel.page_policy(), (id, &tracked));
            let actions =
                self.coherence.reply(kernel, policy, request, outcome, |valid, caching| {
                    caching.into_iter().for_each(|caching| replies.open_with(id, caching));
                    self.reply(replies, id, result, bytes, pending.what, valid);
                });
            // Performed here, each request of a file's queue would nest the next one's call.
            actions.into_iter().for_each(|action| self.defer(action));
        }
        if let Some(lent) = lent {
            self.give(lent.buf);
        }
    }

    fn reply(
        &self,
        replies: &Replies,
        id: RequestId,
        result: Result<Reply, OpError>,
        bytes: &[u8],
        what: What,
        valid: &Valid,
    ) {
        // What the connection doesn't take any more, the kernel has forgotten with all the rest.
        let _ = match (what, result) {
            (What::Read { at, room, .. }, Ok(Reply::Count(count))) => {
                let skip = (at - block_start(at)) as usize;
                let data = room.as_deref().and_then(|room| room.get(skip..skip + count as usize));
                let delivery = replies.reply_data(id, &[IoSlice::new(data.unwrap_or_default())]);
                room.into_iter().for_each(|room| self.give(room));
                delivery
            }
            (What::Read { room, .. }, result) => {
                room.into_iter().for_each(|room| self.give(room));
                replies.reply(id, result, &[])
            }
            (What::Sized(max), Ok(Reply::Bytes)) if bytes.len() > max => {
                replies.reply(id, Err(OpError::Range), &[])
            }
            (_, result) => replies.reply_for(id, result, bytes, valid),
        };
    }

    /// What the kernel is told of an error. Of two it draws conclusions:
    ///
    /// * Any error but an interrupt and a lack of memory, when it looks whether a name that it
    ///   knows is still there, has it unmount what is mounted there or below. So it is told of one
    ///   of these when nobody could look, but for what the device can't read.
    /// * An interrupt, when it has a name taken away or moved, has it do the same, as if it might
    ///   have happened. So it is never told of that.
    fn told(&self, error: OpError, pending: &Pending) -> OpError {
        let given_up = error == OpError::Interrupted;
        match &pending.what {
            What::Lookup if error == OpError::Io && self.has_ended() => OpError::Interrupted,
            // The server has no room for the lock.
            What::Lookup if error == OpError::Again => OpError::NoMemory,
            What::Lookup => error,
            // Programs wait for locks until a signal comes.
            What::Lock if pending.signal != Signal::None => error,
            What::Name if given_up => OpError::Io,
            What::Write { through: Some(handle), .. } => {
                self.failed_writes.add(*handle, pending.pid);
                if given_up && pending.signal != Signal::Deadly { OpError::Io } else { error }
            }
            // It was given up, but not for a signal.
            _ if given_up && pending.signal != Signal::Deadly => OpError::Io,
            _ => error,
        }
    }

    /// Whether the core takes no more requests.
    fn has_ended(&self) -> bool {
        match self.core.with(|core, _| core.state()) {
            MountState::Joining | MountState::Mounted | MountState::Suspended => false,
            MountState::Leaving | MountState::Left | MountState::Evicted | MountState::Refused => {
                true
            }
        }
    }

    /// Takes memory back. Who waits for some gets it.
    fn give(&self, piece: Piece) {
        self.memory.give(piece);
        let starved = std::mem::take(&mut *locked(&self.starved));
        for Starved { id, transfer } in starved {
            self.deliver(&mut self.begin_transfer(id, transfer));
        }
    }

    fn is_failing(&self) -> bool {
        self.failing.load(Ordering::SeqCst)
    }

    /// Whether a request is to be refused before the core hears of it, and why.
    fn refusal(&self, request: &Request<Buffer>) -> Option<OpError> {
        let room = request.lent.as_ref().map_or(usize::MAX, |lent| lent.buf.len());
        match request.op {
            Op::Readdir { .. } if room < PIECE_BYTES_MIN => Some(OpError::Invalid),
            // These end something, which goes on meanwhile if they are lost.
            Op::Release { .. } | Op::Releasedir { .. } => None,
            Op::Lookup { .. } => self.is_failing().then_some(OpError::Interrupted),
            _ => self.is_failing().then_some(OpError::Io),
        }
    }
}

/// Everything the core has to say.
fn collect(core: &mut impl Core) -> impl Iterator<Item = (RequestId, Answer<Piece>)> {
    std::iter::from_fn(|| core.poll_answer())
}

fn what(request: &mut Request<Buffer>) -> What {
    let Request { op, lent, .. } = request;
    match op {
        Op::Getxattr { .. } | Op::Listxattr { .. } | Op::Query(_) => {
            What::Sized(lent.as_ref().map_or(0, |lent| lent.buf.len()))
        }
        Op::Read { at, len, .. } | Op::ReadPages { at, len, .. } => {
            What::Read { at: *at, len: *len, room: None }
        }
        Op::Write { .. } => {
            let data = lent.take().map(|lent| lent.buf.cut(lent.len));
            What::Write { base: None, data, through: written_through(op) }
        }
        Op::Lookup { .. } => What::Lookup,
        Op::Unlink { .. } | Op::Rmdir { .. } | Op::Rename { .. } => What::Name,
        _ => What::Plain,
    }
}

impl<H: CoreHandle> Filesystem for FrontEnd<H> {
    fn handle_request(&self, id: RequestId, mut request: Request<Buffer>) {
        if let Err(error) = queries::authorize(&mut request) {
            return self.answer_told(id, Err(error), None);
        }
        if let Some(query) = queries::parse(&request.op) {
            request.op = Op::Query(query);
            if request.lent.is_none() {
                return self.answer_size(id);
            }
        }
        let counted = self.tally.note_request(&request.op);
        if let Some(told) = self.tell(&request) {
            let room = request.lent.map(|lent| lent.buf.len());
            return self.answer_told(id, told, room);
        }
        if let Op::Forget { .. } = request.op {
            let Request { caller, now: time, op, lent: _ } = request;
            let request = Request { caller, now: time, op, lent: None };
            // One that isn't taken has come after the end.
            return self.enter(|core, now| drop(core.submit(now, id, request)));
        }
        let pid = request.caller.pid;
        let refusal = match self.failed_writes.explain(pid, &request.op) {
            true => Some(OpError::Interrupted),
            false => self.refusal(&request),
        };
        if let Some(error) = refusal {
            if let Some(handle) = written_through(&request.op) {
                self.failed_writes.add(handle, pid);
            }
            if let Some(replies) = self.replies.get() {
                let _ = replies.reply(id, Err(error), &[]);
            }
            return;
        }
        self.begin(id, request, Some(counted));
    }

    fn handle_lock(&self, id: RequestId, pid: u32, want: Want, lock: &FileLock) {
        self.has_locked.store(true, Ordering::SeqCst);
        let pending = Pending::new(pid, What::Lock, Some(self.tally.note_lock()));
        locked(&self.pending).insert(id, pending);
        if self.is_failing() && want != Want::Give {
            return self.finish(id, Err(OpError::Io), None);
        }
        let (taken, mut answers) = self.ask(|core, _| core.ask_file_lock(id, want, lock));
        self.deliver(&mut answers);
        if !taken {
            return self.finish(id, Err(OpError::NoLocks), None);
        }
        // A signal that came before the core had heard of it found nobody.
        let signal = locked(&self.pending).get(&id).map(|pending| pending.signal);
        if signal.is_some_and(|signal| signal != Signal::None) {
            self.enter(|core, now| core.resume(now, id, Resume::Interrupted));
        }
    }

    fn handle_access(&self, ino: Ino, now: Time) {
        if !self.is_failing()
            && let Some((id, update)) = self.atimes.add(ino, now)
        {
            self.begin(id, update, None);
        }
    }

    fn handle_close(&self, ino: Ino, owner: u64) {
        if self.has_locked.load(Ordering::SeqCst) {
            self.enter(|core, _| core.close_file_locks(ino, owner));
        }
    }

    fn handle_interrupt(&self, id: RequestId) -> bool {
        let (pid, locks) = match locked(&self.pending).get_mut(&id) {
            Some(pending) => {
                pending.signal = Signal::Came;
                (pending.pid, matches!(pending.what, What::Lock))
            }
            None => return false,
        };
        if locks {
            self.enter(|core, now| core.resume(now, id, Resume::Interrupted));
        }
        self.interrupts.add(id, pid);
        if !locked(&self.pending).contains_key(&id) {
            // It was answered before it was added.
            self.interrupts.remove(id);
        }
        true
    }
}
