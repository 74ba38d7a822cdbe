//! A mount's part of file locks: what its programs hold, request and release.
//!
//! ```text
//!   begin -> new -- the mount decides alone ------------------------> over -> poll_answer
//!             |                                                        ^
//!             +--> unsent --> sent --> parked (waits at the leader) ---+
//!             ^                |
//!             +----------------+ the mount decides alone after all, another leader has come,
//!                                or a refusal is retried
//! ```
//!
//! # Invariants
//!
//! * The leader knows each lock that programs hold here, or leaves its file to this mount. It may
//!   take a lock for held that has been released, never the other way round.
//! * An unlock takes effect here at once, whether or not the leader can be reached. A new leader
//!   never hears of the lock.
//! * Locks are granted only in [`step`](FileLockClient::step), whose caller has the lease.
//! * There is room for whatever the leader grants: a request that might find none is refused before
//!   it is sent. Releasing all of an owner's locks of a file always finds room.
//! * A mount with more locks than a new leader is sure to have room for reports none of them. That
//!   leader stays in recovery and grants nothing, so the locks still exclude other hosts.
//! * A non-blocking flock is refused only when the leader has refused it twice, [`DOUBT`] apart.
//!   Linux tells a mount that an open file is gone after close(2) has returned, so the release of
//!   the conflicting lock may still be in flight.

use super::message::{Ask, Message, Tell};
use super::table::MountTable;
use super::{Family, File, FileLock, Kind, Owner, Span};
use crate::arena::{Arena, ArenaFull};
use crate::format::wire::message::FILE_LOCKS_MAX;
use crate::format::{ClientId, Ino};
use crate::indexed::{Indexed, Record};
use crate::mutant::{Mutant, is_active};
use crate::quota::{Limit, LimitLog, LimitReached, Quota};
use core::ops::RangeInclusive;
use core::time::Duration;
use heapless::Vec;
use outrider_hal::Instant;
use requests::{Next, Request, Requests, Stage};

mod requests;

/// How long the end of another host's open file is given to reach the leader.
pub const DOUBT: Duration = Duration::from_millis(25);

/// The owner's name for a request, until it is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AskId(pub u64);

/// What a close(2) waits for: that the leader hears what was given up of a file until then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Closing {
    ino: Ino,
    /// The last request before it.
    number: u64,
}

/// Messages for the leader.
pub type Batch = Vec<Message<Ask>, FILE_LOCKS_MAX>;

/// What the programs of a mount may have at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quotas {
    /// Locks that are held or requested.
    pub locks: Quota,
    /// Blocking requests and tests that are not answered yet.
    pub waiters: Quota,
}

/// The sizes of a mount's tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Under a leader with [`Tables::Large`].
    pub large: Quotas,
    /// Under any other leader. Not above `large`.
    pub small: Quotas,
    /// Files about which it decides alone.
    pub files: u32,
}

impl Limits {
    /// What fits into a leader with small tables, whichever leader there is.
    pub const SMALL: Limits = {
        let small = Quotas { locks: Quota { total: 2560 }, waiters: Quota { total: 1024 } };
        Limits { large: small, small, files: 512 }
    };

    /// For a hosted mount: 2^17 locks and 2^14 waiters for one user.
    pub const LARGE: Limits = Limits {
        large: Quotas { locks: Quota { total: 5 << 15 }, waiters: Quota { total: 5 << 12 } },
        ..Limits::SMALL
    };
}

/// The file lock tables of a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tables {
    /// It does not support file locks.
    None,
    /// [`server::Limits::SMALL`](super::server::Limits::SMALL).
    Small,
    /// [`server::Limits::LARGE`](super::server::Limits::LARGE).
    Large,
}

/// Requests admitted beyond the limit of locks: unlocks, and refusals that are not delivered yet.
const SPARE: u32 = 64;

/// The mount chooses the file to yield among this many that it has had longest.
const YIELD_CANDIDATES: usize = 8;

/// There is no place for the request. Answers that are taken make some.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NoPlace;

/// What no leader says that keeps to the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Violation;

/// What a program wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Want {
    /// A lock, at once or not at all.
    Try,
    /// A lock, whenever it can have it.
    Wait,
    /// To know what is in the way of one.
    Test,
    /// To give one up.
    Give,
}

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// As was wanted.
    Done,
    /// Somebody has what is in its way.
    Refused,
    /// Of a test: nothing is in the way.
    Free,
    /// Of a test: this lock is.
    Held(FileLock),
    /// There is no room for more locks.
    NoLocks,
    /// Who asks would wait for himself.
    Deadlock,
    /// A signal came first.
    Interrupted,
    /// What its owner had may be lost, or shared with others: the mount was evicted, or a leader
    /// has gone without an answer.
    Lost,
}

/// A file about which the mount decides alone.
#[derive(Debug, Clone, Copy)]
struct Alone {
    file: File,
    /// The number of the latest request when the mount got it.
    since: u64,
    is_yielding: bool,
    is_reported: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AloneKey {
    File(File),
    /// Whether it is being yielded, and since when the mount has it.
    Age(bool, u64),
    Unreported,
}

impl Record for Alone {
    type Key = AloneKey;

    fn index_of(key: &AloneKey) -> usize {
        match key {
            AloneKey::File(_) => 0,
            AloneKey::Age(..) => 1,
            AloneKey::Unreported => 2,
        }
    }

    fn key(&self, index: usize) -> Option<AloneKey> {
        match index {
            0 => Some(AloneKey::File(self.file)),
            1 => Some(AloneKey::Age(self.is_yielding, self.since)),
            _ => (!self.is_reported).then_some(AloneKey::Unreported),
        }
    }
}

const KEPT: RangeInclusive<AloneKey> = AloneKey::Age(false, 0)..=AloneKey::Age(false, u64::MAX);
const YIELDING: RangeInclusive<AloneKey> = AloneKey::Age(true, 0)..=AloneKey::Age(true, u64::MAX);

/// The state of the conversation with the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Leader {
    /// None has welcomed the mount yet.
    None,
    /// It does not support file locks: the mount decides, for the programs of its host.
    Old,
    /// It may have no room for the mount's locks, and has been told nothing.
    TooSmall,
    /// The mount is reporting its locks.
    Hears,
    /// It knows them.
    Knows,
}

/// The file locks of a mount.
pub struct FileLockClient<'m> {
    limits: Limits,
    /// The quotas under the present leader.
    quotas: Quotas,
    leader: Leader,
    /// The leader had no room for the last file that was yielded. Until a program asks again, no
    /// file with locks is yielded just to make room.
    is_leader_full: bool,
    held: MountTable<'m>,
    alone: Indexed<'m, Alone, 3>,
    requests: Requests<'m>,
    reached: LimitLog,
}

impl<'m> FileLockClient<'m> {
    /// Reserves the tables.
    pub fn carve(arena: &mut Arena<'m>, limits: &Limits) -> Result<FileLockClient<'m>, ArenaFull> {
        let locks = limits.large.locks.total;
        Ok(FileLockClient {
            limits: *limits,
            quotas: limits.small,
            leader: Leader::None,
            is_leader_full: false,
            // Each admitted request may add a lock and cut another in two.
            held: MountTable::carve(arena, 3 * locks)?,
            alone: Indexed::carve(arena, limits.files + 2 * FILE_LOCKS_MAX as u32)?,
            // Beside those that `has_place` admits, each held lock may turn into an unlock.
            requests: Requests::carve(arena, locks + SPARE + 3 * locks)?,
            reached: LimitLog::default(),
        })
    }

    /// Takes a request of a program. It counts against the quotas of `user`.
    pub fn begin(
        &mut self,
        id: AskId,
        user: u32,
        want: Want,
        lock: &FileLock,
    ) -> Result<(), NoPlace> {
        let lock = FileLock { owner: Owner { client: ClientId(0), ..lock.owner }, ..*lock };
        if !self.has_place() {
            let max = self.quotas.locks.total;
            self.reached.note(LimitReached { limit: Limit::FileLocks, user: None, max });
            return Err(NoPlace);
        }
        let stage = match self.admit(user, want, &lock) {
            Ok(()) => Stage::New,
            Err(reached) => {
                self.reached.note(reached);
                Stage::Over(Outcome::NoLocks)
            }
        };
        if (want, stage) == (Want::Give, Stage::New) {
            self.give(&lock);
        }
        self.requests.push(Some(id), user, want, lock, stage);
        Ok(())
    }

    fn has_place(&self) -> bool {
        self.requests.len() < self.limits.large.locks.total + SPARE
    }

    /// Checks a request against the quotas.
    fn admit(&self, user: u32, want: Want, lock: &FileLock) -> Result<(), LimitReached> {
        let (adds_lock, may_wait) = match want {
            Want::Try => (true, false),
            Want::Wait => (true, true),
            Want::Test => (false, true),
            Want::Give => (self.cuts(lock), false),
        };
        let (Quotas { locks, waiters }, requests) = (self.quotas, &self.requests);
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

    /// Whether unlocking these bytes would cut a lock in two.
    fn cuts(&self, lock: &FileLock) -> bool {
        let held = self.held.owned(lock.file, lock.owner, lock.span).next();
        held.is_some_and(|it| it.span.first < lock.span.first && it.span.last > lock.span.last)
    }

    fn give(&mut self, lock: &FileLock) {
        let given = self.held.give(lock);
        assert!(given.is_ok(), "there is room for what is cut in two");
        self.wake_local_waiters(lock.file);
    }

    /// Without a leader to wait at, blocked requests are tried again after each change of a file.
    fn wake_local_waiters(&mut self, file: File) {
        if self.leader == Leader::Old {
            self.reconsider(file);
        }
    }

    /// Has the next step look at the unsent requests for a file again.
    fn reconsider(&mut self, file: File) {
        self.requests.update_file(file, |request| {
            if request.stage == Stage::Unsent {
                request.stage = Stage::New;
            }
        });
    }

    /// A process has closed some descriptor of a file: its locks of ranges of it are gone.
    pub fn close(&mut self, ino: Ino, owner: u64) {
        let owner = Owner { client: ClientId(0), id: owner };
        self.end(File { ino, family: Family::Ranges }, owner);
    }

    /// What a [`close`](Self::close) that has just happened has to wait for. Nothing, where the
    /// mount decides alone.
    #[must_use]
    pub fn closing(&self, ino: Ino) -> Option<Closing> {
        let closing = Closing { ino, number: self.requests.last_number() };
        (!self.is_heard(closing) && !is_active(Mutant::CloseUnheard)).then_some(closing)
    }

    /// Whether it waits no longer: the leader has heard, or can't be reached.
    #[must_use]
    pub fn has_closed(&self, closing: Closing, is_up: bool) -> bool {
        self.is_heard(closing) || !is_up && !is_active(Mutant::CloseAwaitsLostLeader)
    }

    fn is_heard(&self, Closing { ino, number }: Closing) -> bool {
        !self.requests.has_unlock(ino, number)
    }

    /// An open file is gone, and with it the locks that were taken through it.
    ///
    /// The kernel may report that long after the owner has closed the file. Locks that the owner
    /// has taken through another open file since then stay.
    pub fn release(&mut self, ino: Ino, handle: u64) {
        if is_active(Mutant::FileLockOutlivesOwner) {
            return;
        }
        let is_later =
            |other: &FileLock| other.handle != handle && !is_active(Mutant::ReleaseEndsLaterLocks);
        // The last owner that was found to have later locks, to spare a search for each of its own.
        let mut keeper = None;
        while let Some(lock) = self.held.first_of_handle(ino, handle) {
            let FileLock { file, owner, span, .. } = lock;
            let wanted = || {
                let open = self.requests.open_like(&lock);
                open.filter(|request| request.is_wanted() && is_later(&request.lock))
            };
            let heir = wanted().find(|request| request.lock.span.touches(span)).copied();
            if let Some(heir) = heir {
                // The leader may have merged the two by now.
                let lock = FileLock { handle: heir.lock.handle, ..lock };
                assert!(self.held.take(&lock, heir.user).is_ok(), "it takes its own place");
            } else if keeper == Some((file, owner))
                || wanted().next().is_some()
                || self.held.owned(file, owner, Span::ALL).any(is_later)
            {
                keeper = Some((file, owner));
                self.give_unasked(&lock);
            } else {
                self.end(file, owner);
            }
        }
    }

    /// Releases all locks of an owner on a file.
    fn end(&mut self, file: File, owner: Owner) {
        if self.held.has(file, owner, Span::ALL) {
            self.give_unasked(&FileLock { file, owner, span: Span::ALL, ..FileLock::NONE });
        }
    }

    /// Releases whole locks, at least one, for a program that expects no answer.
    fn give_unasked(&mut self, lock: &FileLock) {
        self.give(lock);
        if !self.decides(lock.file) {
            self.requests.push(None, 0, Want::Give, *lock, Stage::New);
        }
    }

    /// A signal has interrupted a call. Its answer comes soon; without a connection to the leader,
    /// or after a second signal, at once.
    pub fn cancel(&mut self, id: AskId, is_up: bool) {
        let Some(slot) = self.requests.of_call(id) else { return };
        let Request { want, stage, is_cancelled, .. } = self.requests[slot];
        self.requests.update(slot, |request| request.is_cancelled = true);
        match stage {
            _ if !is_up || is_cancelled => self.excuse(slot),
            Stage::New | Stage::Unsent if want != Want::Give => {
                self.requests.end(slot, Outcome::Interrupted);
            }
            Stage::Doubted(_) => self.requests.end(slot, Outcome::Refused),
            Stage::New
            | Stage::Unsent
            | Stage::Sent
            | Stage::Parked
            | Stage::Cancelling
            | Stage::Over(_) => {}
        }
    }

    /// Answers a call now, whatever becomes of its request.
    fn excuse(&mut self, slot: u32) {
        self.weaken(slot);
        let Request { id, user, want, lock, stage, .. } = self.requests[slot];
        let over = self.requests[slot].ends(Outcome::Interrupted);
        if !stage.is_at_leader() && want != Want::Give || matches!(stage, Stage::Over(_)) {
            self.requests.set_stage(slot, over);
        } else if id.is_some() && self.has_place() {
            // The request itself stays: the leader has yet to hear of it, or to answer it.
            self.requests.update(slot, |request| request.id = None);
            self.requests.push(id, user, want, lock, over);
        }
    }

    /// The outcome of a request will stay unknown. If it was a downgrade, other owners may share
    /// the bytes by now.
    fn weaken(&mut self, slot: u32) {
        let Request { user, want, lock, stage, .. } = self.requests[slot];
        let is_downgrade = matches!(want, Want::Try | Want::Wait) && lock.kind == Kind::Shared;
        let mut rest = (stage.is_at_leader() && is_downgrade).then_some(lock.span);
        while let Some(span) = rest {
            let is_exclusive = |held: &&FileLock| held.kind == Kind::Exclusive;
            let held = self.held.owned(lock.file, lock.owner, span).find(is_exclusive).copied();
            let Some(held) = held else { return };
            let (first, last) = (held.span.first.max(span.first), held.span.last.min(span.last));
            let taken = self.held.take(&FileLock { span: Span { first, last }, ..lock }, user);
            assert!(taken.is_ok(), "there is room for what was asked for");
            self.requests.update(slot, |request| request.is_weakened = true);
            rest = (last < span.last).then(|| Span { first: last + 1, ..span });
        }
    }

    /// The connection to the leader has ended: interrupted calls wait no longer.
    pub fn disconnected(&mut self) {
        let mut from = 0;
        while let Some(slot) = self.requests.oldest_cancelled(from) {
            from = self.requests[slot].number + 1;
            self.excuse(slot);
        }
    }

    /// Another leader has welcomed the mount.
    pub fn handle_leader(&mut self, tables: Tables) {
        (self.leader, self.quotas) = match tables {
            Tables::None => (Leader::Old, self.limits.small),
            Tables::Small => (Leader::Hears, self.limits.small),
            Tables::Large => (Leader::Hears, self.limits.large),
        };
        self.is_leader_full = false;
        let mut from = 0;
        while let Some(slot) = self.requests.next_slot(from) {
            from = slot + 1;
            self.weaken(slot);
            self.requests.update(slot, |request| {
                (request.lets_go, request.is_crowded) = (false, false);
                request.stage = match (request.stage, request.want) {
                    (Stage::Over(outcome), _) => Stage::Over(outcome),
                    // The report leaves the lock out.
                    (_, Want::Give) => Stage::Over(Outcome::Done),
                    _ if request.is_cancelled => request.ends(Outcome::Interrupted),
                    _ => Stage::New,
                };
            });
        }
        for slot in 0..self.alone.slots_end() {
            if self.alone.get(slot).is_some() {
                self.alone.update(slot, |it| (it.is_yielding, it.is_reported) = (false, false));
            }
        }
        let (alone, reports) = (&self.alone, !is_active(Mutant::FileLocksUnreported));
        self.held.report_those(|lock| reports && alone.find(AloneKey::File(lock.file)).is_none());
        if tables == Tables::Small && !self.fits_leader() {
            self.leader = Leader::TooSmall;
            self.note_too_small();
        }
    }

    fn fits_leader(&self) -> bool {
        self.held.unreported() <= self.quotas.locks.total
            || is_active(Mutant::SmallLeaderOverfilled)
    }

    fn note_too_small(&mut self) {
        let max = self.quotas.locks.total;
        self.reached.note(LimitReached { limit: Limit::ReportedFileLocks, user: None, max });
    }

    fn note_leader_full(&mut self) {
        self.reached.note(LimitReached { limit: Limit::LeaderFileLocks, user: None, max: 0 });
    }

    /// A limit that was reached since the last call.
    pub fn poll_limit(&mut self) -> Option<LimitReached> {
        self.reached.poll()
    }

    /// The mount has been evicted: all locks are lost.
    pub fn lose(&mut self) {
        self.held.clear();
        self.alone.clear();
        let outcome =
            if is_active(Mutant::FileLockLostQuietly) { Outcome::Done } else { Outcome::Lost };
        let mut from = 0;
        while let Some(slot) = self.requests.next_slot(from) {
            from = slot + 1;
            // That includes grants which have not been delivered yet.
            if self.requests[slot].stage != Stage::Over(Outcome::Interrupted) {
                self.requests.set_stage(slot, Stage::Over(outcome));
            }
        }
    }

    fn alone_at(&self, file: File) -> Option<u32> {
        self.alone.find(AloneKey::File(file))
    }

    /// Whether the mount decides about a file alone, and is not yielding it.
    fn decides(&self, file: File) -> bool {
        self.alone_at(file).is_some_and(|slot| !self.alone[slot].is_yielding)
    }

    /// Whether there is nothing to decide, to send or to answer.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.requests.len() == 0
            && !matches!(self.leader, Leader::TooSmall | Leader::Hears)
            && self.alone.first(YIELDING).is_none()
    }

    /// Sends doubted requests again when their time has come.
    pub fn handle_time(&mut self, now: Instant) {
        while let Some((slot, due)) = self.requests.next_retry() {
            match due {
                None => self.requests.set_stage(slot, Stage::Doubted(Some(now.plus(DOUBT)))),
                Some(due) if due <= now => self.requests.set_stage(slot, Stage::New),
                Some(_) => return,
            }
        }
    }

    /// When [`handle_time`](Self::handle_time) has something to do next.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.requests.next_retry().and_then(|(_, due)| due)
    }

    /// Decides what the mount can decide alone: everything, under a leader without file locks. To
    /// be called under the lease only.
    pub fn step(&mut self) {
        while let Some(slot) = self.requests.oldest_new() {
            let Request { want, lock, .. } = self.requests[slot];
            let is_alone = self.leader == Leader::Old || self.decides(lock.file);
            let outcome = match if is_alone { self.decide(slot) } else { None } {
                None if self.leader == Leader::TooSmall && want == Want::Give => {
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

    /// The outcome of a request for a file that the mount decides about, unless it has to wait.
    fn decide(&mut self, slot: u32) -> Option<Outcome> {
        let Request { user, want, lock, is_crowded, .. } = self.requests[slot];
        Some(match (want, self.held.obstacle(&lock).copied()) {
            (Want::Give, _) => {
                self.give(&lock);
                Outcome::Done
            }
            (Want::Test, None) => Outcome::Free,
            (Want::Test, Some(held)) => Outcome::Held(held),
            (Want::Try, Some(_)) => Outcome::Refused,
            (Want::Try | Want::Wait, None) => {
                self.wake_local_waiters(lock.file);
                self.held.take(&lock, user).map_or(Outcome::NoLocks, |()| Outcome::Done)
            }
            (Want::Wait, Some(_)) if is_crowded => {
                self.note_leader_full();
                Outcome::NoLocks
            }
            (Want::Wait, Some(_)) => {
                let is_whole = lock.file.family == Family::Whole;
                if is_whole && self.held.has(lock.file, lock.owner, lock.span) {
                    self.give(&lock);
                }
                if !matches!(self.leader, Leader::Old | Leader::TooSmall) {
                    self.begin_yield(lock.file);
                }
                return None;
            }
        })
    }

    fn begin_yield(&mut self, file: File) {
        if let Some(slot) = self.alone_at(file).filter(|slot| !self.alone[*slot].is_yielding) {
            self.alone.update(slot, |alone| alone.is_yielding = true);
            self.held.report_file(file);
        }
    }

    /// The next messages for the leader. To be called only when the last batch is answered.
    pub fn poll_batch(&mut self) -> Batch {
        let mut batch = Batch::new();
        if self.leader == Leader::TooSmall && self.fits_leader() {
            self.leader = Leader::Hears;
        }
        if self.leader == Leader::Hears {
            self.report(&mut batch);
        }
        if self.leader != Leader::Knows {
            return batch;
        }
        self.make_room();
        self.say_yields(&mut batch);
        let mut from = 0;
        // One request may need two messages.
        while batch.capacity() - batch.len() >= 2
            && let Some(slot) = self.requests.oldest_for(Next::Send, from)
        {
            let Request { number, lock, stage, .. } = self.requests[slot];
            from = number + 1;
            if stage == Stage::Parked {
                self.requests.set_stage(slot, Stage::Cancelling);
                say(&mut batch, Ask::Cancel, number, &lock);
            } else if self.alone_at(lock.file).is_none() {
                self.send(slot, &mut batch);
            }
        }
        batch
    }

    /// Reports held locks, as many as fit.
    fn report(&mut self, batch: &mut Batch) {
        while !batch.is_full() {
            if let Some(slot) = self.alone.find(AloneKey::Unreported) {
                self.alone.update(slot, |alone| alone.is_reported = true);
                let file = self.alone[slot].file;
                say(batch, Ask::Alone, 0, &FileLock { file, ..FileLock::NONE });
            } else if let Some(lock) = self.held.next_to_report(None) {
                say(batch, Ask::Held, 0, &lock);
            } else {
                self.leader = Leader::Knows;
                say(batch, Ask::Reported, 0, &FileLock::NONE);
                return;
            }
        }
    }

    /// Yields old files with few locks while the mount decides about too many.
    fn make_room(&mut self) {
        while self.alone.count(KEPT) > self.limits.files {
            let files = || self.alone.range(KEPT).map(|slot| self.alone[slot].file);
            let file = match self.is_leader_full {
                true => files().find(|file| self.held.count(*file) == 0),
                false => files().take(YIELD_CANDIDATES).min_by_key(|file| self.held.count(*file)),
            };
            let Some(file) = file else { return };
            self.begin_yield(file);
        }
    }

    fn say_yields(&mut self, batch: &mut Batch) {
        while !batch.is_full()
            && let Some(slot) = self.alone.first(YIELDING)
        {
            let file = self.alone[slot].file;
            match self.held.next_to_report(Some(file)) {
                Some(_) if is_active(Mutant::FileLocksLostInYield) => {}
                Some(lock) => say(batch, Ask::Held, 0, &lock),
                None => {
                    self.alone.remove(slot);
                    say(batch, Ask::Yield, 0, &FileLock { file, ..FileLock::NONE });
                }
            }
        }
    }

    fn send(&mut self, slot: u32, batch: &mut Batch) {
        let Request { number, want, lock, lets_go, .. } = self.requests[slot];
        let was_leader_full = core::mem::take(&mut self.is_leader_full);
        // The leader may leave a file to the mount with each answer of the batch.
        if want != Want::Give && self.alone.room() < FILE_LOCKS_MAX as u32 {
            if was_leader_full {
                self.note_leader_full();
                self.requests.end(slot, Outcome::NoLocks);
            }
            return;
        }
        let what = match want {
            Want::Try => Ask::Try,
            Want::Test => Ask::Test,
            Want::Give => Ask::Give,
            Want::Wait if lock.file.family == Family::Ranges => Ask::Wait,
            Want::Wait if lets_go => {
                self.give(&lock);
                say(batch, Ask::Give, 0, &lock);
                Ask::Wait
            }
            Want::Wait if self.held.has(lock.file, lock.owner, Span::ALL) => Ask::Try,
            Want::Wait => Ask::Wait,
        };
        self.requests.set_stage(slot, Stage::Sent);
        say(batch, what, number, &lock);
    }

    /// Takes an answer or a message of the leader.
    pub fn handle(&mut self, told: &Message<Tell>) -> Result<(), Violation> {
        if told.what == Tell::Recall {
            self.begin_yield(told.lock.file);
            return Ok(());
        }
        if told.request == 0 {
            return match told.what {
                Tell::Decide => self.on_crowded(told.lock.file),
                _ => Ok(()),
            };
        }
        let Some(slot) = self.requests.at_leader(told.request) else { return Ok(()) };
        if self.requests[slot].id.is_none() && told.what == Tell::Granted {
            return self.on_unwanted(slot);
        }
        let stage = self.judge(slot, told)?;
        self.requests.set_stage(slot, stage);
        Ok(())
    }

    /// The stage of a request after the leader's answer.
    fn judge(&mut self, slot: u32, told: &Message<Tell>) -> Result<Stage, Violation> {
        let request @ Request { user, want, lock, stage, is_cancelled, .. } = self.requests[slot];
        let outcome = match told.what {
            Tell::Granted => {
                // There was room for it when it was admitted.
                self.held.take(&lock, user).map_err(|_| Violation)?;
                Outcome::Done
            }
            Tell::Refused | Tell::Done if stage == Stage::Cancelling => Outcome::Interrupted,
            Tell::Refused if want == Want::Wait && !is_cancelled => {
                self.requests.update(slot, |request| request.lets_go = true);
                return Ok(Stage::New);
            }
            Tell::Refused if request.doubts() => {
                self.requests.update(slot, |request| request.was_refused = true);
                return Ok(Stage::Doubted(None));
            }
            Tell::Refused if want == Want::Test => Outcome::Held(told.lock),
            Tell::Refused => Outcome::Refused,
            Tell::Done => {
                // This also releases a grant that has arrived since the unlock was sent.
                self.held.give(&lock).map_err(|_| Violation)?;
                Outcome::Done
            }
            Tell::Free => Outcome::Free,
            Tell::Waits => return Ok(Stage::Parked),
            Tell::Decide => {
                if self.alone_at(lock.file).is_none() {
                    self.put_alone(lock.file)?;
                }
                if !is_cancelled {
                    return Ok(Stage::New);
                }
                Outcome::Interrupted
            }
            Tell::Full => {
                self.note_leader_full();
                Outcome::NoLocks
            }
            Tell::Deadlock => Outcome::Deadlock,
            Tell::Recall => return Err(Violation),
        };
        Ok(request.ends(outcome))
    }

    fn put_alone(&mut self, file: File) -> Result<(), Violation> {
        let since = self.requests.last_number();
        // `send` has left a place for each answer.
        let put = self.alone.insert(Alone { file, since, is_yielding: false, is_reported: true });
        self.reconsider(file);
        put.map(drop).ok_or(Violation)
    }

    /// The leader had no room for a file's locks: the mount goes on deciding alone.
    fn on_crowded(&mut self, file: File) -> Result<(), Violation> {
        if self.alone_at(file).is_some() {
            return Err(Violation);
        }
        self.is_leader_full = !is_active(Mutant::FullLeaderPestered);
        self.requests.update_file(file, |request| request.is_crowded = true);
        self.put_alone(file)
    }

    /// A lock was granted to a call that has ended. It goes back, unless the owner holds some of
    /// its bytes or has another request: then it stays until the owner closes the file.
    fn on_unwanted(&mut self, slot: u32) -> Result<(), Violation> {
        let Request { user, lock, number, .. } = self.requests[slot];
        let had = self.held.has(lock.file, lock.owner, lock.span);
        self.held.take(&lock, user).map_err(|_| Violation)?;
        if !had && self.requests.open_like(&lock).all(|other| other.number == number) {
            self.requests.update(slot, |it| (it.want, it.stage) = (Want::Give, Stage::New));
            self.give(&lock);
        } else {
            self.requests.set_stage(slot, Stage::Over(Outcome::Done));
        }
        Ok(())
    }

    /// The next answer for a program; without the lease only one that does not rest on it.
    pub fn poll_answer(&mut self, has_lease: bool) -> Option<(AskId, Outcome)> {
        while self.requests.len() > 0 {
            let leased = || self.requests.oldest_for(Next::AnswerUnderLease, 0);
            let slot = self.requests.oldest_for(Next::Answer, 0);
            let slot = slot.or_else(|| has_lease.then(leased).flatten())?;
            if let Request { id: Some(id), stage: Stage::Over(outcome), .. } =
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

    /// What its programs hold.
    pub fn held(&self) -> impl Iterator<Item = &FileLock> {
        self.held.all()
    }
}

fn say(batch: &mut Batch, what: Ask, request: u64, lock: &FileLock) {
    let pushed = batch.push(Message { what, request, lock: *lock });
    assert!(pushed.is_ok(), "room was looked for");
}

impl FileLock {
    /// What stands where there is none.
    pub(super) const NONE: FileLock = FileLock {
        file: File { ino: Ino(0), family: Family::Ranges },
        owner: Owner { client: ClientId(0), id: 0 },
        kind: Kind::Shared,
        span: Span::ALL,
        pid: 0,
        handle: 0,
    };
}
