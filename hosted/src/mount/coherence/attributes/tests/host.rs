//! A mount with one file, whose kernel does only what a test lets it. Time passes in [`Host::run`].

use crate::fuse::{CachedAttributes, Caching, Details, Notified, OwnCall, Values};
use crate::mount::coherence::{
    Action, Answer, Coherence, Kernel, Observed, Outcome, PagePolicy, PageSize, Tracked,
};
use outrider_core::client::op::{
    Attr, Caller, FileState, Handle, KernelCheck, Op, OpError, OpenAccess, OpenHow, Reply,
    ReplyTtl, Request, RequestId, SetAttr, WriteAt,
};
use outrider_core::format::Ino;
use outrider_core::format::item::{FileKind, Protection, Time};
use outrider_core::format::wire::message::Exclusions;
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_core::lock::{LockName, Mode};
use outrider_hal::Instant;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

pub(super) const FILE: Ino = Ino(2000);
pub(super) const PAGED: Handle = Handle(1);
pub(super) const PAGE_READ: Op =
    Op::ReadPages { ino: FILE, handle: PAGED, at: 0, len: 4096, stores: false };
/// Only the reader has the file open.
pub(super) const READER: u32 = 7;
pub(super) const WRITER: u32 = 9;
const OWN_THREAD: u32 = 99;

const POLICY: PagePolicy = PagePolicy {
    most: Caching::ReadThrough,
    caches_mutable_files: false,
    caches_resting_files: true,
};
const TICK: Duration = Duration::from_millis(1);

/// The reply to a request, once it is written.
pub(super) type Written = Rc<Cell<Option<Result<Reply, OpError>>>>;

pub(super) struct Host {
    this: Weak<Host>,
    pub(super) coherence: Coherence,
    tasks: RefCell<Vec<Pin<Box<dyn Future<Output = ()>>>>>,
    now: Cell<Instant>,
    wakeups: Cell<u64>,
    requests: Cell<u64>,
    /// The runnable threads, and whether each gets a processor.
    pub(super) threads: RefCell<BTreeMap<u32, bool>>,

    pub(super) file_size: Cell<u64>,
    pub(super) file_mode: Cell<u16>,
    /// The client's requests need not wait for the lock.
    pub(super) is_prompt: Cell<bool>,
    has_parked: Cell<bool>,

    pub(super) kernel_size: Cell<u64>,
    kernel_mode: Cell<u16>,
    /// It discards all attributes, until another call takes the inode lock.
    pub(super) is_resizing: Cell<bool>,
    /// A program submits asynchronous reads, each of whose ends discards attributes.
    pub(super) is_reading: Cell<bool>,
    pub(super) is_reachable: Cell<bool>,
    /// The thread of a refresh stalls before it applies its reply, or waits for a page after that.
    pub(super) is_refresh_stalled: Cell<bool>,
    pub(super) is_page_locked: Cell<bool>,

    pub(super) listings: Cell<u32>,
    pub(super) refreshes: Cell<u32>,
    /// The direct reads that the client has not got.
    pub(super) unsubmitted_reads: Cell<u32>,
    /// What the client was told of the kernel's check of the last request.
    pub(super) last_check: Cell<KernelCheck>,
}

async fn until(holds: impl Fn() -> bool) {
    poll_fn(|_| if holds() { Poll::Ready(()) } else { Poll::Pending }).await;
}

impl Kernel for Host {
    fn now(&self) -> Instant {
        self.now.get()
    }

    async fn sleep(&self, duration: Duration) {
        let end = self.now().plus(duration);
        until(|| end <= self.now()).await;
    }

    fn wakeups(&self) -> u64 {
        self.wakeups.get()
    }

    fn wake(&self) {
        self.wakeups.update(|count| count + 1);
    }

    async fn await_wakeup(&self, seen: u64, most: Duration) {
        let end = self.now().plus(most);
        until(|| self.wakeups() != seen || end <= self.now()).await;
    }

    async fn drain_requests(&self) {}

    fn can_expire_entries(&self) -> bool {
        true
    }

    async fn expire_entry(&self, _: Ino, _: &[u8]) -> io::Result<Notified> {
        Ok(Notified::Invalidated)
    }

    async fn drop_entry(&self, _: Ino, _: &[u8]) -> io::Result<Notified> {
        Ok(Notified::Invalidated)
    }

    fn invalidate_attributes(&self, _: Ino) -> io::Result<Notified> {
        Ok(Notified::Invalidated)
    }

    async fn invalidate_pages(&self, _: Ino, _: Range<u64>) -> io::Result<Notified> {
        Ok(Notified::Invalidated)
    }

    async fn write_back(&self, _: Ino) {}

    async fn await_write_backs(&self, _: Ino) -> Option<io::Result<()>> {
        unreachable!("this kernel writes back no copies")
    }

    fn writes_back_copies(&self) -> bool {
        false
    }

    fn may_call_own_files(&self) -> bool {
        true
    }

    async fn cached_attributes(&self, _: Ino) -> Option<CachedAttributes> {
        let values =
            Values { size: self.kernel_size.get(), access: (self.kernel_mode.get(), 0, 0) };
        let ctime = Time { sec: -1, nsec: 0 };
        self.is_reachable.get().then_some(CachedAttributes { values, ctime })
    }

    async fn refresh_attributes(
        &self,
        ino: Ino,
        unless: Option<Values>,
    ) -> Option<CachedAttributes> {
        self.refreshes.update(|count| count + 1);
        if Some(self.cached_attributes(ino).await?.values) != unless {
            let details = Details { own_call: Some(OwnCall::Refresh), ..Details::default() };
            let request = self.begin(OWN_THREAD, Op::Getattr { ino }, details);
            let result = self.end(request, self.current()).await;

            until(|| !self.is_refresh_stalled.get()).await;
            let is_overtaken = self.is_reading.get() && self.read_directly();
            if let Ok(Reply::Attr(attr)) = result
                && !is_overtaken
                && !self.has_parked.get()
                && !self.is_resizing.get()
            {
                self.kernel_size.set(attr.size);
                self.kernel_mode.set(attr.permissions);
                until(|| !self.is_page_locked.get()).await;
            }
        }
        self.cached_attributes(ino).await
    }

    async fn seek_end(&self, _: Ino) {
        self.is_resizing.set(false);
    }

    fn has_exited(&self, _: u32) -> bool {
        false
    }

    async fn observe(&self, _: u32) -> Observed {
        Observed::Unknown
    }

    async fn is_in_call_without_path(&self, _: u32) -> bool {
        false
    }

    async fn runnable_threads(&self) -> Vec<u32> {
        self.listings.update(|count| count + 1);
        self.threads.borrow().keys().copied().collect()
    }

    async fn run_time(&self, thread: u32) -> Option<Duration> {
        let computes = *self.threads.borrow().get(&thread)?;
        Some(if computes { self.now().since(Instant(0)) } else { Duration::ZERO })
    }

    async fn may_read(&self, thread: u32, _: Ino, openers: &[u32]) -> bool {
        openers.contains(&thread)
    }
}

pub(super) fn attr(size: u64) -> Reply {
    Reply::Attr(attr_with(size, 0o644))
}

fn attr_with(size: u64, permissions: u16) -> Attr {
    let time = Time::default();
    Attr {
        ino: FILE,
        kind: FileKind::Regular,
        permissions,
        protection: Protection::default(),
        nlink: 1,
        uid: 0,
        gid: 0,
        project: 0,
        rdev: 0,
        size,
        sectors: 0,
        atime: time,
        mtime: time,
        ctime: time,
        crtime: time,
    }
}

/// A request that the mount has read, with its error if the client has not got it.
pub(super) struct Begun(RequestId, Tracked, Option<OpError>);

impl Host {
    /// A host that has read a resting file of 100 bytes through a paged descriptor.
    pub(super) fn new() -> Rc<Host> {
        let host = Rc::new_cyclic(|this| Host {
            this: Weak::clone(this),
            coherence: Coherence::new(PageSize::new(4096)),
            tasks: RefCell::default(),
            now: Cell::default(),
            wakeups: Cell::new(0),
            requests: Cell::new(0),
            threads: RefCell::default(),
            file_size: Cell::new(100),
            file_mode: Cell::new(0o644),
            is_prompt: Cell::new(true),
            has_parked: Cell::new(false),
            kernel_size: Cell::new(100),
            kernel_mode: Cell::new(0o644),
            is_resizing: Cell::new(false),
            is_reading: Cell::new(false),
            is_reachable: Cell::new(true),
            is_refresh_stalled: Cell::new(false),
            is_page_locked: Cell::new(false),
            listings: Cell::new(0),
            refreshes: Cell::new(0),
            unsubmitted_reads: Cell::new(0),
            last_check: Cell::new(KernelCheck::Current),
        });

        let open = Op::Open { ino: FILE, how: OpenHow::new(OpenAccess::Read) };
        host.call(READER, Op::Getattr { ino: FILE }, attr(100));
        host.call(READER, open, Reply::Opened(PAGED));
        host.call(READER, PAGE_READ, Reply::Count(100));
        assert_eq!(host.refreshes.get(), 0, "a resting file needs no sync");
        host
    }

    /// Runs the tasks, until none is left or this time has passed.
    pub(super) fn run(&self, most: Duration) {
        let end = self.now().plus(most);
        let mut context = Context::from_waker(Waker::noop());
        while !self.tasks.borrow().is_empty() && self.now() < end {
            let mut tasks = self.tasks.take();
            tasks.retain_mut(|task| task.as_mut().poll(&mut context).is_pending());
            self.tasks.borrow_mut().extend(tasks);
            self.now.set(self.now().plus(TICK));
        }
    }

    fn spawn(&self, task: impl AsyncFnOnce(Rc<Host>) + 'static) {
        let this = self.this.upgrade().unwrap();
        self.tasks.borrow_mut().push(Box::pin(task(this)));
    }

    pub(super) fn perform(&self, action: Action) {
        match action {
            Action::Run(task) => self.spawn(async |host| {
                host.coherence.run(&*host, task, |next| host.perform(next)).await;
            }),
            Action::Submit(_, Request { op: Op::Read { .. }, .. }) => {
                self.unsubmitted_reads.update(|count| count - 1);
            }
            Action::Submit(_, request) => self.last_check.set(request.caller.check),
            _ => {}
        }
    }

    pub(super) fn begin(&self, thread: u32, op: Op, details: Details) -> Begun {
        self.requests.update(|count| count + 1);
        let id = RequestId(self.requests.get());
        let caller = Caller::checked(thread, 0, thread);
        let now = Time { sec: 1000, nsec: 0 };
        let request = Request { caller, now, op, buffer: None };
        let tracked = self.coherence.begin(self.now(), (id, &request), details);

        let mut error = None;
        for action in self.coherence.enqueue(self, id, request) {
            match action {
                Action::Fail(_, failure) => error = Some(failure),
                action => self.perform(action),
            }
        }
        Begun(id, tracked, error)
    }

    /// Ends a request, each of whose attempts gives this reply.
    async fn end(
        &self,
        Begun(id, mut tracked, error): Begun,
        reply: Reply,
    ) -> Result<Reply, OpError> {
        let file_state = FileState {
            size: self.file_size.get(),
            immutable: false,
            offline: false,
            mtime: Time::default(),
            access: (self.file_mode.get(), 0, 0),
            keeps_pages: false,
            is_as_last_read: false,
        };
        let mut ttl = ReplyTtl {
            invalidations: Some(0),
            is_prompt: self.is_prompt.get(),
            has_parked: self.has_parked.get(),
            file_state: Some(file_state),
            ..ReplyTtl::default()
        };

        let result = loop {
            let mut result = error.map_or(Ok(reply), Err);
            let answer = Answer { result: &mut result, ttl: &mut ttl };
            let Some(delay) = self.coherence.delay(self, (id, &mut tracked), answer) else {
                break result;
            };

            let answer = Answer { result: &mut result, ttl: &mut ttl };
            let perform = |action| self.perform(action);
            let again =
                self.coherence.await_delay(self, (&mut tracked, delay), answer, perform).await;
            if again.is_none() {
                break result;
            }
        };

        let outcome = Outcome { result: &result, listing: &[], ttl };
        self.coherence.reply(self, POLICY, (id, &tracked), outcome, |_, _| {});
        result
    }

    fn start_as(&self, thread: u32, op: Op, details: Details, reply: Reply) -> Written {
        let request = self.begin(thread, op, details);
        let written = Written::default();
        let slot = Rc::clone(&written);
        self.spawn(async move |host| slot.set(Some(host.end(request, reply).await)));
        written
    }

    /// Starts a request that the client answers so.
    pub(super) fn start(&self, thread: u32, op: Op, reply: Reply) -> Written {
        self.start_as(thread, op, Details::default(), reply)
    }

    /// The same, and waits for its reply.
    pub(super) fn call(&self, thread: u32, op: Op, reply: Reply) {
        let written = self.start(thread, op, reply);
        for _ in 0..1000 {
            if written.get().is_none() {
                self.run(TICK);
            }
        }
        assert_eq!(written.get(), Some(Ok(reply)));
    }

    fn current(&self) -> Reply {
        Reply::Attr(attr_with(self.file_size.get(), self.file_mode.get()))
    }

    pub(super) fn stat(&self, thread: u32) -> Written {
        self.start(thread, Op::Getattr { ino: FILE }, self.current())
    }

    /// Starts the GETATTR with which a paged read begins.
    pub(super) fn begin_read(&self, thread: u32) -> Written {
        let details = Details { file: Some(PAGED), ..Details::default() };
        self.start_as(thread, Op::Getattr { ino: FILE }, details, self.current())
    }

    pub(super) fn read_page(&self, thread: u32, count: u32) -> Written {
        self.start(thread, PAGE_READ, Reply::Count(count))
    }

    /// Begins a direct read. Returns whether the client has got it.
    fn read_directly(&self) -> bool {
        self.begin_direct_read(FILE, Details::default());
        self.unsubmitted_reads.get() == 0
    }

    fn begin_direct_read(&self, ino: Ino, details: Details) {
        self.unsubmitted_reads.update(|count| count + 1);
        self.begin(WRITER, Op::Read { ino, handle: Handle(2), at: 0, len: 10 }, details);
    }

    /// Begins a copy to the file, whose read waits for a fence.
    pub(super) fn park_copy(&self) {
        self.begin_direct_read(Ino(3000), Details { copies_to: Some(FILE), ..Details::default() });
        self.has_parked.set(true);
    }

    pub(super) fn write(&self, at: u64, len: u32) -> Written {
        self.start(WRITER, write_op(WriteAt::Offset(at), len), Reply::Count(len))
    }

    /// Starts an append, which the kernel takes to begin at this offset.
    pub(super) fn append(&self, at: u64, len: u32) -> Written {
        let details = Details { append_at: Some(at), ..Details::default() };
        self.file_size.update(|size| size + u64::from(len));
        self.start_as(WRITER, write_op(WriteAt::End, len), details, Reply::Count(len))
    }

    /// Begins a truncation that waits for a thaw. The kernel discards all attributes meanwhile.
    pub(super) fn park_truncation(&self) -> Begun {
        let set = SetAttr { size: Some(10), ..SetAttr::default() };
        self.has_parked.set(true);
        self.begin(WRITER, Op::Setattr { ino: FILE, handle: None, set }, Details::default())
    }

    /// Lets that truncation end.
    pub(super) fn thaw(&self, truncation: Begun) {
        self.has_parked.set(false);
        self.file_size.set(10);
        self.spawn(async |host| _ = host.end(truncation, host.current()).await);
        self.run(10 * TICK);
    }

    /// Lets the file's lock leave, and gives the file this size.
    pub(super) fn change_elsewhere(&self, size: u64) {
        let name = LockName::inode(FILE);
        let excluded = Exclusions::NONE;
        let pages = Some(Mode::Null);
        let revoke = Invalidation { name, number: 0, includes_entries: false, pages, excluded };
        for action in self.coherence.start_invalidation(revoke) {
            self.perform(action);
        }
        self.run(10 * TICK);
        self.file_size.set(size);
    }

    pub(super) fn starve(&self, thread: u32) {
        self.threads.borrow_mut().insert(thread, false);
    }

    pub(super) fn compute(&self, thread: u32) {
        self.threads.borrow_mut().insert(thread, true);
    }

    /// Kills the thread of the request with this number, counted from the host's start.
    pub(super) fn kill(&self, request: u64) {
        assert!(!self.coherence.withdraw(RequestId(request), &Tracked::default()));
    }

    pub(super) fn last_request(&self) -> u64 {
        self.requests.get()
    }
}

fn write_op(at: WriteAt, len: u32) -> Op {
    Op::Write { ino: FILE, handle: Handle(2), at, len, clear_setid: false, sync: None }
}
