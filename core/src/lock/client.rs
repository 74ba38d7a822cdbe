//! The lock client: the locks granted to this client, the operations that use them, and revocation.
//!
//! A mount may cache and change only what its cluster locks cover. Asking the leader for each
//! operation would be slow, so a granted lock is kept until the server revokes it, or until it is
//! the oldest of too many idle locks. An operation's use of a lock, or its wait for one, is a
//! *hold*. `docs/internals/routes.md` follows a grant and a revocation through all files.
//!
//! Revocation has phases. Asterisks mark the work of the *owner*: the client's `Mount`, which
//! contains this lock client. `to` is the mode that the client may keep.
//!
//! ```text
//!         acquire           Grant                      Revoke
//! (none) -------> requested --------> held, mode M -----------------> Grace: usable as before,
//!   ^               |   ^               ^   |                           |   for a bounded time
//!   |       Refuse  |   | retry         |   | idle, too many            v
//!   |               v   |               |   |                     InvalidatePages  *page cache*
//!   +<---------- refused                |   v                           |
//!   |  too often                        | Drain <---- AwaitEntries <----+  *dentries*
//!   |                                   |   |  ^   operations beyond `to` wait or finish;
//!   |                                   |   |  |   *dirty items are committed*; cached
//!   |                                   |   |  |   attributes are invalidated
//!   |                    `to` is read   |   v  |   repeated if disturbed meanwhile
//!   |                    +--------------+ DropItems  *items beyond `to` are dropped*
//!   |     `to` is null   |                  |
//!   +--------------------+------------------+
//!         Release(kept = `to`)
//! ```
//!
//! A second revoke can lower `to`. The phase then stays, but Drain goes back to InvalidatePages if
//! pages lie beyond the new mode, and a pass of DropItems that has begun is repeated.
//!
//! The mode changes only at the end. Until then the client *holds* the lock, and reports it as held
//! to a new leader.
//!
//! # Invariants
//!
//! * An operation is admitted only if `mode` covers its request and the lease is valid. Only
//!   messages of the current `term` change `mode`.
//! * A grant admits all its waiters before a following revoke is processed.
//! * No use of the lock extends the grace period. Only the *reply barrier* can outlast it: the wait
//!   until the kernel's threads have applied the replies from before the revoke.
//! * From the end of grace and of the [`pages`] invalidation until the release, no operation is
//!   admitted that `to` does not cover, except readers that the invalidation of dentries may wait
//!   for.
//! * A release follows the commit of all writes under the lock, and an undisturbed pass of dropping
//!   cached items.
//! * A lock stops covering reads only after the kernel's caches under it are invalid: see
//!   [`kernel_cache`].
//! * An operation never waits for a lock that it holds, nor for an upgrade of it, on which two
//!   clients would deadlock.
//! * Each lock has at most one message due, derived from its state at send time: a release first,
//!   then a request. Incoming messages queue nothing more, so they are handled even when nothing
//!   can be sent.

use super::table::Table;
use super::{LockName, Mode, Refusal};
use crate::arena::{Arena, ArenaFull, LazyVec};
use crate::format::key::Key;
use crate::format::wire::message::Exclusions;
use crate::format::{Seq, Term};
use crate::list::{Link, List, NONE};
use crate::mutant;
use core::time::Duration;
use epochs::Epoch;
use history::{Histories, History};
use kernel_cache::{CacheBackoff, CachedState};
use narrowing::Hints;
use outrider_hal::Instant;
use pages::Pages;

pub mod epochs;
mod history;
pub mod kernel_cache;
mod limits;
mod messages;
mod narrowing;
pub mod pages;
pub mod pauses;
mod reload;
mod revocation;
mod trace;

pub use limits::{Limits, LimitsError};
pub(crate) use trace::Revocation;
pub use trace::RevokePhase;

/// An operation's slot number, below [`Limits::ops`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u32);

/// An operation's use of a lock, which determines when a revoke blocks it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// It reads or changes items or file data.
    Ordinary,
    /// It reads [`pages`] that the kernel keeps afterwards.
    Pages,
    /// It changes names, and cannot be made to give way to the invalidation of dentries, which
    /// waits for its end.
    Unrepeatable,
}

impl Class {
    const ALL: [Class; 3] = [Class::Ordinary, Class::Pages, Class::Unrepeatable];
}

/// The result of acquiring a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acquired {
    /// The operation holds it until it releases it.
    Held {
        /// Changes whenever read access has lapsed: data read under another value must be read
        /// again. Never 0.
        refresh: u64,
    },
    /// The operation is queued; [`LockClient::poll_ready`] will return it.
    Waiting,
}

/// The reason why an operation cannot get a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refused {
    /// It holds the lock in a mode that does not cover the new request, and must release it first.
    /// Two clients that each waited for the other's read to end would deadlock.
    Upgrade,
    /// It holds as many locks as one operation may.
    Holds,
    /// The server refused every retry for lack of capacity.
    Server(Refusal),
}

/// Work that a revocation needs from the owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Clear the [marks](LockClient::note_marks) and commit the dirty items under the lock, then
    /// call [`LockClient::on_durable`].
    MakeDurable {
        /// The lock.
        name: LockName,
    },
    /// Drop everything cached under the lock that `to` does not allow, then call
    /// [`LockClient::items_dropped`].
    DropItems {
        /// The lock.
        name: LockName,
        /// The mode held afterwards.
        to: Mode,
        /// The number of earlier passes for this revoke, which had to be repeated.
        pass: u32,
    },
}

/// The reply to a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reply {
    /// None. Any resulting messages come from [`LockClient::poll_message`].
    Nothing,
    /// A batch of [`LockClient::recover`] from this key on.
    Batch(Key),
}

/// A protocol violation by the server. The session must end; the next greeting resynchronizes the
/// state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Violation {
    /// The message is not from the current term.
    Term,
    /// A grant or refusal without a request, or a recovery request after recovery has finished.
    Unsolicited,
    /// A grant that is not newer than the last, or a revoke of a grant that has not arrived.
    Generation,
    /// A grant during a revocation, a grant that lowers the mode, or a revoke that raises it.
    Revoking,
    /// The server assumes that this client holds no locks, but it holds some.
    UnrecordedLocks,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The lock is usable as before, at most until `until`, but at least until the reply barrier
    /// has passed.
    Grace { until: Instant },
    /// Pages beyond `to` are invalidated. Operations that read no pages are admitted.
    InvalidatePages,
    /// Waits for the invalidation of dentries, which began with the revoke. Readers are admitted,
    /// and the operations that it would wait for.
    AwaitEntries,
    /// Users finish; then the owner is notified to commit the dirty items.
    Drain { notified: bool },
    /// The owner drops its cached items.
    DropItems,
}

#[derive(Debug, Clone, Copy)]
struct Revoke {
    /// The mode to keep. Anything that this mode does not cover is "beyond `to`".
    to: Mode,
    phase: Phase,
    pass: u32,
    /// Since this pass began, `to` was lowered or the kernel was given more to cache.
    disturbed: bool,
    /// Until this time, a thread may not have [applied](LockClient::replies_applied) a reply from
    /// before the revoke.
    barrier_until: Instant,
    /// The time without progress, for reports.
    idle_ms: u32,
}

#[derive(Debug, Clone, Copy)]
struct Lock {
    /// The mode held.
    mode: Mode,
    /// The mode that this term's server has on record. Exceeds `mode` while a release is due.
    server_mode: Mode,
    /// The grant's generation; 0 if the lock was recovered by this term's server.
    generation: u64,
    /// The outstanding request; null when there is none.
    requested: Mode,
    revoke: Option<Revoke>,
    /// Operations that use it, by mode.
    users: [u32; 3],
    /// Holds that wait.
    waiters: List,
    /// Number of waiters, by mode and class.
    waiting: [[u32; Class::ALL.len()]; 3],
    refresh: u64,
    /// The newest transaction in which an item under it was dirtied.
    dirty: Seq,
    used_at: Instant,
    cached: CachedState,
    pages: Pages,
    history: History,
    retry_at: Option<Instant>,
    retries: u8,
    /// It is being released because of [a pause](pauses).
    predates_pause: bool,
    /// The owner may have items to change before the write mode goes.
    has_marks: bool,
}

impl Lock {
    const FREE: Lock = Lock {
        mode: Mode::Null,
        server_mode: Mode::Null,
        generation: 0,
        requested: Mode::Null,
        revoke: None,
        users: [0; 3],
        waiters: List::EMPTY,
        waiting: [[0; Class::ALL.len()]; 3],
        refresh: 0,
        dirty: Seq(0),
        used_at: Instant(0),
        cached: CachedState::NONE,
        pages: Pages::NONE,
        history: History::NONE,
        retry_at: None,
        retries: 0,
        predates_pause: false,
        has_marks: false,
    };

    /// Whether an operation may use the lock now, ignoring the lease.
    fn admits(&self, wanted: Mode, class: Class) -> bool {
        let reads_pages = class == Class::Pages;
        mutant!(PagesReadInInvalidation => let reads_pages = false);

        let usable = match self.revoke {
            None => self.mode,
            Some(Revoke { to, phase, .. }) => match phase {
                Phase::Grace { .. } => self.mode,
                _ if reads_pages => Mode::Null,
                Phase::InvalidatePages => self.mode,
                Phase::AwaitEntries if class == Class::Unrepeatable => self.mode,
                Phase::AwaitEntries => Mode::Read,
                Phase::Drain { .. } | Phase::DropItems => to,
            },
        };

        mutant!(WritersAdmittedAfterPause => return usable.covers(wanted));
        usable.covers(wanted) && !(self.predates_pause && wanted.writes())
    }

    fn has_waiting_writer(&self) -> bool {
        self.waiting[Mode::Write.index()] != [0; Class::ALL.len()]
    }

    /// The number of waiters that it admits.
    fn admissible(&self) -> u32 {
        let mut count = 0;
        for mode in Mode::USED {
            for class in Class::ALL {
                let waiting = self.waiting[mode.index()][class as usize];
                if waiting > 0 && self.admits(mode, class) {
                    count += waiting;
                }
            }
        }
        count
    }

    /// Whether any user holds more than `to`.
    fn users_beyond(&self, to: Mode) -> bool {
        Mode::USED.iter().any(|mode| self.users[mode.index()] > 0 && !to.covers(*mode))
    }

    fn is_dirty(&self, durable: Seq) -> bool {
        mutant!(ReleaseBeforeDurable => return false);
        self.dirty > durable
    }

    fn is_used(&self) -> bool {
        self.users != [0; 3]
    }

    /// The end of the grace period if nothing else happens. It ends early once the lock has been
    /// unused for `linger`.
    fn grace_end(&self, until: Instant, to: Mode, linger: Duration) -> Instant {
        mutant!(GraceExtended => let until = Instant(u64::MAX));
        let end = if self.users_beyond(to) { until } else { until.min(self.used_at.plus(linger)) };
        mutant!(GraceEndsBeforeReplyApplied => return end);

        // The reply barrier must pass too, unless the dentries expire first.
        let Some(revoke) = self.revoke else { return end };
        end.max(revoke.barrier_until.min(self.entries_cached_until(to)))
    }

    /// The mode to request for the waiters. It covers at least the first.
    fn needs(&self, first: Mode) -> Mode {
        // If the held mode covers it, the waiter waits for the lease or for a revoke to end.
        if self.mode.covers(first) {
            return Mode::Null;
        }

        // One request for writing saves the upgrade that would follow.
        let writes = self.has_waiting_writer() || self.history.expects_write();
        if first == Mode::Read && writes { Mode::Write } else { first }
    }

    /// Whether it is held, and nothing uses it or happens to it.
    fn is_idle(&self) -> bool {
        let quiet =
            self.revoke.is_none() && self.requested == Mode::Null && self.server_mode == self.mode;
        quiet && self.mode != Mode::Null && !self.is_used() && self.waiters.is_empty()
    }

    /// Whether its slot can be freed.
    fn is_unused(&self) -> bool {
        let null = [self.mode, self.server_mode, self.requested] == [Mode::Null; 3];
        null && self.revoke.is_none() && !self.is_used() && self.waiters.is_empty()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HoldState {
    /// The slot is free.
    Free,
    /// Queued for the lock.
    Waiting,
    /// Queued for a free slot in the lock table.
    Starved,
    /// The operation uses the lock.
    Using,
}

/// A lock that an operation holds or waits for.
#[derive(Debug, Clone, Copy)]
struct Hold {
    state: HoldState,
    name: LockName,
    /// Slot of the lock, unless starved.
    lock: u32,
    mode: Mode,
    class: Class,
}

impl Hold {
    const FREE: Hold = Hold {
        state: HoldState::Free,
        name: LockName::RENAME,
        lock: NONE,
        mode: Mode::Null,
        class: Class::Ordinary,
    };
}

#[derive(Debug, Clone, Copy)]
struct Op {
    /// The hold it waits for.
    waits: u32,
    /// The result of its wait.
    result: Result<(), Refused>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SessionState {
    /// Held locks are being reported to the server, or no server has been greeted yet.
    Recovering,
    Live,
}

/// A lock's state, for status reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct View {
    /// The lock.
    pub name: LockName,
    /// The mode held.
    pub mode: Mode,
    /// The mode requested.
    pub asked: Mode,
    /// The target mode of a revoke in progress.
    pub revoke: Option<Mode>,
    /// Operations that read, write and write only.
    pub users: [u32; 3],
    /// Operations that wait.
    pub waiters: u32,
}

/// The lock client of a mount.
pub struct LockClient<'m> {
    limits: Limits,
    term: Term,
    session_state: SessionState,
    /// No operation is admitted from this time on.
    lease_until: Instant,
    /// The newest transaction that is durable.
    durable: Seq,
    /// The latest [`Lock::refresh`] given out.
    refresh: u64,
    /// Block copies from earlier epochs are invalid under every lock.
    copies_since: Epoch,
    /// The same for single files, by the remainder of their inode numbers.
    file_copies_since: [Epoch; epochs::FILE_EPOCHS],
    table: Table<'m>,
    locks: LazyVec<'m, Lock>,
    /// For each held lock, the inodes that its grant does not cover.
    excluded: LazyVec<'m, Exclusions>,
    hints: Hints<'m>,
    /// [`Limits::holds_per_op`] for each operation.
    holds: LazyVec<'m, Hold>,
    ops: LazyVec<'m, Op>,
    /// In `Lock::waiters` or `starved`.
    in_waiters: LazyVec<'m, Link>,
    /// Holds queued for a slot in the lock table.
    starved: List,
    /// In `ready`.
    in_ready: LazyVec<'m, Link>,
    /// Operations whose wait has ended.
    ready: List,
    in_idle: LazyVec<'m, Link>,
    /// Idle locks, the longest idle first.
    idle: List,
    in_outbox: LazyVec<'m, Link>,
    /// Locks with a message due.
    outbox: List,
    in_actions: LazyVec<'m, Link>,
    /// Locks with an action due. The phase determines which.
    actions: List,
    in_revoking: LazyVec<'m, Link>,
    /// Locks with a revoke.
    revoking: List,
    in_timed: LazyVec<'m, Link>,
    /// Locks that wait for the end of grace, a TTL or a retry delay.
    timed: List,
    in_to_invalidate: LazyVec<'m, Link>,
    /// Locks with a kernel cache invalidation due.
    to_invalidate: List,
    /// Number of invalidations issued.
    invalidations: u64,
    /// All TTLs given to the kernel have expired by this time.
    cached_until: Instant,
    backoff: CacheBackoff,
    histories: Histories,
    pub(crate) phase_log: trace::PhaseLog,
}

impl<'m> LockClient<'m> {
    /// Allocates a lock client with no locks and no server. The limits must be valid.
    pub fn carve(arena: &mut Arena<'m>, limits: &Limits) -> Result<LockClient<'m>, ArenaFull> {
        let holds = limits.ops * limits.holds_per_op;
        let locks = limits.locks;
        Ok(LockClient {
            limits: *limits,
            term: Term::NONE,
            session_state: SessionState::Recovering,
            lease_until: Instant(0),
            durable: Seq(0),
            refresh: 0,
            copies_since: Epoch(0),
            file_copies_since: [Epoch(0); epochs::FILE_EPOCHS],
            table: Table::carve(arena, locks)?,
            locks: arena.lazy(locks)?,
            excluded: arena.lazy(locks)?,
            hints: Hints::carve(arena)?,
            holds: arena.lazy(holds)?,
            ops: arena.lazy(limits.ops)?,
            in_waiters: arena.lazy(holds)?,
            starved: List::EMPTY,
            in_ready: arena.lazy(limits.ops)?,
            ready: List::EMPTY,
            in_idle: arena.lazy(locks)?,
            idle: List::EMPTY,
            in_outbox: arena.lazy(locks)?,
            outbox: List::EMPTY,
            in_actions: arena.lazy(locks)?,
            actions: List::EMPTY,
            in_revoking: arena.lazy(locks)?,
            revoking: List::EMPTY,
            in_timed: arena.lazy(locks)?,
            timed: List::EMPTY,
            in_to_invalidate: arena.lazy(locks)?,
            to_invalidate: List::EMPTY,
            invalidations: 0,
            cached_until: Instant(0),
            backoff: CacheBackoff::default(),
            histories: Histories::default(),
            phase_log: trace::PhaseLog::default(),
        })
    }

    /// Extends the lease to `until`, and admits the operations that waited for it.
    pub fn handle_lease(&mut self, now: Instant, until: Instant) {
        let was_suspended = self.is_suspended(now);
        self.lease_until = self.lease_until.max(until);
        if was_suspended && !self.is_suspended(now) {
            for op in 0..self.ops.len() {
                let waits = self.ops[op].waits;
                if waits != NONE && self.holds[waits as usize].state == HoldState::Waiting {
                    self.advance(now, self.holds[waits as usize].lock);
                }
            }
        }
        self.trim(now);
    }

    /// Whether the lease has expired. Then no read result may be returned and no I/O submitted.
    /// Held locks are kept.
    #[must_use]
    pub fn is_suspended(&self, now: Instant) -> bool {
        mutant!(AnswerAfterLease => return false);
        now >= self.lease_until
    }

    /// Lets the operation use the lock, or queues it. After a wait, call again with the same
    /// arguments; requesting another lock cancels the wait. An operation that already holds a
    /// covering mode succeeds at once.
    pub fn acquire(
        &mut self,
        now: Instant,
        op: OpId,
        name: LockName,
        mode: Mode,
        class: Class,
    ) -> Result<Acquired, Refused> {
        assert!(mode != Mode::Null, "the null mode cannot be acquired");
        self.grow_ops(op);

        // An earlier attempt of the operation may have asked for this lock.
        if let Some(index) = self.find_hold(op, &name) {
            let hold = self.holds[index as usize];
            match hold.state {
                HoldState::Using if hold.mode.covers(mode) => {
                    let refresh = self.locks[hold.lock as usize].refresh;
                    return Ok(Acquired::Held { refresh });
                }
                HoldState::Using => return Err(Refused::Upgrade),
                HoldState::Waiting | HoldState::Starved
                    if (hold.mode, hold.class) == (mode, class) =>
                {
                    return Ok(Acquired::Waiting);
                }
                HoldState::Free | HoldState::Waiting | HoldState::Starved => {}
            }
        }

        // Every new hold waits at first. If the lock admits it, that ends in `queue_hold`.
        self.cancel_wait(now, op);
        let index = self.free_hold(op).ok_or(Refused::Holds)?;
        let hold = Hold { state: HoldState::Starved, name, lock: NONE, mode, class };
        self.holds[index as usize] = hold;
        self.ops[op.0 as usize].waits = index;
        if !self.queue_hold(now, index) {
            self.starved.push_back(&mut self.in_waiters, index);
            self.release_idle(now);
        }
        if self.ops[op.0 as usize].waits != NONE {
            return Ok(Acquired::Waiting);
        }

        // The caller learns that from the result, so `poll_ready` must not report it too.
        self.ready.exclude(&mut self.in_ready, op.0);
        let lock = self.holds[index as usize].lock;
        Ok(Acquired::Held { refresh: self.locks[lock as usize].refresh })
    }

    /// The operation no longer uses the lock, nor waits for it.
    pub fn release(&mut self, now: Instant, op: OpId, name: &LockName) {
        if let Some(index) = self.find_hold(op, name) {
            self.drop_hold(now, index);
        }
        self.trim(now);
    }

    /// Releases all locks of a finished operation, and cancels its wait.
    pub fn release_all(&mut self, now: Instant, op: OpId) {
        for index in self.op_holds(op) {
            self.drop_hold(now, index);
        }
        if (op.0 as usize) < self.ops.len() {
            self.ready.exclude(&mut self.in_ready, op.0);
        }
        self.trim(now);
    }

    /// The next operation whose wait has ended: it holds the lock now, was refused, or should
    /// [choose its lock](Self::lock_for) again.
    pub fn poll_ready(&mut self) -> Option<(OpId, Result<(), Refused>)> {
        let op = self.ready.pop_front(&mut self.in_ready)?;
        Some((OpId(op), self.ops[op as usize].result))
    }

    /// An operation that may write has changed an item or file data under the lock, in this
    /// transaction.
    pub fn mark_dirty(&mut self, name: &LockName, seq: Seq) {
        assert!(self.keep_until_durable(name, seq).writes(), "a dirty item needs a write lock");
    }

    /// Keeps a lock of any mode until this transaction is durable, because that relies on what was
    /// read under it. Returns the mode.
    pub fn keep_until_durable(&mut self, name: &LockName, seq: Seq) -> Mode {
        let slot = self.table.find(name).expect("the lock is held");
        let lock = &mut self.locks[slot as usize];
        lock.dirty = lock.dirty.max(seq);
        lock.mode
    }

    /// The server took this long to commit a transaction. Hold times follow from that.
    pub fn note_commit_time(&mut self, took: Duration) {
        self.histories.note_commit(took, &self.limits);
    }

    /// Handles the timers that have expired by `now`.
    pub fn handle_timeout(&mut self, now: Instant) {
        let mut next = self.timed.front();
        while let Some(slot) = next {
            next = List::next(&self.in_timed, slot);
            let lock = &mut self.locks[slot as usize];
            if lock.retry_at.is_some_and(|at| at <= now) {
                lock.retry_at = None;
            }
            self.advance(now, slot);
        }
        self.trim(now);
    }

    /// The next deadline of [`handle_timeout`](Self::handle_timeout). Walks the `timed` list.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let times = self
            .timed
            .iter(&self.in_timed)
            .filter_map(|slot| self.next_time(&self.locks[slot as usize]));
        times.min()
    }

    /// All locks, for status.
    pub fn views(&self) -> impl Iterator<Item = View> + '_ {
        (0..self.table.slots_end()).filter_map(|slot| {
            let lock = &self.locks[slot as usize];
            Some(View {
                name: self.table.name(slot)?,
                mode: lock.mode,
                asked: lock.requested,
                revoke: lock.revoke.map(|revoke| revoke.to),
                users: lock.users,
                waiters: lock.waiters.len(),
            })
        })
    }

    /// The mode in which a lock is held.
    #[must_use]
    pub fn mode(&self, name: &LockName) -> Mode {
        self.table.find(name).map_or(Mode::Null, |slot| self.locks[slot as usize].mode)
    }

    /// Locks in the table.
    #[must_use]
    pub fn locks_used(&self) -> u32 {
        self.table.used()
    }

    /// Starts to release the longest idle lock, if any.
    fn release_idle(&mut self, now: Instant) {
        if let Some(slot) = self.idle.front() {
            self.start_revoke(now, slot, Mode::Null, Phase::Grace { until: now });
        }
    }

    /// Admits all admissible waiters of the lock.
    fn admit_waiters(&mut self, now: Instant, slot: u32) {
        let lock = &self.locks[slot as usize];
        let Some(last) = lock.waiters.back() else { return };
        if self.is_suspended(now) {
            return;
        }

        // Neither a new waiter nor one that passes the others causes a walk over the queue.
        let mut left = lock.admissible();
        let last_hold = &self.holds[last as usize];
        let is_only_last = left == 1 && lock.admits(last_hold.mode, last_hold.class);
        let mut next = if is_only_last { Some(last) } else { lock.waiters.front() };

        while left > 0
            && let Some(index) = next
        {
            next = List::next(&self.in_waiters, index);
            let Hold { mode, class, .. } = self.holds[index as usize];
            let lock = &mut self.locks[slot as usize];
            if !lock.admits(mode, class) {
                continue;
            }

            left -= 1;
            lock.users[mode.index()] += 1;
            lock.history.on_admitted(mode);
            if class == Class::Pages {
                lock.pages.begin_read(mode);
            }

            let hold = self.holds[index as usize];
            self.unqueue_hold(index);
            self.holds[index as usize] = Hold { state: HoldState::Using, ..hold };

            let op = index / self.limits.holds_per_op;
            self.ops[op as usize].result = Ok(());
            self.ready.include(&mut self.in_ready, op);
        }
    }

    /// Puts the lock into the lists its state belongs in, or frees its slot.
    fn relist(&mut self, slot: u32) {
        let due = self.due(slot).is_some();
        let lock = &self.locks[slot as usize];
        let is_removable = lock.is_unused();
        let idle = lock.is_idle();
        let timed = !is_removable && self.next_time(lock).is_some();
        let must_invalidate = lock.needs_invalidation() || lock.pages_due().is_some();

        let lists = [
            (&mut self.outbox, &mut *self.in_outbox, due),
            (&mut self.idle, &mut *self.in_idle, idle),
            (&mut self.timed, &mut *self.in_timed, timed),
            (&mut self.to_invalidate, &mut *self.in_to_invalidate, must_invalidate),
        ];
        for (list, links, belongs) in lists {
            if belongs {
                list.include(links, slot);
            } else {
                list.exclude(links, slot);
            }
        }

        if is_removable {
            if let Some(name) = self.table.name(slot) {
                self.histories.save(name, &self.locks[slot as usize]);
            }
            self.table.remove(slot);
            self.locks[slot as usize] = Lock::FREE;
        }
    }

    /// Releases idle locks while there are too many or an operation waits for a slot, and assigns
    /// free slots to such operations.
    fn trim(&mut self, now: Instant) {
        loop {
            // Each lock that is being revoked may free a slot.
            let lacks_slots = self.starved.len() > self.revoking.len();
            let has_free_slot = self.table.used() < self.table.slots();

            if has_free_slot && let Some(index) = self.starved.front() {
                self.starved.remove(&mut self.in_waiters, index);
                assert!(self.queue_hold(now, index), "the table has a free slot");
            } else if (self.idle.len() > self.limits.idle || lacks_slots) && !self.idle.is_empty() {
                self.release_idle(now);
            } else {
                return;
            }
        }
    }

    /// Queues an unlisted hold for its lock, and admits it if possible. Returns false if the lock
    /// table has no free slot.
    fn queue_hold(&mut self, now: Instant, index: u32) -> bool {
        let Hold { name, mode, class, .. } = self.holds[index as usize];
        let Some(slot) = self.table.find(&name).or_else(|| self.table.insert(name)) else {
            return false;
        };
        self.grow_locks(slot);

        let hold = &mut self.holds[index as usize];
        hold.state = HoldState::Waiting;
        hold.lock = slot;

        let lock = &mut self.locks[slot as usize];
        if lock.is_unused() {
            self.histories.restore(now, &name, lock);
        }
        self.histories.on_arrival(now, lock, mode, &self.limits);
        lock.waiters.push_back(&mut self.in_waiters, index);
        lock.waiting[mode.index()][class as usize] += 1;

        self.advance(now, slot);
        true
    }

    /// Removes a hold from its queue and frees it.
    fn unqueue_hold(&mut self, index: u32) {
        let Hold { state, lock, mode, class, .. } = self.holds[index as usize];
        match state {
            HoldState::Waiting => {
                let lock = &mut self.locks[lock as usize];
                lock.waiters.remove(&mut self.in_waiters, index);
                lock.waiting[mode.index()][class as usize] -= 1;
            }
            HoldState::Starved => self.starved.remove(&mut self.in_waiters, index),
            HoldState::Free | HoldState::Using => unreachable!("the hold is not queued"),
        }
        self.holds[index as usize] = Hold::FREE;
        self.ops[(index / self.limits.holds_per_op) as usize].waits = NONE;
    }

    /// Ends a hold in any state. A revoke may have waited for that.
    fn drop_hold(&mut self, now: Instant, index: u32) {
        let Hold { state, lock: slot, mode, class, .. } = self.holds[index as usize];
        match state {
            HoldState::Free => {}
            HoldState::Starved => self.unqueue_hold(index),
            HoldState::Waiting => {
                self.unqueue_hold(index);
                self.relist(slot);
            }
            HoldState::Using => {
                let lock = &mut self.locks[slot as usize];
                lock.users[mode.index()] -= 1;
                if class == Class::Pages {
                    lock.pages.end_read();
                }
                lock.used_at = now;
                self.holds[index as usize] = Hold::FREE;
                self.advance(now, slot);
            }
        }
    }

    fn cancel_wait(&mut self, now: Instant, op: OpId) {
        let waits = self.ops[op.0 as usize].waits;
        if waits != NONE {
            self.drop_hold(now, waits);
        }
    }

    /// Initialises the entries of operations up to this one.
    fn grow_ops(&mut self, op: OpId) {
        let ops = op.0 as usize + 1;
        let holds = ops * self.limits.holds_per_op as usize;
        self.ops.grow_to(ops, || Op { waits: NONE, result: Ok(()) });
        self.in_ready.grow_to(ops, || Link::FREE);
        self.holds.grow_to(holds, || Hold::FREE);
        self.in_waiters.grow_to(holds, || Link::FREE);
    }

    /// Initialises the entries of locks up to this slot.
    fn grow_locks(&mut self, slot: u32) {
        let len = slot as usize + 1;
        self.locks.grow_to(len, || Lock::FREE);
        self.excluded.grow_to(len, || Exclusions::NONE);
        for links in [
            &mut self.in_idle,
            &mut self.in_outbox,
            &mut self.in_actions,
            &mut self.in_revoking,
            &mut self.in_timed,
            &mut self.in_to_invalidate,
        ] {
            links.grow_to(len, || Link::FREE);
        }
    }

    /// The holds of an operation; none if it has never acquired a lock.
    fn op_holds(&self, op: OpId) -> core::ops::Range<u32> {
        let first = op.0 * self.limits.holds_per_op;
        first..(first + self.limits.holds_per_op).min(self.holds.len() as u32)
    }

    fn find_hold(&self, op: OpId, name: &LockName) -> Option<u32> {
        self.op_holds(op).find(|index| {
            let hold = &self.holds[*index as usize];
            hold.state != HoldState::Free && hold.name == *name
        })
    }

    fn free_hold(&self, op: OpId) -> Option<u32> {
        self.op_holds(op).find(|index| self.holds[*index as usize].state == HoldState::Free)
    }
}

#[cfg(test)]
mod tests;
