//! The client side of file locks: the locks that local programs hold, request and release.
//!
//! ```text
//!   begin -> new -- the file is delegated to this client ------------> over -> poll_answer
//!             |                                                        ^
//!             +--> unsent --> sent --> parked (waits at the leader) ---+
//!             ^                |
//!             +----------------+ the leader delegates the file, the leader changes,
//!                                or a refusal is retried
//! ```
//!
//! # Invariants
//!
//! * The leader knows every lock held here, or has delegated its file to this client. It may
//!   consider a released lock still held, but never the reverse.
//! * An unlock takes effect here at once, whether or not the leader is reachable. The lock is never
//!   reported to a new leader.
//! * One message releases at most [`UNLOCKS_PER_MESSAGE`] locks, so that the exit of a program with
//!   many locks does not keep the leader from renewing its lease.
//! * Locks are granted only in [`step`](FileLockClient::step), whose caller holds the lease.
//! * Every grant fits in the table: a request that might not fit is refused before it is sent.
//!   Releasing all of an owner's locks on a file always fits.
//! * A client with more locks than a new leader is guaranteed to have room for reports none of
//!   them. That leader stays in recovery and grants nothing, so the locks still exclude other
//!   hosts.
//! * A non-blocking flock fails only after the leader has refused it twice, [`FLOCK_RETRY_DELAY`]
//!   apart. Linux sends the release of an open file after close(2) has returned, so the release of
//!   the conflicting lock may still be in flight.

use super::message::{ClientOp, LeaderOp, Message};
use super::table::ClientTable;
use super::{Family, File, FileLock, Kind, Owner, Span};
use crate::arena::{Arena, ArenaFull};
use crate::fair_share::{FairShare, Limit, LimitLog, LimitReached};
use crate::format::wire::message::FILE_LOCKS_MAX;
use crate::format::{ClientId, Ino};
use crate::indexed::{Indexed, Record};
use crate::mutant;
use core::ops::RangeInclusive;
use core::time::Duration;
use heapless::Vec;
use outrider_hal::Instant;
use requests::{Next, Request, Requests, Stage};

mod reload;
mod requests;

/// The delay before a refused flock is retried, to let another host's release reach the leader.
pub const FLOCK_RETRY_DELAY: Duration = Duration::from_millis(25);

/// The most locks that one message releases at the leader.
pub const UNLOCKS_PER_MESSAGE: usize = 64;

/// The caller's id for a request, valid until it is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallId(pub u64);

/// A barrier for close(2): the leader has acknowledged all earlier unlocks of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CloseBarrier {
    ino: Ino,
    /// The number of the last request before the close.
    number: u64,
}

/// Messages for the leader.
pub type Batch = Vec<Message<ClientOp>, FILE_LOCKS_MAX>;

/// The shares of a client's programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FairShares {
    /// Locks that are held or requested.
    pub locks: FairShare,
    /// Blocking requests and tests that are not answered yet.
    pub waiters: FairShare,
}

/// The sizes of a client's tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Under a leader with [`Tables::Large`].
    pub large: FairShares,
    /// Under any other leader. Not above `large`.
    pub small: FairShares,
    /// Maximum number of delegations to keep.
    pub files: u32,
}

impl Limits {
    /// Limits that fit any leader, including one with small tables.
    pub const SMALL: Limits = {
        let small =
            FairShares { locks: FairShare { total: 2560 }, waiters: FairShare { total: 1024 } };
        Limits { large: small, small, files: 512 }
    };

    /// For a hosted mount: 2^17 locks and 2^14 waiters for one user.
    pub const LARGE: Limits = Limits {
        large: FairShares {
            locks: FairShare { total: 5 << 15 },
            waiters: FairShare { total: 5 << 12 },
        },
        ..Limits::SMALL
    };
}

/// The file lock tables of a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tables {
    /// [`server::Limits::SMALL`](super::server::Limits::SMALL).
    Small,
    /// [`server::Limits::LARGE`](super::server::Limits::LARGE).
    Large,
}

/// Requests admitted beyond the lock limit: unlocks, and refusals that are not delivered yet.
const SPARE: u32 = 64;

/// The delegation to return is chosen among this many oldest ones.
const RETURN_CANDIDATES: usize = 8;

/// The request table is full. Polling answers frees entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestsFull;

/// A protocol violation by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Violation;

/// The command of a lock request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockCommand {
    /// Lock without blocking.
    Try,
    /// Lock, blocking until it is granted.
    Wait,
    /// Find a conflicting lock.
    Test,
    /// Unlock.
    Unlock,
}

/// The outcome of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Success.
    Done,
    /// A conflicting lock is held.
    Refused,
    /// A test found no conflict.
    Free,
    /// A test found this conflicting lock.
    Held(FileLock),
    /// A lock table or share is full.
    NoLocks,
    /// Waiting would deadlock.
    Deadlock,
    /// A signal interrupted the call.
    Interrupted,
    /// The owner's locks may be lost or downgraded: the client was evicted, or the leader failed
    /// before it answered.
    Lost,
}

/// A file delegated to this client.
#[derive(Debug, Clone, Copy)]
struct Delegation {
    file: File,
    /// The latest request number when the delegation was granted.
    since: u64,
    is_returning: bool,
    is_reported: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DelegationKey {
    File(File),
    /// Whether it is being returned, and when it was granted.
    Age(bool, u64),
    Unreported,
}

impl Record for Delegation {
    type Key = DelegationKey;

    fn index_of(key: &DelegationKey) -> usize {
        match key {
            DelegationKey::File(_) => 0,
            DelegationKey::Age(..) => 1,
            DelegationKey::Unreported => 2,
        }
    }

    fn key(&self, index: usize) -> Option<DelegationKey> {
        match index {
            0 => Some(DelegationKey::File(self.file)),
            1 => Some(DelegationKey::Age(self.is_returning, self.since)),
            _ => (!self.is_reported).then_some(DelegationKey::Unreported),
        }
    }
}

const KEPT: RangeInclusive<DelegationKey> =
    DelegationKey::Age(false, 0)..=DelegationKey::Age(false, u64::MAX);
const RETURNING: RangeInclusive<DelegationKey> =
    DelegationKey::Age(true, 0)..=DelegationKey::Age(true, u64::MAX);

/// The state of the session with the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Leader {
    /// No leader has accepted the client yet.
    None,
    /// The leader may have no room for the client's locks, so none have been reported.
    TooSmall,
    /// The client is reporting its locks.
    Reporting,
    /// The report is complete.
    Reported,
}

/// The file locks of a client.
pub struct FileLockClient<'m> {
    limits: Limits,
    /// The shares under the current leader.
    shares: FairShares,
    leader: Leader,
    /// The leader had no room for the locks of the last delegation returned. Until the next
    /// request, no delegation with locks is returned just to make room.
    is_leader_full: bool,
    held: ClientTable<'m>,
    delegations: Indexed<'m, Delegation, 3>,
    requests: Requests<'m>,
    reached: LimitLog,
}

impl<'m> FileLockClient<'m> {
    /// Reserves the tables.
    pub fn carve(arena: &mut Arena<'m>, limits: &Limits) -> Result<FileLockClient<'m>, ArenaFull> {
        let locks = limits.large.locks.total;
        Ok(FileLockClient {
            limits: *limits,
            shares: limits.small,
            leader: Leader::None,
            is_leader_full: false,
            // Each admitted request may add a lock and split another.
            held: ClientTable::carve(arena, 3 * locks)?,
            delegations: Indexed::carve(arena, limits.files + 2 * FILE_LOCKS_MAX as u32)?,
            // Beyond the admitted requests, each held lock may become an unlock request.
            requests: Requests::carve(arena, locks + SPARE + 3 * locks)?,
            reached: LimitLog::default(),
        })
    }

    /// Submits a program's request. It counts against the shares of `user`.
    pub fn begin(
        &mut self,
        id: CallId,
        user: u32,
        want: LockCommand,
        lock: &FileLock,
    ) -> Result<(), RequestsFull> {
        let lock = FileLock { owner: Owner { client: ClientId(0), ..lock.owner }, ..*lock };
        if !self.has_request_slot() {
            let max = self.shares.locks.total;
            self.reached.note(LimitReached { limit: Limit::FileLocks, user: None, max });
            return Err(RequestsFull);
        }
        let stage = match self.admit(user, want, &lock) {
            Ok(()) => Stage::New,
            Err(reached) => {
                self.reached.note(reached);
                Stage::Done(Outcome::NoLocks)
            }
        };
        if (want, stage) == (LockCommand::Unlock, Stage::New) {
            self.unlock_leading_parts(&lock);
            self.unlock(&lock);
        }
        self.requests.push(Some(id), user, want, lock, stage);
        Ok(())
    }

    fn has_request_slot(&self) -> bool {
        self.requests.len() < self.limits.large.locks.total + SPARE
    }

    /// Checks a request against the shares.
    fn admit(&self, user: u32, want: LockCommand, lock: &FileLock) -> Result<(), LimitReached> {
        let (adds_lock, may_wait) = match want {
            LockCommand::Try => (true, false),
            LockCommand::Wait => (true, true),
            LockCommand::Test => (false, true),
            LockCommand::Unlock => (self.splits(lock), false),
        };
        let (FairShares { locks, waiters }, requests) = (self.shares, &self.requests);
        if adds_lock {
            let of_user = || self.held.of_user(user) + requests.of_user(user);
            locks.check(Limit::FileLocks, user, self.held.len() + requests.len(), of_user)?;
        }
        if may_wait {
            let of_user = || requests.waiters(Some(user));
            waiters.check(Limit::FileLockWaiters, user, requests.waiters(None), of_user)?;
        }
        Ok(())
    }

    /// Whether unlocking these bytes would split a lock.
    fn splits(&self, lock: &FileLock) -> bool {
        let held = self.held.owned(lock.file, lock.owner, lock.span).next();
        held.is_some_and(|it| it.span.first < lock.span.first && it.span.last > lock.span.last)
    }

    fn unlock(&mut self, lock: &FileLock) {
        let unlocked = self.held.unlock(lock);
        assert!(unlocked.is_ok(), "admission leaves room for a split");
    }

    /// Makes the next step reconsider the unsent requests for a file.
    fn reconsider(&mut self, file: File) {
        self.requests.update_file(file, |request| {
            if request.stage == Stage::Unsent {
                request.stage = Stage::New;
            }
        });
    }

    /// Releases a process's fcntl locks on a file, because it has closed a descriptor of the file.
    pub fn close(&mut self, ino: Ino, owner: u64) {
        let owner = Owner { client: ClientId(0), id: owner };
        self.end(File { ino, family: Family::Fcntl }, owner);
    }

    /// Whether that would release any lock.
    #[must_use]
    pub fn has_locks_to_close(&self, ino: Ino, owner: u64) -> bool {
        let owner = Owner { client: ClientId(0), id: owner };
        self.held.has(File { ino, family: Family::Fcntl }, owner, Span::ALL)
    }

    /// The barrier that a [`close`](Self::close) just made must wait for. There is none for a
    /// delegated file.
    #[must_use]
    pub fn close_barrier(&self, ino: Ino) -> Option<CloseBarrier> {
        mutant!(CloseBeforeUnlockAck => return None);
        let closing = CloseBarrier { ino, number: self.requests.last_number() };
        (!self.is_acknowledged(closing)).then_some(closing)
    }

    /// Whether the close may return: the leader has acknowledged the unlocks, or is unreachable.
    #[must_use]
    pub fn has_closed(&self, closing: CloseBarrier, is_up: bool) -> bool {
        mutant!(CloseAwaitsLostLeader => let is_up = true);
        self.is_acknowledged(closing) || !is_up
    }

    fn is_acknowledged(&self, CloseBarrier { ino, number }: CloseBarrier) -> bool {
        !self.requests.has_unlock(ino, number)
    }

    /// Releases the locks taken through an open file that has been closed.
    ///
    /// The kernel may report that long after the close. Locks that the owner has since taken
    /// through another open file are kept.
    pub fn release(&mut self, ino: Ino, handle: u64) {
        mutant!(FileLockOutlivesOwner => return);
        let is_later = |other: &FileLock| {
            mutant!(ReleaseEndsLaterLocks => return false);
            other.handle != handle
        };
        // The last owner found to have later locks; saves a search for each of its locks.
        let mut owner_with_later_locks = None;
        while let Some(lock) = self.held.first_of_handle(ino, handle) {
            let FileLock { file, owner, span, .. } = lock;
            let wanted = || {
                let open = self.requests.open_like(&lock);
                open.filter(|request| request.is_wanted() && is_later(&request.lock))
            };
            let successor = wanted().find(|request| request.lock.span.touches(span)).copied();
            if let Some(successor) = successor {
                // The leader may have merged the two by now.
                let lock = FileLock { handle: successor.lock.handle, ..lock };
                assert!(self.held.lock(&lock, successor.user).is_ok(), "it replaces itself");
            } else if owner_with_later_locks == Some((file, owner))
                || wanted().next().is_some()
                || self.held.owned(file, owner, Span::ALL).any(is_later)
            {
                owner_with_later_locks = Some((file, owner));
                self.unlock_detached(&lock);
            } else {
                self.end(file, owner);
            }
        }
    }

    /// Releases all locks of an owner on a file.
    fn end(&mut self, file: File, owner: Owner) {
        if self.held.has(file, owner, Span::ALL) {
            self.unlock_detached(&FileLock { file, owner, span: Span::ALL, ..FileLock::NONE });
        }
    }

    /// Releases the first of the locks in a span, in requests of their own, until the rest fit in
    /// one message.
    fn unlock_leading_parts(&mut self, lock: &FileLock) {
        if self.is_delegated(lock.file) {
            return;
        }
        loop {
            let next = self.held.owned(lock.file, lock.owner, lock.span).nth(UNLOCKS_PER_MESSAGE);
            let Some(last) = next.map(|next| next.span.first - 1) else { return };
            let part = FileLock { span: Span { last, ..lock.span }, ..*lock };
            self.unlock(&part);
            self.requests.push(None, 0, LockCommand::Unlock, part, Stage::New);
        }
    }

    /// Releases one or more complete locks, without a call that waits for the answer.
    fn unlock_detached(&mut self, lock: &FileLock) {
        self.unlock_leading_parts(lock);
        self.unlock(lock);
        if !self.is_delegated(lock.file) {
            self.requests.push(None, 0, LockCommand::Unlock, *lock, Stage::New);
        }
    }

    /// Handles a signal that interrupts a call. The answer follows soon, or at once if the leader
    /// is unreachable or this is the second signal.
    pub fn cancel(&mut self, id: CallId, is_up: bool) {
        let Some(slot) = self.requests.of_call(id) else { return };
        let Request { want, stage, is_cancelled, .. } = self.requests[slot];
        self.requests.update(slot, |request| request.is_cancelled = true);
        match stage {
            _ if !is_up || is_cancelled => self.answer_interrupted(slot),
            Stage::New | Stage::Unsent if want != LockCommand::Unlock => {
                self.requests.end(slot, Outcome::Interrupted);
            }
            Stage::RetryAt(_) => self.requests.end(slot, Outcome::Refused),
            Stage::New
            | Stage::Unsent
            | Stage::Sent
            | Stage::Parked
            | Stage::Cancelling
            | Stage::Done(_) => {}
        }
    }

    /// Answers a call as interrupted now, regardless of its request's outcome.
    fn answer_interrupted(&mut self, slot: u32) {
        self.assume_downgraded(slot);
        let Request { id, user, want, lock, stage, .. } = self.requests[slot];
        let over = self.requests[slot].final_stage(Outcome::Interrupted);
        if !stage.is_at_leader() && want != LockCommand::Unlock || matches!(stage, Stage::Done(_)) {
            self.requests.set_stage(slot, over);
        } else if id.is_some() && self.has_request_slot() {
            // Keep the request itself: it has yet to be sent or answered.
            self.requests.update(slot, |request| request.id = None);
            self.requests.push(id, user, want, lock, over);
        }
    }

    /// Handles a request whose outcome will stay unknown. A downgrade is applied locally, because
    /// other owners may already share the bytes.
    fn assume_downgraded(&mut self, slot: u32) {
        let Request { user, want, lock, stage, .. } = self.requests[slot];
        let is_downgrade =
            matches!(want, LockCommand::Try | LockCommand::Wait) && lock.kind == Kind::Shared;
        let mut rest = (stage.is_at_leader() && is_downgrade).then_some(lock.span);
        while let Some(span) = rest {
            let is_exclusive = |held: &&FileLock| held.kind == Kind::Exclusive;
            let held = self.held.owned(lock.file, lock.owner, span).find(is_exclusive).copied();
            let Some(held) = held else { return };
            let (first, last) = (held.span.first.max(span.first), held.span.last.min(span.last));
            let taken = self.held.lock(&FileLock { span: Span { first, last }, ..lock }, user);
            assert!(taken.is_ok(), "admission leaves room for the lock");
            self.requests.update(slot, |request| request.is_downgraded = true);
            rest = (last < span.last).then(|| Span { first: last + 1, ..span });
        }
    }

    /// Handles the loss of the connection to the leader: interrupted calls are answered now.
    pub fn disconnected(&mut self) {
        let mut from = 0;
        while let Some(slot) = self.requests.oldest_cancelled(from) {
            from = self.requests[slot].number + 1;
            self.answer_interrupted(slot);
        }
    }

    /// Starts a session with a new leader.
    pub fn handle_leader(&mut self, tables: Tables) {
        self.leader = Leader::Reporting;
        self.shares = match tables {
            Tables::Small => self.limits.small,
            Tables::Large => self.limits.large,
        };
        self.is_leader_full = false;
        let mut from = 0;
        while let Some(slot) = self.requests.next_slot(from) {
            from = slot + 1;
            self.assume_downgraded(slot);
            self.requests.update(slot, |request| {
                (request.unlocks_first, request.is_leader_full) = (false, false);
                request.stage = match (request.stage, request.want) {
                    (Stage::Done(outcome), _) => Stage::Done(outcome),
                    // The report will omit the lock.
                    (_, LockCommand::Unlock) => Stage::Done(Outcome::Done),
                    _ if request.is_cancelled => request.final_stage(Outcome::Interrupted),
                    _ => Stage::New,
                };
            });
        }
        for slot in 0..self.delegations.slots_end() {
            if self.delegations.get(slot).is_some() {
                self.delegations
                    .update(slot, |it| (it.is_returning, it.is_reported) = (false, false));
            }
        }
        let delegations = &self.delegations;
        self.held.mark_unreported(|lock| {
            mutant!(FileLocksUnreported => return false);
            delegations.find(DelegationKey::File(lock.file)).is_none()
        });
        if tables == Tables::Small && !self.fits_leader() {
            self.leader = Leader::TooSmall;
            self.note_too_small();
        }
    }

    fn fits_leader(&self) -> bool {
        mutant!(SmallLeaderOverfilled => return true);
        self.held.unreported() <= self.shares.locks.total
    }

    fn note_too_small(&mut self) {
        let max = self.shares.locks.total;
        self.reached.note(LimitReached { limit: Limit::ReportedFileLocks, user: None, max });
    }

    fn note_leader_full(&mut self) {
        self.reached.note(LimitReached { limit: Limit::LeaderFileLocks, user: None, max: 0 });
    }

    /// A limit that was reached since the last call.
    pub fn poll_limit(&mut self) -> Option<LimitReached> {
        self.reached.poll()
    }

    /// Handles the client's eviction: all locks are lost.
    pub fn handle_eviction(&mut self) {
        self.held.clear();
        self.delegations.clear();
        let outcome = Outcome::Lost;
        mutant!(FileLockLostQuietly => let outcome = Outcome::Done);
        let mut from = 0;
        while let Some(slot) = self.requests.next_slot(from) {
            from = slot + 1;
            // That includes grants which have not been delivered yet.
            if self.requests[slot].stage != Stage::Done(Outcome::Interrupted) {
                self.requests.set_stage(slot, Stage::Done(outcome));
            }
        }
    }

    fn delegation_of(&self, file: File) -> Option<u32> {
        self.delegations.find(DelegationKey::File(file))
    }

    /// Whether the client has a delegation for the file and is not returning it.
    fn is_delegated(&self, file: File) -> bool {
        self.delegation_of(file).is_some_and(|slot| !self.delegations[slot].is_returning)
    }

    /// Whether there is nothing to decide, to send or to answer.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.requests.len() == 0
            && !matches!(self.leader, Leader::TooSmall | Leader::Reporting)
            && self.delegations.first(RETURNING).is_none()
    }

    /// Resends refused flock requests whose retry delay has passed.
    pub fn handle_time(&mut self, now: Instant) {
        while let Some((slot, due)) = self.requests.next_retry() {
            match due {
                None => {
                    self.requests
                        .set_stage(slot, Stage::RetryAt(Some(now.plus(FLOCK_RETRY_DELAY))));
                }
                Some(due) if due <= now => self.requests.set_stage(slot, Stage::New),
                Some(_) => return,
            }
        }
    }

    /// The next deadline of [`handle_time`](Self::handle_time).
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.requests.next_retry().and_then(|(_, due)| due)
    }

    /// Resolves the requests for delegated files. Call it only under a valid lease.
    pub fn step(&mut self) {
        while let Some(slot) = self.requests.oldest_new() {
            let Request { want, lock, .. } = self.requests[slot];
            let is_local = self.is_delegated(lock.file);
            let outcome = match if is_local { self.decide(slot) } else { None } {
                None if self.leader == Leader::TooSmall && want == LockCommand::Unlock => {
                    Some(Outcome::Done)
                }
                None if self.leader == Leader::TooSmall => {
                    self.note_too_small();
                    Some(Outcome::NoLocks)
                }
                outcome => outcome,
            };
            match outcome {
                Some(outcome) => self.requests.end(slot, outcome),
                None => self.requests.set_stage(slot, Stage::Unsent),
            }
        }
    }

    /// The outcome of a request for a locally managed file, or `None` if it must wait.
    fn decide(&mut self, slot: u32) -> Option<Outcome> {
        let Request { user, want, lock, is_leader_full, .. } = self.requests[slot];
        Some(match (want, self.held.first_conflict(&lock).copied()) {
            (LockCommand::Unlock, _) => {
                self.unlock(&lock);
                Outcome::Done
            }
            (LockCommand::Test, None) => Outcome::Free,
            (LockCommand::Test, Some(held)) => Outcome::Held(held),
            (LockCommand::Try, Some(_)) => {
                if self.is_conversion(&lock) {
                    self.unlock(&lock);
                }
                Outcome::Refused
            }
            (LockCommand::Try | LockCommand::Wait, None) => {
                self.held.lock(&lock, user).map_or(Outcome::NoLocks, |()| Outcome::Done)
            }
            (LockCommand::Wait, Some(_)) if is_leader_full => {
                self.note_leader_full();
                Outcome::NoLocks
            }
            (LockCommand::Wait, Some(_)) => {
                if self.is_conversion(&lock) {
                    self.unlock(&lock);
                }
                if self.leader != Leader::TooSmall {
                    self.begin_return(lock.file);
                }
                return None;
            }
        })
    }

    /// Whether this is a flock whose owner has one already. If it meets a conflict, it gives that
    /// up, as in Linux. Otherwise two readers that both upgrade would refuse each other for ever.
    fn is_conversion(&self, lock: &FileLock) -> bool {
        mutant!(RefusedConversionKeepsLock => return false);
        lock.file.family == Family::Flock && self.held.has(lock.file, lock.owner, lock.span)
    }

    fn begin_return(&mut self, file: File) {
        if let Some(slot) =
            self.delegation_of(file).filter(|slot| !self.delegations[*slot].is_returning)
        {
            self.delegations.update(slot, |it| it.is_returning = true);
            self.held.mark_file_unreported(file);
        }
    }

    /// The next messages for the leader. Call it only after the last batch has been answered.
    pub fn poll_batch(&mut self) -> Batch {
        let mut batch = Batch::new();
        if self.leader == Leader::TooSmall && self.fits_leader() {
            self.leader = Leader::Reporting;
        }
        if self.leader == Leader::Reporting {
            self.report(&mut batch);
        }
        if self.leader != Leader::Reported {
            return batch;
        }
        self.make_room();
        self.send_returns(&mut batch);
        let mut from = 0;
        // One request may need two messages.
        while batch.capacity() - batch.len() >= 2
            && let Some(slot) = self.requests.oldest_for(Next::Send, from)
        {
            let Request { number, lock, stage, .. } = self.requests[slot];
            from = number + 1;
            if stage == Stage::Parked {
                self.requests.set_stage(slot, Stage::Cancelling);
                push_message(&mut batch, ClientOp::Cancel, number, &lock);
            } else if self.delegation_of(lock.file).is_none() {
                self.send(slot, &mut batch);
            }
        }
        batch
    }

    /// Reports as many delegations and held locks as fit in the batch.
    fn report(&mut self, batch: &mut Batch) {
        while !batch.is_full() {
            if let Some(slot) = self.delegations.find(DelegationKey::Unreported) {
                self.delegations.update(slot, |it| it.is_reported = true);
                let file = self.delegations[slot].file;
                push_message(batch, ClientOp::Delegated, 0, &FileLock { file, ..FileLock::NONE });
            } else if let Some(lock) = self.held.next_to_report(None) {
                push_message(batch, ClientOp::Held, 0, &lock);
            } else {
                self.leader = Leader::Reported;
                push_message(batch, ClientOp::Reported, 0, &FileLock::NONE);
                return;
            }
        }
    }

    /// Returns old delegations with few locks while the client has too many.
    fn make_room(&mut self) {
        while self.delegations.count(KEPT) > self.limits.files {
            let files = || self.delegations.range(KEPT).map(|slot| self.delegations[slot].file);
            let file = match self.is_leader_full {
                true => files().find(|file| self.held.count(*file) == 0),
                false => files().take(RETURN_CANDIDATES).min_by_key(|file| self.held.count(*file)),
            };
            let Some(file) = file else { return };
            self.begin_return(file);
        }
    }

    fn send_returns(&mut self, batch: &mut Batch) {
        while !batch.is_full()
            && let Some(slot) = self.delegations.first(RETURNING)
        {
            let file = self.delegations[slot].file;
            match self.held.next_to_report(Some(file)) {
                Some(lock) => {
                    mutant!(FileLocksLostInYield => continue);
                    push_message(batch, ClientOp::Held, 0, &lock);
                }
                None => {
                    self.delegations.remove(slot);
                    push_message(batch, ClientOp::Return, 0, &FileLock { file, ..FileLock::NONE });
                }
            }
        }
    }

    fn send(&mut self, slot: u32, batch: &mut Batch) {
        let Request { number, want, lock, unlocks_first, .. } = self.requests[slot];
        let was_leader_full = core::mem::take(&mut self.is_leader_full);
        // Each answer to the batch may bring a delegation, so there must be room for them.
        if want != LockCommand::Unlock && self.delegations.room() < FILE_LOCKS_MAX as u32 {
            if was_leader_full {
                self.note_leader_full();
                self.requests.end(slot, Outcome::NoLocks);
            }
            return;
        }
        let what = match want {
            LockCommand::Try if unlocks_first => {
                self.unlock(&lock);
                push_message(batch, ClientOp::Unlock, 0, &lock);
                ClientOp::Try
            }
            LockCommand::Try => ClientOp::Try,
            LockCommand::Test => ClientOp::Test,
            LockCommand::Unlock => ClientOp::Unlock,
            LockCommand::Wait if lock.file.family == Family::Fcntl => ClientOp::Wait,
            LockCommand::Wait if unlocks_first => {
                self.unlock(&lock);
                push_message(batch, ClientOp::Unlock, 0, &lock);
                ClientOp::Wait
            }
            LockCommand::Wait if self.held.has(lock.file, lock.owner, Span::ALL) => ClientOp::Try,
            LockCommand::Wait => ClientOp::Wait,
        };
        self.requests.set_stage(slot, Stage::Sent);
        push_message(batch, what, number, &lock);
    }

    /// Handles an answer or a notification from the leader.
    pub fn handle(&mut self, message: &Message<LeaderOp>) -> Result<(), Violation> {
        if message.what == LeaderOp::Recall {
            self.begin_return(message.lock.file);
            return Ok(());
        }
        if message.request == 0 {
            return match message.what {
                LeaderOp::Delegate => self.on_return_refused(message.lock.file),
                _ => Ok(()),
            };
        }
        let Some(slot) = self.requests.at_leader(message.request) else { return Ok(()) };
        if self.requests[slot].id.is_none() && message.what == LeaderOp::Granted {
            return self.on_late_grant(slot);
        }
        let stage = self.next_stage(slot, message)?;
        self.requests.set_stage(slot, stage);
        Ok(())
    }

    /// The stage of a request after the leader's answer.
    fn next_stage(&mut self, slot: u32, message: &Message<LeaderOp>) -> Result<Stage, Violation> {
        let request @ Request { user, want, lock, stage, is_cancelled, .. } = self.requests[slot];
        let outcome = match message.what {
            LeaderOp::Granted => {
                // There was room for it when it was admitted.
                self.held.lock(&lock, user).map_err(|_| Violation)?;
                Outcome::Done
            }
            LeaderOp::Refused | LeaderOp::Done if stage == Stage::Cancelling => {
                Outcome::Interrupted
            }
            LeaderOp::Refused if want == LockCommand::Wait && !is_cancelled => {
                self.requests.update(slot, |request| request.unlocks_first = true);
                return Ok(Stage::New);
            }
            LeaderOp::Refused if request.retries_refusal() => {
                let is_conversion = self.is_conversion(&lock);
                self.requests.update(slot, |request| {
                    request.was_refused = true;
                    request.unlocks_first = is_conversion;
                });
                return Ok(Stage::RetryAt(None));
            }
            LeaderOp::Refused if want == LockCommand::Test => Outcome::Held(message.lock),
            LeaderOp::Refused => Outcome::Refused,
            LeaderOp::Done => {
                // This also releases a grant that has arrived since the unlock was sent.
                self.held.unlock(&lock).map_err(|_| Violation)?;
                Outcome::Done
            }
            LeaderOp::Free => Outcome::Free,
            LeaderOp::Queued => return Ok(Stage::Parked),
            LeaderOp::Delegate => {
                if self.delegation_of(lock.file).is_none() {
                    self.add_delegation(lock.file)?;
                }
                if !is_cancelled {
                    return Ok(Stage::New);
                }
                Outcome::Interrupted
            }
            LeaderOp::Full => {
                self.note_leader_full();
                Outcome::NoLocks
            }
            LeaderOp::Deadlock => Outcome::Deadlock,
            LeaderOp::Recall => return Err(Violation),
        };
        Ok(request.final_stage(outcome))
    }

    fn add_delegation(&mut self, file: File) -> Result<(), Violation> {
        let since = self.requests.last_number();
        // `send` has left room for a delegation per answer.
        let put = self.delegations.insert(Delegation {
            file,
            since,
            is_returning: false,
            is_reported: true,
        });
        self.reconsider(file);
        put.map(drop).ok_or(Violation)
    }

    /// The leader had no room for a file's locks, so the client keeps the delegation.
    fn on_return_refused(&mut self, file: File) -> Result<(), Violation> {
        if self.delegation_of(file).is_some() {
            return Err(Violation);
        }
        self.is_leader_full = true;
        mutant!(FullLeaderRetried => self.is_leader_full = false);
        self.requests.update_file(file, |request| request.is_leader_full = true);
        self.add_delegation(file)
    }

    /// Handles a grant for a call that has already ended. The lock is released, unless the owner
    /// holds some of its bytes or has another request; then it is kept until the owner closes the
    /// file.
    fn on_late_grant(&mut self, slot: u32) -> Result<(), Violation> {
        let Request { user, lock, number, .. } = self.requests[slot];
        let had = self.held.has(lock.file, lock.owner, lock.span);
        self.held.lock(&lock, user).map_err(|_| Violation)?;
        if !had && self.requests.open_like(&lock).all(|other| other.number == number) {
            self.requests
                .update(slot, |it| (it.want, it.stage) = (LockCommand::Unlock, Stage::New));
            self.unlock(&lock);
        } else {
            self.requests.set_stage(slot, Stage::Done(Outcome::Done));
        }
        Ok(())
    }

    /// The next answer for a program. Without a valid lease, only answers that do not depend on it.
    pub fn poll_answer(&mut self, has_lease: bool) -> Option<(CallId, Outcome)> {
        while self.requests.len() > 0 {
            let leased = || self.requests.oldest_for(Next::AnswerUnderLease, 0);
            let slot = self.requests.oldest_for(Next::Answer, 0);
            let slot = slot.or_else(|| has_lease.then(leased).flatten())?;
            if let Request { id: Some(id), stage: Stage::Done(outcome), .. } =
                self.requests.remove(slot)
            {
                return Some((id, outcome));
            }
        }
        None
    }

    /// The number of locks that programs hold.
    #[must_use]
    pub fn held_count(&self) -> u32 {
        self.held.len()
    }

    /// The locks that local programs hold.
    pub fn held(&self) -> impl Iterator<Item = &FileLock> {
        self.held.all()
    }
}

fn push_message(batch: &mut Batch, what: ClientOp, request: u64, lock: &FileLock) {
    let pushed = batch.push(Message { what, request, lock: *lock });
    assert!(pushed.is_ok(), "the batch has room");
}

impl FileLock {
    /// A placeholder for messages that carry no lock.
    pub(super) const NONE: FileLock = FileLock {
        file: File { ino: Ino(0), family: Family::Fcntl },
        owner: Owner { client: ClientId(0), id: 0 },
        kind: Kind::Shared,
        span: Span::ALL,
        pid: 0,
        handle: 0,
    };
}
