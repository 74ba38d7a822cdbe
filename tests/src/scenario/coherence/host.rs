//! One host: the FUSE connection between its model kernel and its mount, and the part of the
//! mount's front end that performs the coherence module's actions.

pub(super) mod readdir;
pub(super) mod vfs;

use super::{INVALIDATIONS, Log, STALLS};
use crate::model::kernel::threads::{Progress, until};
use crate::model::{OpOutput, User};
use crate::sim::platform::{Call, Platform};
use crate::sim::rng::Rng;
use crate::sim::time::{MICRO, MILLI};
use crate::sim::trace::HostId;
use outrider_core::client::op::{Caller, Op, OpError, ReplyTtl, Request, RequestId};
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use outrider_core::lock::LockName;
use outrider_hal::Instant;
use outrider_hosted::fuse::{Caching, Notified};
use outrider_hosted::mount::coherence::{
    Action, Coherence, Delay, Kernel, Observed, Outcome, PagePolicy, Task, Tracked,
};
use readdir::Listing;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use vfs::Caches;

/// The longest stall before a reply is applied: below the delay that the mount allows for.
const STALL_MAX: Duration = Duration::from_millis(120);
/// The thread id of the mount's own invalidation threads.
const MOUNT_THREAD: u32 = 999;
const POLICY: PagePolicy = PagePolicy { most: Caching::ReadThrough, caches_mutable_files: false };

/// A reply as the kernel gets it.
pub(super) type Replied = (Result<OpOutput, OpError>, ReplyTtl);

/// A request that the mount has read.
struct InFlight {
    call: Call,
    tracked: Tracked,
    /// Its number in the platform, once it is submitted.
    submitted: Option<u64>,
    /// The core's reply, and when the mount gets round to writing it.
    finished: Option<(Replied, Instant)>,
    /// The reply waits for the end of a [`Delay`].
    is_delayed: bool,
}

#[derive(Default)]
struct Connection {
    ids: u64,
    queued: VecDeque<(u64, u32, Call)>,
    in_flight: BTreeMap<u64, InFlight>,
    replies: BTreeMap<u64, (Replied, Option<Caching>)>,
    actions: VecDeque<Action>,
    tasks: Vec<Job>,
}

/// The work of one of the mount's threads.
pub(super) enum Job {
    Task(Task),
    /// Waits for this, and then lets the reply to this request be written.
    Delay(u64, Delay),
}

pub(super) struct Host {
    pub(super) id: HostId,
    pub(super) caches: RefCell<Caches>,
    listings: RefCell<BTreeMap<Ino, Listing>>,
    /// OPENDIR never drops pages, as in Linux 6.9 to 6.12.9.
    pub(super) opendir_keeps_pages: Cell<bool>,
    pub(super) log: Rc<RefCell<Log>>,
    pub(super) moves: Progress,
    /// Threads of which `/proc` would prove that they have left their last call.
    pub(super) idle: RefCell<BTreeSet<u32>>,
    /// Threads that sleep until a reply of this mount is written.
    waiting: RefCell<BTreeSet<u32>>,
    /// Its mount can be evicted, so a write-back can fail.
    pub(super) is_evictable: Cell<bool>,
    coherence: Coherence,
    connection: RefCell<Connection>,
    clock: Cell<Instant>,
    rng: RefCell<Rng>,
    /// The mount's threads stall too, between the core's reply and writing it.
    is_mount_slow: bool,
}

impl Host {
    pub(super) fn new(
        id: HostId,
        is_mount_slow: bool,
        rng: Rng,
        log: Rc<RefCell<Log>>,
        moves: Progress,
    ) -> Rc<Host> {
        Rc::new(Host {
            id,
            caches: RefCell::default(),
            listings: RefCell::default(),
            opendir_keeps_pages: Cell::new(false),
            log,
            moves,
            idle: RefCell::default(),
            waiting: RefCell::default(),
            is_evictable: Cell::new(false),
            coherence: Coherence::default(),
            connection: RefCell::default(),
            clock: Cell::default(),
            rng: RefCell::new(rng),
            is_mount_slow,
        })
    }

    pub(super) fn set_clock(&self, now: Instant) {
        self.clock.set(now);
    }

    /// Sends a request, and waits until its reply is written.
    pub(super) async fn request(&self, thread: u32, op: Op, data: Vec<u8>) -> Replied {
        self.send(thread, op, data).await.0
    }

    /// The same without data. Also returns the reply's use of the page cache.
    async fn request_caching(&self, thread: u32, op: Op) -> (Replied, Option<Caching>) {
        self.send(thread, op, Vec::new()).await
    }

    async fn send(&self, thread: u32, op: Op, data: Vec<u8>) -> (Replied, Option<Caching>) {
        let id = {
            let connection = &mut *self.connection.borrow_mut();
            connection.ids += 1;
            let now = Time { sec: connection.ids.cast_signed(), nsec: self.id.0.into() };
            let call = Call { user: User::ROOT, now, op, data };
            connection.queued.push_back((connection.ids, thread, call));
            connection.ids
        };
        self.waiting.borrow_mut().insert(thread);
        let replied = until(|| self.connection.borrow_mut().replies.remove(&id)).await;
        self.waiting.borrow_mut().remove(&thread);
        replied
    }

    /// Sometimes takes a thread that was just woken off the processor.
    pub(super) async fn preempt(&self) {
        if let Some(stall) = self.draw_stall() {
            self.log.borrow_mut().count(STALLS);
            self.sleep(stall).await;
        }
    }

    fn draw_stall(&self) -> Option<Duration> {
        let rng = &mut *self.rng.borrow_mut();
        match rng.below(8) {
            0 => Some(rng.span(MILLI, STALL_MAX)),
            1 => Some(rng.span(MICRO, 5 * MILLI)),
            _ => None,
        }
    }

    pub(super) fn has_work(&self, platform: &Platform) -> bool {
        let connection = self.connection.borrow();
        let is_due = |request: &InFlight| match &request.finished {
            Some((_, at)) => *at <= self.now() && !request.is_delayed,
            None => request.submitted.is_some_and(|call| platform.has_ended(call)),
        };
        !connection.queued.is_empty()
            || !connection.actions.is_empty()
            || !platform.invalidations.is_empty()
            || connection.in_flight.values().any(is_due)
    }

    /// Does the front end's work: replies, invalidations, new requests, and the resulting actions.
    pub(super) fn exchange(&self, platform: &mut Platform, now: Instant) {
        let connection = &mut *self.connection.borrow_mut();
        self.collect_replies(connection, platform);
        for invalidation in platform.invalidations.drain(..) {
            self.log.borrow_mut().count(INVALIDATIONS);
            connection.actions.extend(self.coherence.start_invalidation(invalidation));
        }
        self.write_replies(connection);
        while let Some((id, thread, call)) = connection.queued.pop_front() {
            let (caller, op) = (Caller::checked(0, 0, thread), call.op.clone());
            let request = Request { caller, now: call.now, op, buffer: None };
            let tracked = self.coherence.begin(RequestId(id), &request, false);
            let in_flight =
                InFlight { call, tracked, submitted: None, finished: None, is_delayed: false };
            connection.in_flight.insert(id, in_flight);
            connection.actions.extend(self.coherence.enqueue(self, RequestId(id), request));
        }
        while let Some(action) = connection.actions.pop_front() {
            match action {
                Action::Submit(RequestId(id), Request { caller, op, .. }) => {
                    let request = connection.in_flight.get_mut(&id).expect("it is in flight");
                    let call = Call { op, ..request.call.clone() };
                    request.submitted = Some(platform.call_checked(call, caller.pid));
                }
                Action::Run(task) => connection.tasks.push(Job::Task(task)),
                Action::RepliesApplied(invalidation) | Action::Invalidated(invalidation)
                    if !platform.is_current(&invalidation) => {}
                Action::RepliesApplied(invalidation) => {
                    platform.mount.replies_applied(now, &invalidation);
                }
                Action::Invalidated(invalidation) => platform.mount.invalidated(now, &invalidation),
                Action::AllInvalidated => {
                    platform.rejoin.as_mut().expect("it rejoins").all_invalidated();
                }
            }
        }
    }

    fn collect_replies(&self, connection: &mut Connection, platform: &mut Platform) {
        for (id, request) in &mut connection.in_flight {
            let Some(call) = request.submitted else { continue };
            let ttl = platform.reply_ttl(call);
            let Some(result) = platform.take(call) else { continue };
            if result.is_ok() {
                // The real front end registers the transfer earlier, but also before any
                // invalidation.
                self.coherence.begin_transfer(RequestId(*id), &request.tracked);
            }
            let stall = self.draw_stall().filter(|_| self.is_mount_slow).unwrap_or_default();
            let delay = self.coherence.delay(self, &request.tracked, &ttl);
            if let Some(delay) = delay.filter(|_| result.is_ok()) {
                request.is_delayed = true;
                connection.tasks.push(Job::Delay(*id, delay));
            }
            request.finished = Some(((result, ttl), self.now().plus(stall)));
        }
    }

    fn write_replies(&self, connection: &mut Connection) {
        let is_due = |_: &u64, request: &mut InFlight| {
            request.finished.as_ref().is_some_and(|(_, at)| *at <= self.now())
                && !request.is_delayed
        };
        for (id, InFlight { tracked, finished, .. }) in connection.in_flight.extract_if(.., is_due)
        {
            let ((done, ttl), _) = finished.expect("it has finished");
            let result = done.as_ref().map(|done| done.reply).map_err(|error| *error);
            let listing = done.as_ref().map_or(&[][..], |done| &done.data);
            let outcome = Outcome { result: &result, listing, ttl };
            let write = |ttl: &ReplyTtl, caching| {
                connection.replies.insert(id, ((done.clone(), *ttl), caching));
            };
            let actions =
                self.coherence.reply(self, POLICY, (RequestId(id), &tracked), outcome, write);
            connection.actions.extend(actions);
        }
    }

    /// The mount's lease has expired.
    pub(super) fn lose_lease(&self, is_permanent: bool) {
        self.connection.borrow_mut().actions.extend(self.coherence.lose_lease(is_permanent));
    }

    /// Starts to invalidate everything. `held` has the platform's numbers of requests.
    pub(super) fn invalidate_all(&self, held: &[RequestId], number: u64) {
        let connection = &mut *self.connection.borrow_mut();
        let is_held = |at: &InFlight| at.submitted.is_some_and(|id| held.contains(&RequestId(id)));
        let held = connection.in_flight.iter().filter(|(_, request)| is_held(request));
        let held: Vec<RequestId> = held.map(|(id, _)| RequestId(*id)).collect();
        connection.actions.push_back(self.coherence.invalidate_all(&held, number));
    }

    pub(super) fn take_tasks(&self) -> Vec<Job> {
        std::mem::take(&mut self.connection.borrow_mut().tasks)
    }

    /// The body of one of the mount's threads.
    pub(super) async fn run_task(self: Rc<Self>, job: Job) {
        let perform = |action| self.connection.borrow_mut().actions.push_back(action);
        match job {
            Job::Task(task) => self.coherence.run(&*self, task, perform).await,
            Job::Delay(id, delay) => {
                self.coherence.await_delay(&*self, delay).await;
                let in_flight = &mut self.connection.borrow_mut().in_flight;
                in_flight.get_mut(&id).expect("it is in flight").is_delayed = false;
            }
        }
    }

    /// Checks that the mount's locks cover everything that the kernel would use.
    pub(super) fn check_caches(&self, platform: &Platform) -> Result<(), String> {
        for (ino, _) in self.listings.borrow().iter().filter(|(_, listing)| listing.is_usable()) {
            let name = LockName::inode(*ino);
            if !platform.mount.locks().any(|lock| lock.name == name && lock.mode.reads()) {
                return Err(format!("the listing of {ino:?} is cached without its lock"));
            }
        }
        self.caches.borrow().check(self.now(), |ino| platform.mount.lock_mode(ino))
    }

    /// The requests in flight.
    pub(super) fn describe(&self) -> String {
        let connection = self.connection.borrow();
        format!("{:?}", connection.in_flight.values().map(|at| &at.call.op).collect::<Vec<_>>())
    }
}

impl Kernel for Host {
    fn now(&self) -> Instant {
        self.clock.get()
    }

    async fn sleep(&self, duration: Duration) {
        let end = self.now().plus(duration);
        until(|| (self.now() >= end).then_some(())).await;
    }

    fn can_expire_entries(&self) -> bool {
        true
    }

    async fn expire_entry(&self, dir: Ino, name: &[u8]) -> io::Result<Notified> {
        Ok(self.expire(dir, name).await)
    }

    fn invalidate_attributes(&self, ino: Ino) -> io::Result<Notified> {
        Ok(self.caches.borrow_mut().invalidate(ino))
    }

    async fn invalidate_pages(&self, ino: Ino, bytes: Range<u64>) -> io::Result<Notified> {
        let notified = self.invalidate_attributes(ino);
        self.listings.borrow_mut().entry(ino).and_modify(Listing::drop_pages);
        self.drop_pages(MOUNT_THREAD, ino, bytes).await;
        notified
    }

    fn writes_back_copies(&self) -> bool {
        false
    }

    async fn drain_requests(&self) {
        until(|| self.connection.borrow().queued.is_empty().then_some(())).await;
    }

    async fn observe(&self, thread: u32) -> Observed {
        match self.idle.borrow().contains(&thread) {
            true if thread.is_multiple_of(2) => Observed::LeftCall,
            // As in a request to another mount.
            true => Observed::Asleep,
            false if self.waiting.borrow().contains(&thread) => Observed::Asleep,
            false => Observed::Unknown,
        }
    }
}
