//! The lock requests of a client's programs, indexed by the next action on each.
//!
//! The [client](super) has the state diagram. Each query takes logarithmic time, however
//! many requests wait.

use super::{CallId, LockCommand, Outcome};
use crate::arena::{Arena, ArenaFull};
use crate::file_locks::{Family, File, FileLock};
use crate::format::Ino;
use crate::indexed::{Indexed, Record};
use crate::mutant;
use core::ops::Index;
use outrider_hal::Instant;

/// The state of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Not processed yet.
    New,
    /// Needs the leader, and is not sent yet.
    Unsent,
    Sent,
    /// It waits at the leader.
    Parked,
    Cancelling,
    /// Refused once. It is resent at this time, which the next step sets.
    RetryAt(Option<Instant>),
    Done(Outcome),
}

impl Stage {
    /// Whether the leader still owes an answer to the request.
    pub(super) fn is_at_leader(self) -> bool {
        matches!(self, Stage::Sent | Stage::Parked | Stage::Cancelling)
    }
}

/// A request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    /// The call that waits for the answer, if any does.
    pub(super) id: Option<CallId>,
    /// Its number in messages; later requests have greater ones.
    pub(super) number: u64,
    pub(super) user: u32,
    pub(super) want: LockCommand,
    pub(super) lock: FileLock,
    pub(super) stage: Stage,
    pub(super) is_cancelled: bool,
    /// The leader has refused it before.
    pub(super) was_refused: bool,
    /// A flock conversion that has met a conflict, and so drops the old lock first.
    pub(super) unlocks_first: bool,
    /// The leader has no room for the file's locks.
    pub(super) is_leader_full: bool,
    /// A downgrade that the leader may have applied. If it fails, the old lock is not restored.
    pub(super) is_downgraded: bool,
}

impl Request {
    /// Whether it is retried if the leader refuses it.
    pub(super) fn retries_refusal(&self) -> bool {
        mutant!(FileLockRefusedEarly => return false);
        (self.want, self.lock.file.family) == (LockCommand::Try, Family::Flock)
            && !(self.was_refused || self.is_cancelled)
    }

    /// Whether a program is in a call for this lock, and may still get it.
    pub(super) fn is_wanted(&self) -> bool {
        self.id.is_some()
            && self.is_open()
            && matches!(self.want, LockCommand::Try | LockCommand::Wait)
    }

    /// The final stage for an outcome.
    pub(super) fn final_stage(&self, outcome: Outcome) -> Stage {
        match (outcome, self.is_downgraded) {
            (Outcome::Done, _) | (_, false) => Stage::Done(outcome),
            (_, true) => Stage::Done(Outcome::Lost),
        }
    }

    fn is_open(&self) -> bool {
        !matches!(self.stage, Stage::Done(_))
    }

    /// Whether it has ended with an outcome that can be delivered without a lease.
    fn is_aborted(&self) -> bool {
        matches!(self.stage, Stage::Done(Outcome::Interrupted | Outcome::Lost))
    }

    fn next_step(&self) -> Option<Next> {
        match self.stage {
            Stage::New | Stage::Unsent => Some(Next::Send),
            Stage::Parked => self.is_cancelled.then_some(Next::Send),
            Stage::Sent | Stage::Cancelling => None,
            Stage::RetryAt(due) => Some(Next::Retry(due)),
            Stage::Done(_) if self.id.is_none() || self.is_aborted() => Some(Next::Answer),
            Stage::Done(_) => Some(Next::AnswerUnderLease),
        }
    }
}

/// The next action on a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Next {
    Send,
    Retry(Option<Instant>),
    Answer,
    AnswerUnderLease,
}

/// A `u64` at the end of a key is the request's number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    New(u64),
    AtLeader(u64),
    Call(u64),
    Next(Next, u64),
    /// Open requests, by owner id.
    Open(File, u64, u64),
    /// Unlocks of ranges that the leader has not confirmed.
    Unlock(Ino, u64),
    /// Calls that a signal has interrupted.
    Cancelled(u64),
    /// Open requests other than unlocks, by whether they count as waiters and by user.
    User(bool, u32),
}

impl Record for Request {
    type Key = Key;

    fn index_of(key: &Key) -> usize {
        match key {
            Key::New(_) | Key::AtLeader(_) => 0,
            Key::Call(_) => 1,
            Key::Next(..) => 2,
            Key::Open(..) => 3,
            Key::Unlock(..) => 4,
            Key::Cancelled(_) => 5,
            Key::User(..) => 6,
        }
    }

    fn key(&self, index: usize) -> Option<Key> {
        let Request { id, number, want, lock: FileLock { file, owner, .. }, .. } = *self;
        match index {
            0 if self.stage == Stage::New => Some(Key::New(number)),
            0 => self.stage.is_at_leader().then_some(Key::AtLeader(number)),
            1 => id.map(|id| Key::Call(id.0)),
            2 => self.next_step().map(|next| Key::Next(next, number)),
            3 => self.is_open().then_some(Key::Open(file, owner.id, number)),
            4 => (self.is_open() && (want, file.family) == (LockCommand::Unlock, Family::Fcntl))
                .then_some(Key::Unlock(file.ino, number)),
            5 => (self.is_cancelled && id.is_some() && !self.is_aborted())
                .then_some(Key::Cancelled(number)),
            _ => (self.is_open() && want != LockCommand::Unlock)
                .then_some(Key::User(want != LockCommand::Try, self.user)),
        }
    }
}

/// The requests. Queries return slots.
pub(super) struct Requests<'m> {
    table: Indexed<'m, Request, 7>,
    /// The number of the latest request.
    number: u64,
}

impl<'m> Requests<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, capacity: u32) -> Result<Self, ArenaFull> {
        Ok(Requests { table: Indexed::carve(arena, capacity)?, number: 0 })
    }

    pub(super) fn len(&self) -> u32 {
        self.table.len()
    }

    pub(super) fn last_number(&self) -> u64 {
        self.number
    }

    /// Adds a request. The caller has made sure that there is room.
    pub(super) fn push(
        &mut self,
        id: Option<CallId>,
        user: u32,
        want: LockCommand,
        lock: FileLock,
        stage: Stage,
    ) {
        self.number += 1;
        let request = Request {
            id,
            number: self.number,
            user,
            want,
            lock,
            stage,
            is_cancelled: false,
            was_refused: false,
            unlocks_first: false,
            is_leader_full: false,
            is_downgraded: false,
        };
        self.table.insert(request).expect("admission leaves room");
    }

    /// All requests.
    pub(super) fn all(&self) -> impl Iterator<Item = &Request> {
        self.table.iter()
    }

    /// The number of requests for which a call waits.
    pub(super) fn calls(&self) -> usize {
        self.table.count(Key::Call(0)..=Key::Call(u64::MAX)) as usize
    }

    /// Whether any request has ended.
    pub(super) fn has_answers(&self) -> bool {
        let ended = Key::Next(Next::Answer, 0)..=Key::Next(Next::AnswerUnderLease, u64::MAX);
        self.table.first(ended).is_some()
    }

    /// Numbers new requests from `number + 1` on.
    pub(super) fn continue_from(&mut self, number: u64) {
        self.number = number;
    }

    /// Adds a request of a predecessor, if there is room.
    pub(super) fn restore(&mut self, request: Request) -> Option<()> {
        self.table.insert(request).map(drop)
    }

    pub(super) fn remove(&mut self, slot: u32) -> Request {
        self.table.remove(slot)
    }

    pub(super) fn update(&mut self, slot: u32, change: impl FnOnce(&mut Request)) {
        self.table.update(slot, change);
    }

    pub(super) fn set_stage(&mut self, slot: u32, stage: Stage) {
        self.update(slot, |request| request.stage = stage);
    }

    /// Ends a request with an outcome.
    pub(super) fn end(&mut self, slot: u32, outcome: Outcome) {
        self.update(slot, |request| request.stage = request.final_stage(outcome));
    }

    /// The first slot from `from` on that has a request.
    pub(super) fn next_slot(&self, from: u32) -> Option<u32> {
        (from..self.table.slots_end()).find(|slot| self.table.get(*slot).is_some())
    }

    pub(super) fn of_call(&self, id: CallId) -> Option<u32> {
        self.table.find(Key::Call(id.0))
    }

    pub(super) fn at_leader(&self, number: u64) -> Option<u32> {
        self.table.find(Key::AtLeader(number))
    }

    pub(super) fn oldest_new(&self) -> Option<u32> {
        self.table.first(Key::New(0)..=Key::New(u64::MAX))
    }

    /// The oldest request from number `from` on whose next action is `next`.
    pub(super) fn oldest_for(&self, next: Next, from: u64) -> Option<u32> {
        self.table.first(Key::Next(next, from)..=Key::Next(next, u64::MAX))
    }

    /// The refused request that is retried first, and when. Those without a time come first.
    pub(super) fn next_retry(&self) -> Option<(u32, Option<Instant>)> {
        let last = Key::Next(Next::Retry(Some(Instant(u64::MAX))), u64::MAX);
        let slot = self.table.first(Key::Next(Next::Retry(None), 0)..=last)?;
        let Stage::RetryAt(due) = self[slot].stage else { unreachable!("indexed as a retry") };
        Some((slot, due))
    }

    /// The oldest interrupted call from number `from` on.
    pub(super) fn oldest_cancelled(&self, from: u64) -> Option<u32> {
        self.table.first(Key::Cancelled(from)..=Key::Cancelled(u64::MAX))
    }

    /// Whether an unlock of ranges of an inode, up to this number, is unconfirmed.
    pub(super) fn has_unlock(&self, ino: Ino, number: u64) -> bool {
        self.table.first(Key::Unlock(ino, 0)..=Key::Unlock(ino, number)).is_some()
    }

    /// The open requests for the file and owner of a lock.
    pub(super) fn open_like(&self, lock: &FileLock) -> impl Iterator<Item = &Request> {
        let key = |number| Key::Open(lock.file, lock.owner.id, number);
        self.table.range(key(0)..=key(u64::MAX)).map(|slot| &self[slot])
    }

    /// Changes all open requests for a file.
    pub(super) fn update_file(&mut self, file: File, change: impl Fn(&mut Request)) {
        let (mut from, last) = (Key::Open(file, 0, 0), Key::Open(file, u64::MAX, u64::MAX));
        while let Some(slot) = self.table.first(from..=last) {
            from = Key::Open(file, self[slot].lock.owner.id, self[slot].number + 1);
            self.update(slot, &change);
        }
    }

    /// The number of requests that may wait: those of one user, or of all.
    pub(super) fn waiters(&self, user: Option<u32>) -> u32 {
        let (first, last) = (user.unwrap_or(0), user.unwrap_or(u32::MAX));
        self.table.count(Key::User(true, first)..=Key::User(true, last))
    }

    /// The number of a user's open requests, without unlocks.
    pub(super) fn of_user(&self, user: u32) -> u32 {
        self.waiters(Some(user)) + self.table.count(Key::User(false, user)..=Key::User(false, user))
    }
}

impl Index<u32> for Requests<'_> {
    type Output = Request;

    fn index(&self, slot: u32) -> &Request {
        &self.table[slot]
    }
}
