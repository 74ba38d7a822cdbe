//! The operations in progress: requests from the platform, and deletions of unused inodes.
//!
//! ```text
//!         begin            attempt waits           woken
//! Free ---------> Ready <--------------> Parked ---------> Ready
//!  ^                |
//!  |                | attempt finishes, or needs the platform
//!  |                v                                   resumed
//!  +---------- Answering (not yet polled) ---> Away -------------------> Ready
//!    finished                      transfer or permission check
//! ```
//!
//! There are many slots, but only a few operations are *active*: from an attempt until they end, or
//! until they wait for a lock, another operation or the server. Only active operations use the
//! device and the platform's buffers for file data.
//!
//! # Invariants
//!
//! * An active operation waits only for this host, so operations that wait for other hosts delay
//!   no others, however many they are.
//! * A read that holds a buffer stays active until it ends. Other reads keep their locks while they
//!   wait for that buffer, so any further wait could be for one of them.
//! * The oldest runnable operation runs first, and waiters for the same thing get it in arrival
//!   order.
//! * No query scans the operations that wait for a lock, an inode or a commit: each [`Park`]
//!   without parameters has its own queue.
//! * A query about empty queues searches nothing. Each step makes dozens of them.
//! * An operation that joins a queue in the order of arrival, and is not parked, goes into a plain
//!   list. Only the others are sorted by an index. A queue is the union of both.
//! * One user cannot take all slots: see [`FairShare`].

use super::limits::{MountLimits, RELOCATIONS_MAX};
use crate::arena::{Arena, ArenaFull, LazyVec};
use crate::client::fs::{Task, Wait};
use crate::client::items::{Key, Range};
use crate::client::op::{self, Caller, Op, OpBuffer, OpError, Reply, ReplyTtl, Request, Transfer};
use crate::fair_share::{FairShare, Limit, LimitLog, LimitReached};
use crate::file_locks::client::CloseBarrier;
use crate::format::Ino;
use crate::format::item::Time;
use crate::indexed::{Indexed, Record};
use crate::list::{Link, List};
use crate::mutant;
use core::ops::RangeInclusive;
use outrider_hal::Instant;

/// The event that a parked operation waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Park {
    /// An item cache fill; `asked` once the reader has accepted it.
    Fill { at: Key, range: Range, asked: bool },
    /// A transaction to become durable.
    Durable,
    /// Its changes to be durable, by the journal or by a transaction.
    Synced { data_only: bool },
    /// The end of the copying for a batch.
    Batch,
    /// A lock.
    Lock,
    /// The invalidation of the dentries in these directories.
    Invalidation([Option<Ino>; 2]),
    /// The leader's acknowledgement that a close has released file locks.
    Closing(CloseBarrier),
    /// Another operation to release an inode: see [`Slots::park_busy`].
    Busy,
    /// Inode numbers.
    Inos,
    /// Blocks for file data.
    Blocks,
    /// The leader's record of a declaration that has its file.
    Declared,
    /// The end of the wait for an evicted client that may still write its file.
    Fence,
    /// The end of a relocation of exposed blocks, or space for one.
    Relocation,
    /// The end of its copy of such blocks.
    Copy,
    /// The end of a freeze.
    Frozen,
    /// Something that quotas need.
    Account,
    /// The leader's list of snapshots.
    Snapshots,
    /// The platform's reading of the list of bad data.
    BadData,
    /// The leader's answer whether cloned blocks are still shared.
    Unshare,
    /// Fresh statfs figures.
    Statfs,
    /// Statfs figures that show `blocks` free blocks, at most until `until`.
    Space { blocks: u64, until: Instant },
    /// The commit of `edits` edits that are only in the journal, before a feed walk.
    Committed { edits: u64 },
    /// The answer to this root request, and then the read of a feed page.
    Feed { question: u64 },
    /// The read of a feed page, which is in progress.
    Reading,
    /// The leader's answer to a query about waiters for offline data.
    Waiters,
    /// Another generation of the waiters than `seen`, at most until `until`.
    Watch { seen: u64, until: Instant },
    /// A retry at this time.
    Until(Instant),
}

/// The reasons to wait that have a queue of their own. All others share one, which is searched.
const QUEUED: [Park; 15] = [
    Park::Lock,
    Park::Busy,
    Park::Durable,
    Park::Synced { data_only: false },
    Park::Synced { data_only: true },
    Park::Batch,
    Park::Inos,
    Park::Blocks,
    Park::Declared,
    Park::Fence,
    Park::Relocation,
    Park::Frozen,
    Park::Statfs,
    Park::Account,
    Park::Snapshots,
];
const LOCK: Queue = Queue::Parked(0);
const BUSY: Queue = Queue::Parked(1);

impl Park {
    /// Whether the wait ends without the help of other hosts, so that an operation stays active.
    fn is_local(&self) -> bool {
        mutant!(WaiterStaysActive => return true);
        matches!(
            self,
            Park::Fill { .. }
                | Park::Batch
                | Park::Reading
                | Park::BadData
                | Park::Copy
                | Park::Until(_)
        )
    }
}

/// The state of a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Free,
    Ready,
    Parked(Park),
    /// An answer for the platform is pending in [`Body::answer`].
    Answering,
    /// The platform is transferring data.
    Transferring,
    /// The platform is checking the caller's permissions.
    CheckingAccess,
}

/// An answer that the platform has not polled yet.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "there is no heap, and transfers are the usual case")]
pub(super) enum PendingAnswer {
    Done(Result<Reply, OpError>),
    Transfer(Transfer),
    Ask(op::Question),
}

/// Whether a signal has interrupted a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Signal {
    /// Its delay has expired: it ends as soon as it can.
    Expired,
    /// It may continue until this time.
    Due(Instant),
}

#[derive(Debug, Clone, Copy)]
struct State {
    stage: Stage,
    /// Its position in the order of arrival.
    age: u64,
    /// The id and the user of a request; `None` for a deletion.
    request: Option<(op::RequestId, u32)>,
    is_active: bool,
    /// It is in its queue's list, and not in the index of queues.
    is_listed: bool,
    signal: Option<Signal>,
    changes_names: bool,
    /// The inode that it last waited for in [`Park::Busy`].
    awaited: Ino,
    /// It was woken for that inode, and has yet to wake the next waiter.
    has_baton: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Queue {
    /// Ready and active.
    Running,
    /// Ready, but not active yet.
    Backlog,
    Answering,
    /// Waiting for the platform.
    Away,
    /// Parked for this reason of [`QUEUED`].
    Parked(u8),
    /// Parked for another reason.
    Mixed,
}

/// The number of queues whose operations are not parked. They come first, and have lists.
const LISTED: usize = 4;
/// The number of queues other than [`Queue::Parked`].
const FIXED_QUEUES: usize = 5;
const _: () = assert!(FIXED_QUEUES + QUEUED.len() <= u32::BITS as usize);

impl Queue {
    /// Its position in [`Lengths`].
    fn number(self) -> usize {
        match self {
            Queue::Running => 0,
            Queue::Backlog => 1,
            Queue::Answering => 2,
            Queue::Away => 3,
            Queue::Mixed => 4,
            Queue::Parked(at) => FIXED_QUEUES + usize::from(at),
        }
    }
}

/// The number of operations in each queue.
#[derive(Default)]
struct Lengths {
    counts: [u32; FIXED_QUEUES + QUEUED.len()],
    /// A bit for each count that is not 0.
    occupied: u32,
}

impl Lengths {
    fn of(&self, queue: Queue) -> u32 {
        self.counts[queue.number()]
    }

    fn add(&mut self, queue: Queue) {
        self.counts[queue.number()] += 1;
        self.occupied |= 1 << queue.number();
    }

    fn remove(&mut self, queue: Queue) {
        self.counts[queue.number()] -= 1;
        self.occupied &= !(u32::from(self.of(queue) == 0) << queue.number());
    }

    /// Whether any operation is parked.
    fn has_parked(&self) -> bool {
        self.occupied >> Queue::Mixed.number() != 0
    }

    /// The queues that are not empty, of the wait reasons that match `sort`.
    fn parked<F: Fn(&Park) -> bool>(&self, sort: F) -> impl Iterator<Item = Queue> + use<F> {
        let occupied = self.occupied >> FIXED_QUEUES;
        let end = occupied.bit_width() as u8;
        let matches = move |at: &u8| occupied >> at & 1 == 1 && sort(&QUEUED[usize::from(*at)]);
        (0..end).filter(matches).map(Queue::Parked)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lookup {
    /// By queue, group within the queue, and age.
    Queue(Queue, u64, u64),
    Request(Option<op::RequestId>),
    User(u32),
    Signal(Signal),
}

impl Record for State {
    type Key = Lookup;

    fn index_of(key: &Lookup) -> usize {
        match key {
            Lookup::Queue(..) => 0,
            Lookup::Request(_) => 1,
            Lookup::User(_) => 2,
            Lookup::Signal(_) => 3,
        }
    }

    fn key(&self, index: usize) -> Option<Lookup> {
        match index {
            0 if self.is_listed => None,
            0 => {
                let queue = self.queue();
                let group = match queue {
                    LOCK => u64::from(self.changes_names),
                    BUSY => self.awaited.0,
                    _ => 0,
                };
                Some(Lookup::Queue(queue, group, self.age))
            }
            1 => Some(Lookup::Request(self.request.map(|(id, _)| id))),
            2 => self.request.map(|(_, user)| Lookup::User(user)),
            _ => self.signal.map(Lookup::Signal),
        }
    }
}

impl State {
    fn queue(&self) -> Queue {
        match &self.stage {
            Stage::Ready if self.is_active => Queue::Running,
            Stage::Ready => Queue::Backlog,
            Stage::Answering => Queue::Answering,
            Stage::Free | Stage::Transferring | Stage::CheckingAccess => Queue::Away,
            Stage::Parked(park) => {
                let queued = QUEUED.iter().position(|queued| queued == park);
                queued.map_or(Queue::Mixed, |at| Queue::Parked(at as u8))
            }
        }
    }

    fn is_parked(&self, sort: impl Fn(&Park) -> bool) -> bool {
        matches!(&self.stage, Stage::Parked(park) if sort(park))
    }
}

fn all_of(queue: Queue) -> RangeInclusive<Lookup> {
    Lookup::Queue(queue, 0, 0)..=Lookup::Queue(queue, u64::MAX, u64::MAX)
}

/// The operations of one group of a queue, from this age on.
fn group_of(queue: Queue, group: u64, age: u64) -> RangeInclusive<Lookup> {
    Lookup::Queue(queue, group, age)..=Lookup::Queue(queue, group, u64::MAX)
}

const DELETIONS: RangeInclusive<Lookup> = Lookup::Request(None)..=Lookup::Request(None);

/// An operation.
pub(super) struct Body<'m> {
    pub(super) request: Request<&'m mut [u8]>,
    pub(super) task: Task,
    pub(super) answer: Option<PendingAnswer>,
    /// Its answer needs no lease: it was interrupted, or returns data that no lock covers.
    pub(super) unleased: bool,
    /// The TTLs of its reply.
    pub(super) ttl: ReplyTtl,
    pub(super) has_awaited_lock: bool,
    /// The inode, if this is a deletion.
    pub(super) deletes: Option<Ino>,
    /// The platform is executing an initializing write for it.
    pub(super) is_initializing: bool,
    /// Number of read failures so far.
    pub(super) failures: u8,
    /// The time without progress, for reports.
    pub(super) idle_ms: u32,
    /// It has asked for far more space than is free.
    pub(super) is_oversized: bool,
}

impl Body<'_> {
    fn idle() -> Self {
        let (caller, now) = (Caller::new(0, 0, 0), Time::default());
        let request = Request { caller, now, op: Op::Statfs { ino: Ino(0) }, buffer: None };
        Body {
            request,
            task: Task::for_request(),
            answer: None,
            unleased: false,
            ttl: ReplyTtl::default(),
            has_awaited_lock: false,
            deletes: None,
            is_initializing: false,
            failures: 0,
            idle_ms: 0,
            is_oversized: false,
        }
    }
}

/// The table of operations.
pub(super) struct Slots<'m> {
    states: Indexed<'m, State, 4>,
    bodies: LazyVec<'m, Body<'m>>,
    /// Each is sorted by age, except that of [`Queue::Away`].
    lists: [List; LISTED],
    links: LazyVec<'m, Link>,
    requests_max: u32,
    /// The same, unless a test has restricted it.
    requests_allowed: u32,
    deletions_max: u32,
    active_max: u32,
    /// Background tasks, and how many of them prefetch and relocate.
    deletions: u32,
    prefetches: u32,
    relocations: u32,
    prefetches_max: u32,
    /// No deletion may begin.
    are_deletions_paused: bool,
    active: u32,
    lengths: Lengths,
    ages: u64,
    reached: LimitLog,
}

impl<'m> Slots<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, limits: &MountLimits) -> Result<Self, ArenaFull> {
        let count = limits.requests + limits.deletions + limits.prefetches + RELOCATIONS_MAX;
        Ok(Slots {
            states: Indexed::carve(arena, count)?,
            bodies: arena.lazy(count)?,
            lists: [List::EMPTY; LISTED],
            links: arena.lazy(count)?,
            requests_max: limits.requests,
            requests_allowed: limits.requests,
            deletions_max: limits.deletions,
            active_max: limits.active,
            deletions: 0,
            prefetches: 0,
            relocations: 0,
            prefetches_max: limits.prefetches,
            are_deletions_paused: false,
            active: 0,
            lengths: Lengths::default(),
            ages: 0,
            reached: LimitLog::default(),
        })
    }

    /// Number of slots in use.
    pub(super) fn used(&self) -> usize {
        self.states.len() as usize
    }

    /// Total number of slots.
    pub(super) fn count(&self) -> u32 {
        self.requests_max + self.deletions_max + self.prefetches_max + RELOCATIONS_MAX
    }

    /// Accepts a request if its user's share allows. An urgent request may take any slot, including
    /// the last, which is reserved for it.
    #[expect(clippy::result_large_err, reason = "there is no heap, and the caller gets it back")]
    pub(super) fn begin(
        &mut self,
        id: op::RequestId,
        is_urgent: bool,
        request: Request<&'m mut [u8]>,
    ) -> Result<usize, Request<&'m mut [u8]>> {
        let (user, used) = (request.caller.uid, self.states.len() - self.deletions);
        let of_user = || self.states.count(Lookup::User(user)..=Lookup::User(user));
        let share = FairShare { total: self.requests_allowed - 1 };
        if let Err(reached) = share.check(Limit::Requests, user, used, of_user)
            && !(is_urgent && used < self.requests_allowed)
        {
            self.reached.note(reached);
            return Err(request);
        }
        let at = self.enter(Some((id, user)), request.op.changed_dirs() != [None; 2]);
        self.bodies[at].request = request;
        Ok(at)
    }

    /// A limit that was reached since the last call.
    pub(super) fn poll_limit(&mut self) -> Option<LimitReached> {
        self.reached.poll()
    }

    /// Begins a task that frees space of an inode, in a slot for deletions, if one is free.
    pub(super) fn begin_background(&mut self, ino: Ino, task: Task) -> bool {
        if !self.has_room_for_deletion() {
            return false;
        }
        self.enter_background(ino, task);
        true
    }

    fn enter_background(&mut self, ino: Ino, task: Task) {
        self.deletions += 1;
        let at = self.enter(None, false);
        self.bodies[at].task = task;
        self.bodies[at].deletes = Some(ino);
    }

    /// Whether a prefetch could begin.
    pub(super) fn has_room_for_prefetch(&self) -> bool {
        self.prefetches < self.prefetches_max
    }

    /// Begins a prefetch, for which there is room. It is a background task of inode 0.
    pub(super) fn begin_prefetch(&mut self, task: Task) {
        self.prefetches += 1;
        self.enter_background(Ino(0), task);
    }

    /// Begins a task that relocates, while there is no other. It is a background task of inode 0.
    pub(super) fn begin_relocation(&mut self, task: Task) {
        self.relocations += 1;
        self.enter_background(Ino(0), task);
    }

    /// A prefetch in progress.
    pub(super) fn find_prefetch(&self) -> Option<usize> {
        self.slots(DELETIONS).find(|at| self.bodies[*at].task.is_prefetch())
    }

    /// Whether new background tasks must wait.
    pub(super) fn are_deletions_paused(&self) -> bool {
        self.are_deletions_paused
    }

    /// Whether a deletion could begin.
    pub(super) fn has_room_for_deletion(&self) -> bool {
        self.deletions - self.prefetches - self.relocations < self.deletions_max
            && !self.are_deletions_paused
    }

    /// Sets whether new deletions and other background tasks must wait.
    pub(super) fn pause_deletions(&mut self, are_paused: bool) {
        self.are_deletions_paused = are_paused;
    }

    /// An upper bound on the slots in use.
    pub(super) fn high_water(&self) -> usize {
        self.states.slots_end() as usize
    }

    /// A background task that no call waits for, and whose stage matches `sort`.
    pub(super) fn find_background(&self, sort: impl Fn(Stage) -> bool) -> Option<usize> {
        let mut unawaited = self.slots(DELETIONS).filter(|at| !self.bodies[*at].task.relocates());
        unawaited.find(|at| sort(self.state(*at).stage))
    }

    /// Inodes that are being deleted.
    pub(super) fn deleting(&self) -> impl Iterator<Item = Ino> + '_ {
        self.states.range(DELETIONS).filter_map(|slot| self.bodies[slot as usize].deletes)
    }

    fn enter(&mut self, request: Option<(op::RequestId, u32)>, changes_names: bool) -> usize {
        self.ages += 1;
        let state = State {
            stage: Stage::Ready,
            age: self.ages,
            request,
            is_active: false,
            is_listed: true,
            signal: None,
            changes_names,
            awaited: Ino(0),
            has_baton: false,
        };
        let at = self.states.insert(state).expect("the limits were checked") as usize;
        self.links.grow_to(at + 1, || Link::FREE);
        self.join(at, &state);
        match self.bodies.get_mut(at) {
            Some(body) => *body = Body::idle(),
            None => self.bodies.grow_to(at + 1, Body::idle),
        }
        at
    }

    /// Frees a slot, and returns its request's buffer.
    pub(super) fn end(&mut self, at: usize) -> Option<OpBuffer<&'m mut [u8]>> {
        let state = self.states.remove(at as u32);
        self.deletions -= u32::from(state.request.is_none());
        self.prefetches -= u32::from(self.bodies[at].task.is_prefetch());
        self.relocations -= u32::from(self.bodies[at].task.relocates());
        self.active -= u32::from(state.is_active);
        self.leave(at, &state);
        self.bodies[at].request.buffer.take()
    }

    /// Interrupts a request: it must end by `due`, unless it was interrupted earlier.
    pub(super) fn signal(&mut self, at: usize, due: Instant) {
        self.states.update(at as u32, |state| _ = state.signal.get_or_insert(Signal::Due(due)));
    }

    /// The first name-changing operation that waits for a lock and matches the predicate.
    pub(super) fn waits_for_lock(&self, matches: impl Fn(&Body<'m>) -> bool) -> Option<usize> {
        self.slots(group_of(LOCK, 1, 0)).find(|at| matches(&self.bodies[*at]))
    }

    /// The tasks that wait for locks.
    pub(super) fn lock_waiters(&self) -> impl Iterator<Item = &Task> {
        self.slots(all_of(LOCK)).map(|at| &self.bodies[at].task)
    }

    /// Whether the platform is transferring data for any operation.
    pub(super) fn has_transfer(&self) -> bool {
        self.listed(Queue::Away).any(|at| self.stage(at) == Stage::Transferring)
    }

    /// An operation that waits for quotas and matches the predicate.
    pub(super) fn waits_for_account(&self, matches: impl Fn(&Body<'m>) -> bool) -> Option<usize> {
        let waits = |at: &usize| matches!(self.stage(*at), Stage::Parked(Park::Account));
        (0..self.high_water()).filter(waits).find(|at| matches(&self.bodies[*at]))
    }

    pub(super) fn body(&mut self, at: usize) -> &mut Body<'m> {
        &mut self.bodies[at]
    }

    pub(super) fn stage(&self, at: usize) -> Stage {
        self.states.get(at as u32).map_or(Stage::Free, |state| state.stage)
    }

    /// The files of the reads that hold a buffer, and have not ended.
    pub(super) fn begun_reads(&self) -> impl Iterator<Item = Ino> {
        let is_active =
            |at: &usize| self.states.get(*at as u32).is_some_and(|state| state.is_active);
        let bodies = (0..self.high_water()).filter(is_active).map(|at| &self.bodies[at]);
        bodies.filter(|body| body.task.holds_buffer()).filter_map(|body| body.request.op.subject())
    }

    /// Lowers the limits of requests and of active operations. Those in progress go on.
    pub(super) fn restrict(&mut self, requests: u32, active: u32) {
        assert!(requests >= 2 && active >= 1, "a mount needs these to make progress");
        self.requests_allowed = requests.min(self.requests_max);
        self.active_max = active.min(self.active_max);
    }

    /// The inode for which an operation in [`Park::Busy`] waits.
    pub(super) fn awaited(&self, at: usize) -> Ino {
        self.state(at).awaited
    }

    fn state(&self, at: usize) -> &State {
        &self.states[at as u32]
    }

    fn update(&mut self, at: usize, change: impl FnOnce(&mut State)) {
        let old = *self.state(at);
        let mut new = old;
        change(&mut new);
        self.active = self.active + u32::from(new.is_active) - u32::from(old.is_active);
        let queue = new.queue();
        if queue != old.queue() {
            self.leave(at, &old);
            let follows = |last: u32| queue == Queue::Away || self.states[last].age < new.age;
            new.is_listed = self.list(queue).is_some_and(|list| list.back().is_none_or(follows));
            self.join(at, &new);
        }
        self.states.update(at as u32, |state| *state = new);
    }

    fn list(&self, queue: Queue) -> Option<&List> {
        self.lists.get(queue.number())
    }

    /// Adds an operation to the queue of this state.
    fn join(&mut self, at: usize, state: &State) {
        let queue = state.queue();
        self.lengths.add(queue);
        if state.is_listed {
            self.lists[queue.number()].push_back(&mut self.links, at as u32);
        }
    }

    /// Removes it from that queue.
    fn leave(&mut self, at: usize, state: &State) {
        let queue = state.queue();
        self.lengths.remove(queue);
        if state.is_listed {
            self.lists[queue.number()].remove(&mut self.links, at as u32);
        }
    }

    /// Moves an operation to a stage other than [`Stage::Free`].
    pub(super) fn set_stage(&mut self, at: usize, stage: Stage) {
        let is_over = stage == Stage::Answering
            && matches!(self.bodies[at].answer, Some(PendingAnswer::Done(_)));
        let rests = is_over || matches!(stage, Stage::Parked(park) if !park.is_local());
        assert!(
            is_over || !rests || !self.bodies[at].task.holds_buffer() || mutant::is_any_active(),
            "a read that holds a buffer waits only for the device, not in {stage:?}"
        );

        self.update(at, |state| {
            (state.stage, state.is_active) = (stage, state.is_active && !rests);
        });
    }

    /// Queues an operation's answer for the platform.
    pub(super) fn set_answer(&mut self, at: usize, answer: PendingAnswer) {
        self.body(at).answer = Some(answer);
        self.set_stage(at, Stage::Answering);
    }

    /// Parks an operation after an attempt.
    pub(super) fn park(&mut self, at: usize, wait: Wait) {
        // These waits may outlast an invalidation of the kernel's caches.
        self.body(at).has_awaited_lock |=
            matches!(wait, Wait::Lock(_) | Wait::Fence | Wait::Relocation | Wait::Snapshots);
        let park = match wait {
            Wait::Fill { at, range, asked } => Park::Fill { at, range, asked },
            Wait::Durable => Park::Durable,
            Wait::Synced { data_only } => Park::Synced { data_only },
            Wait::Again => return self.set_stage(at, Stage::Ready),
            Wait::Batch => Park::Batch,
            Wait::Lock(_) => Park::Lock,
            Wait::Busy(ino) => return self.park_busy(at, ino),
            Wait::Inos(_) => Park::Inos,
            Wait::Blocks => Park::Blocks,
            Wait::Account => Park::Account,
            Wait::Declared => Park::Declared,
            Wait::Fence => Park::Fence,
            Wait::Relocation => Park::Relocation,
            Wait::Copy => Park::Copy,
            Wait::BadData => Park::BadData,
            Wait::Unshare => Park::Unshare,
            Wait::Snapshots => Park::Snapshots,
            Wait::Space(_) => unreachable!("handled by await_space"),
        };
        self.set_stage(at, Stage::Parked(park));
    }

    /// Answers a request, which no longer holds anything.
    pub(super) fn finish(&mut self, at: usize, result: Result<Reply, OpError>) {
        self.wake_busy(at, None);
        self.set_answer(at, PendingAnswer::Done(result));
    }

    /// Wakes waiters for inodes after an operation has run or was aborted; `blocked_on` is the
    /// claimed inode that it now waits for.
    ///
    /// Releasing an inode wakes only the oldest waiter, which passes a baton to the next when it
    /// has run. The baton stops at a waiter that is blocked by a claim, whose release starts a new
    /// one. So a release costs no more attempts than there are operations that can proceed.
    pub(super) fn wake_busy(&mut self, at: usize, blocked_on: Option<Ino>) {
        while let Some(ino) = self.body(at).task.poll_released() {
            self.pass_baton(ino, 0);
        }
        if let Some((ino, age)) = self.take_baton(at)
            && blocked_on != Some(ino)
        {
            mutant!(WakeupNotPassedOn => return);
            self.pass_baton(ino, age);
        }
    }

    /// Parks an operation until another releases this inode.
    fn park_busy(&mut self, at: usize, ino: Ino) {
        self.update(at, |state| state.awaited = ino);
        self.set_stage(at, Stage::Parked(Park::Busy));
    }

    /// Wakes the oldest operation from this age on that waits for an inode, and hands it the baton.
    fn pass_baton(&mut self, ino: Ino, age: u64) {
        if self.lengths.of(BUSY) > 0
            && let Some(slot) = self.states.first(group_of(BUSY, ino.0, age))
        {
            self.update(slot as usize, |it| (it.stage, it.has_baton) = (Stage::Ready, true));
        }
    }

    /// If the operation has the baton: the inode, and the age from which waiters follow it.
    fn take_baton(&mut self, at: usize) -> Option<(Ino, u64)> {
        let State { has_baton, awaited, age, .. } = *self.state(at);
        has_baton.then(|| {
            self.update(at, |state| state.has_baton = false);
            (awaited, age + 1)
        })
    }

    pub(super) fn id(&self, at: usize) -> op::RequestId {
        self.state(at).request.map_or(op::RequestId(0), |(id, _)| id)
    }

    fn slots(&self, keys: RangeInclusive<Lookup>) -> impl Iterator<Item = usize> {
        self.states.range(keys).map(|slot| slot as usize)
    }

    fn listed(&self, queue: Queue) -> impl Iterator<Item = usize> {
        self.list(queue).unwrap_or(&List::EMPTY).iter(&self.links).map(|slot| slot as usize)
    }

    fn first(&self, queue: Queue) -> Option<usize> {
        self.first_that(queue, |_| true)
    }

    /// The first operation that matches, in a queue other than [`Queue::Away`].
    fn first_that(&self, queue: Queue, matches: impl Fn(&usize) -> bool) -> Option<usize> {
        let listed = self.listed(queue).find(&matches);
        if self.lengths.of(queue) == self.list(queue).map_or(0, List::len) {
            return listed;
        }
        self.oldest_of(self.slots(all_of(queue)).find(matches).into_iter().chain(listed))
    }

    fn oldest_of(&self, slots: impl Iterator<Item = usize>) -> Option<usize> {
        slots.min_by_key(|at| self.state(*at).age)
    }

    /// The operations in [`Queue::Mixed`] whose wait matches `sort`.
    fn mixed(&self, sort: impl Fn(&Park) -> bool) -> impl Iterator<Item = usize> {
        let mixed = self.slots(all_of(Queue::Mixed)).take(self.lengths.of(Queue::Mixed) as usize);
        mixed.filter(move |at| self.state(*at).is_parked(&sort))
    }

    /// The slot of a request in progress.
    pub(super) fn find(&self, id: op::RequestId) -> Option<usize> {
        self.states.find(Lookup::Request(Some(id))).map(|slot| slot as usize)
    }

    /// The oldest operation whose stage matches `sort`; but see
    /// [`oldest_parked`](Self::oldest_parked).
    pub(super) fn oldest(&self, sort: impl Fn(&Stage) -> bool) -> Option<usize> {
        let heads =
            [Queue::Running, Queue::Backlog, Queue::Answering].map(|queue| self.first(queue));
        let others = heads.into_iter().flatten().chain(self.listed(Queue::Away));
        let parked = self.oldest_parked(|park| sort(&Stage::Parked(*park)));
        self.oldest_of(others.filter(|at| sort(&self.state(*at).stage)).chain(parked))
    }

    /// The oldest runnable operation: it is active, or may become so.
    pub(super) fn oldest_ready(&self) -> Option<usize> {
        let backlog = if self.active < self.active_max { self.first(Queue::Backlog) } else { None };
        self.oldest_of(self.first(Queue::Running).into_iter().chain(backlog))
    }

    /// Activates and returns the oldest runnable operation.
    pub(super) fn start_oldest_ready(&mut self) -> Option<usize> {
        let at = self.oldest_ready()?;
        self.update(at, |state| state.is_active = true);
        Some(at)
    }

    /// The oldest operation with a pending answer.
    pub(super) fn oldest_answering(&self) -> Option<usize> {
        self.first(Queue::Answering)
    }

    /// The oldest operation whose wait matches `sort`. Of those that wait for a lock or an inode,
    /// only the first group is considered.
    pub(super) fn oldest_parked(&self, sort: impl Fn(&Park) -> bool) -> Option<usize> {
        if !self.lengths.has_parked() {
            return None;
        }
        let heads = self.lengths.parked(&sort).filter_map(|queue| self.first(queue));
        self.oldest_of(heads.chain(self.mixed(&sort).next()))
    }

    /// The oldest operation with a pending answer that needs no lease.
    pub(super) fn oldest_unleased(&self) -> Option<usize> {
        self.first_that(Queue::Answering, |at| self.bodies[*at].unleased)
    }

    /// An interrupted request whose delay has expired and that can end, because it has no platform
    /// or device I/O in flight.
    pub(super) fn overdue(
        &mut self,
        now: Instant,
        ends: impl Fn(&Body<'_>) -> bool,
    ) -> Option<usize> {
        let due = |at| Lookup::Signal(Signal::Due(at));
        let can_end = |slots: &Self, at: usize| {
            let body = &slots.bodies[at];
            let rests = match slots.state(at).stage {
                Stage::Ready | Stage::Parked(_) => true,
                Stage::Answering => !matches!(body.answer, Some(PendingAnswer::Done(_))),
                Stage::Free | Stage::Transferring | Stage::CheckingAccess => false,
            };
            rests && ends(body)
        };
        // New ones come first, so that ending many in a row does not pass the others each time.
        while let Some(slot) = self.states.first(due(Instant(0))..=due(now)) {
            self.states.update(slot, |state| state.signal = Some(Signal::Expired));
            if can_end(self, slot as usize) {
                return Some(slot as usize);
            }
        }
        let over = Lookup::Signal(Signal::Expired);
        self.slots(over..=over).find(|at| can_end(self, *at))
    }

    /// The earliest expiry of an interrupted request's delay.
    pub(super) fn next_signal(&self) -> Option<Instant> {
        let due = |at| Lookup::Signal(Signal::Due(Instant(at)));
        match self.states[self.states.first(due(0)..=due(u64::MAX))?].signal? {
            Signal::Due(due) => Some(due),
            Signal::Expired => None,
        }
    }

    /// Wakes all operations whose wait matches `sort`.
    pub(super) fn wake(&mut self, sort: impl Fn(&Park) -> bool) {
        for queue in self.lengths.parked(&sort) {
            while let Some(at) = self.first(queue) {
                self.set_stage(at, Stage::Ready);
            }
        }
        let mut age = 0;
        for _ in 0..self.lengths.of(Queue::Mixed) {
            let Some(slot) = self.states.first(group_of(Queue::Mixed, 0, age)) else { break };
            age = self.states[slot].age + 1;
            if self.states[slot].is_parked(&sort) {
                self.set_stage(slot as usize, Stage::Ready);
            }
        }
    }

    /// Whether any operation's wait matches `sort`.
    pub(super) fn waits(&self, sort: impl Fn(&Park) -> bool) -> bool {
        self.oldest_parked(sort).is_some()
    }

    /// Whether any operation waits for a thaw, a fence or a relocation, which can take any time.
    pub(super) fn has_suspended(&self) -> bool {
        self.lengths
            .parked(|park| matches!(park, Park::Frozen | Park::Fence | Park::Relocation))
            .next()
            .is_some()
    }

    /// Number of operations whose wait matches `sort`.
    pub(super) fn waiting(&self, sort: impl Fn(&Park) -> bool) -> usize {
        let queued: u32 = self.lengths.parked(&sort).map(|queue| self.lengths.of(queue)).sum();
        queued as usize + self.mixed(&sort).count()
    }

    /// The earliest retry time or timeout of a parked operation.
    pub(super) fn next_time(&self) -> Option<Instant> {
        let time = |stage| match stage {
            Stage::Parked(Park::Until(at) | Park::Watch { until: at, .. }) => Some(at),
            _ => None,
        };
        self.mixed(|_| true).filter_map(|at| time(self.stage(at))).min()
    }
}

#[cfg(test)]
mod tests;
