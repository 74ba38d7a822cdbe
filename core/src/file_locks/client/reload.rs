//! Saving and restoring a client's file locks, delegations and waiting requests.
//!
//! # Invariants
//!
//! * No message is sent for it. The leader keeps the client's locks and the places of its waiters,
//!   so no other host can take a lock in between.

use super::requests::{Request, Stage};
use super::{CallId, Delegation, FileLockClient, Leader, LockCommand};
use crate::file_locks::{Family, File, FileLock, Kind, Owner, Span};
use crate::format::reload::{Field, Record, RestoreError, Sink, narrow, take};
use crate::format::{ClientId, Ino};
use crate::mutant;

/// The values of each enumeration, at the positions that are their numbers in a record.
const FAMILIES: [Family; 2] = [Family::Flock, Family::Fcntl];
const KINDS: [Kind; 2] = [Kind::Shared, Kind::Exclusive];
const COMMANDS: [LockCommand; 4] =
    [LockCommand::Try, LockCommand::Wait, LockCommand::Test, LockCommand::Unlock];
/// A request in any other stage is decided again.
const STAGES: [Stage; 4] = [Stage::New, Stage::Sent, Stage::Parked, Stage::Cancelling];

fn number_of<T: PartialEq>(all: &[T], value: &T) -> u64 {
    all.iter().position(|other| other == value).unwrap_or(0) as u64
}

fn value_of<T: Copy>(all: &[T], number: u64) -> Result<T, RestoreError> {
    all.get(narrow::<usize>(number)?).copied().ok_or(RestoreError::Unknown)
}

fn lock_fields(lock: &FileLock) -> [u64; 8] {
    let FileLock { file, owner, kind, span, pid, handle } = *lock;
    let (family, kind) = (number_of(&FAMILIES, &file.family), number_of(&KINDS, &kind));
    [file.ino.0, family, owner.id, kind, span.first, span.last, pid.into(), handle]
}

fn parse_lock(fields: [u64; 8]) -> Result<FileLock, RestoreError> {
    let [ino, family, id, kind, first, last, pid, handle] = fields;
    let lock = FileLock {
        file: File { ino: Ino(ino), family: value_of(&FAMILIES, family)? },
        owner: Owner { client: ClientId(0), id },
        kind: value_of(&KINDS, kind)?,
        span: Span { first, last },
        pid: narrow(pid)?,
        handle,
    };
    if first <= last { Ok(lock) } else { Err(RestoreError::Invalid) }
}

impl<R> Field<R> for (LockCommand, FileLock) {
    fn emit(&self, words: &mut impl Extend<u64>) {
        words.extend(lock_fields(&self.1));
        words.extend([number_of(&COMMANDS, &self.0)]);
    }

    fn parse(words: &mut &[u64]) -> Result<Self, RestoreError> {
        let [lock @ .., want] = take::<9>(words);
        Ok((value_of(&COMMANDS, want)?, parse_lock(lock)?))
    }
}

impl FileLockClient<'_> {
    /// Whether the locks are reported to the leader, and no answer waits to be polled.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        self.leader == Leader::Reported && !self.requests.has_answers()
    }

    /// The number of calls that wait for an answer.
    #[must_use]
    pub fn calls(&self) -> usize {
        self.requests.calls()
    }

    /// Saves a client that is [at rest](Self::is_at_rest).
    pub fn save(&self, sink: &mut Sink<'_>) {
        sink(Record::FileLocks {
            number: self.requests.last_number(),
            reserved: 0,
            is_large: self.shares == self.limits.large,
        });
        for (lock, user, is_unreported) in self.held.records() {
            mutant!(ReloadForgetsFileLocks => continue);
            sink(Record::FileLock { lock: lock_fields(lock), user, is_unreported });
        }
        for &Delegation { file, since, is_returning, is_reported: _ } in self.delegations.iter() {
            let family = number_of(&FAMILIES, &file.family);
            sink(Record::Delegation { ino: file.ino, family, since, is_returning });
        }
        for it in self.requests.all() {
            mutant!(ReloadForgetsWaiters => continue);
            sink(Record::FileLockRequest {
                lock: lock_fields(&it.lock),
                user: it.user,
                number: it.number,
                want: number_of(&COMMANDS, &it.want),
                stage: number_of(&STAGES, &it.stage),
                has_call: it.id.is_some(),
                id: it.id.map_or(0, |id| id.0),
                is_cancelled: it.is_cancelled,
                was_refused: it.was_refused,
                unlocks_first: it.unlocks_first,
                is_leader_full: it.is_leader_full,
                is_downgraded: it.is_downgraded,
            });
        }
    }

    /// Restores one of the records that [`save`](Self::save) makes.
    pub fn restore(&mut self, record: &Record) -> Result<(), RestoreError> {
        match *record {
            Record::FileLocks { number, reserved: _, is_large } => {
                self.requests.continue_from(number);
                self.leader = Leader::Reported;
                self.shares = if is_large { self.limits.large } else { self.limits.small };
                Ok(())
            }
            Record::FileLock { lock, user, is_unreported } => {
                let restored = self.held.restore(&parse_lock(lock)?, user, is_unreported);
                restored.map_err(|_| RestoreError::Full)
            }
            Record::Delegation { ino, family, since, is_returning } => {
                let file = File { ino, family: value_of(&FAMILIES, family)? };
                let delegation = Delegation { file, since, is_returning, is_reported: true };
                self.delegations.insert(delegation).map(drop).ok_or(RestoreError::Full)
            }
            _ => self.restore_request(record),
        }
    }

    fn restore_request(&mut self, record: &Record) -> Result<(), RestoreError> {
        let Record::FileLockRequest {
            lock,
            user,
            number,
            want,
            stage,
            has_call,
            id,
            is_cancelled,
            was_refused,
            unlocks_first,
            is_leader_full,
            is_downgraded,
        } = *record
        else {
            return Err(RestoreError::Unknown);
        };
        let request = Request {
            id: has_call.then_some(CallId(id)),
            number,
            user,
            want: value_of(&COMMANDS, want)?,
            lock: parse_lock(lock)?,
            stage: value_of(&STAGES, stage)?,
            is_cancelled,
            was_refused,
            unlocks_first,
            is_leader_full,
            is_downgraded,
        };
        self.requests.restore(request).ok_or(RestoreError::Full)
    }
}
