//! Export and import of a client's file locks, delegations and waiting requests.
//!
//! # Invariants
//!
//! * No message is sent for it. The leader keeps the client's locks and the places of its waiters,
//!   so no other host can take a lock in between.

use super::requests::{Request, Stage};
use super::{CallId, Delegation, FileLockClient, Leader, LockCommand};
use crate::file_locks::{Family, File, FileLock, Kind, Owner, Span};
use crate::format::export::{ImportError, Sink, Tag, joined, known, narrow};
use crate::format::{ClientId, Ino};
use crate::mutant::{Mutant, is_active};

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

fn value_of<T: Copy>(all: &[T], number: u64) -> Result<T, ImportError> {
    all.get(narrow::<usize>(number)?).copied().ok_or(ImportError::Unknown)
}

fn lock_fields(lock: &FileLock) -> [u64; 8] {
    let FileLock { file, owner, kind, span, pid, handle } = *lock;
    let (family, kind) = (number_of(&FAMILIES, &file.family), number_of(&KINDS, &kind));
    [file.ino.0, family, owner.id, kind, span.first, span.last, pid.into(), handle]
}

/// The lock at the start of a record, and the `N` fields after it.
fn parse_lock<const N: usize>(fields: &[u64]) -> Result<(FileLock, [u64; N]), ImportError> {
    let (&[ino, family, id, kind, first, last, pid, handle], rest) =
        fields.split_first_chunk().ok_or(ImportError::Invalid)?;
    let lock = FileLock {
        file: File { ino: Ino(ino), family: value_of(&FAMILIES, family)? },
        owner: Owner { client: ClientId(0), id },
        kind: value_of(&KINDS, kind)?,
        span: Span { first, last },
        pid: narrow(pid)?,
        handle,
    };
    if first <= last { Ok((lock, known(rest)?)) } else { Err(ImportError::Invalid) }
}

/// A lock and a command as the fields of a record.
#[must_use]
pub fn command_fields(want: LockCommand, lock: &FileLock) -> [u64; 9] {
    joined(&[&lock_fields(lock), &[number_of(&COMMANDS, &want)]])
}

/// The inverse of [`command_fields`].
pub fn parse_command(fields: &[u64]) -> Result<(LockCommand, FileLock), ImportError> {
    let (lock, [want]) = parse_lock(fields)?;
    Ok((value_of(&COMMANDS, want)?, lock))
}

impl FileLockClient<'_> {
    /// Whether the locks are reported to the leader, and no answer waits to be polled.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        matches!(self.leader, Leader::Reported | Leader::Unsupported)
            && !self.requests.has_answers()
    }

    /// The number of calls that wait for an answer.
    #[must_use]
    pub fn calls(&self) -> usize {
        self.requests.calls()
    }

    /// Exports a client that is [at rest](Self::is_at_rest).
    pub fn export(&self, sink: &mut Sink<'_>) {
        let leader = [self.leader == Leader::Unsupported, self.shares == self.limits.large];
        let number = [self.requests.last_number()];
        sink(Tag::FileLocks, &joined::<3>(&[&number, &leader.map(u64::from)]));
        let held = self.held.records().filter(|_| !is_active(Mutant::ReloadForgetsFileLocks));
        for (lock, user, is_unreported) in held {
            let rest = [user.into(), is_unreported.into()];
            sink(Tag::FileLock, &joined::<10>(&[&lock_fields(lock), &rest]));
        }
        for Delegation { file, since, is_returning, .. } in self.delegations.iter() {
            let family = number_of(&FAMILIES, &file.family);
            sink(Tag::Delegation, &[file.ino.0, family, *since, (*is_returning).into()]);
        }
        for it in self.requests.all().filter(|_| !is_active(Mutant::ReloadForgetsWaiters)) {
            let (want, stage) = (number_of(&COMMANDS, &it.want), number_of(&STAGES, &it.stage));
            let flags = [
                it.is_cancelled,
                it.was_refused,
                it.unlocks_first,
                it.is_leader_full,
                it.is_downgraded,
            ];
            let fields = joined::<19>(&[
                &lock_fields(&it.lock),
                &[it.user.into(), it.number, want, stage],
                &it.id.map_or([0, 0], |id| [1, id.0]),
                &flags.map(u64::from),
            ]);
            sink(Tag::FileLockRequest, &fields);
        }
    }

    /// Imports one of the records that [`export`](Self::export) makes.
    pub fn import(&mut self, tag: Tag, fields: &[u64]) -> Result<(), ImportError> {
        match tag {
            Tag::FileLocks => {
                let [number, is_unsupported, is_large] = known(fields)?;
                self.requests.continue_from(number);
                self.leader =
                    if is_unsupported == 0 { Leader::Reported } else { Leader::Unsupported };
                self.shares = if is_large == 0 { self.limits.small } else { self.limits.large };
                Ok(())
            }
            Tag::FileLock => {
                let (lock, [user, is_unreported]) = parse_lock(fields)?;
                let restored = self.held.restore(&lock, narrow(user)?, is_unreported != 0);
                restored.map_err(|_| ImportError::Full)
            }
            Tag::Delegation => {
                let [ino, family, since, is_returning] = known(fields)?;
                let file = File { ino: Ino(ino), family: value_of(&FAMILIES, family)? };
                let is_returning = is_returning != 0;
                let delegation = Delegation { file, since, is_returning, is_reported: true };
                self.delegations.insert(delegation).map(drop).ok_or(ImportError::Full)
            }
            Tag::FileLockRequest => self.import_request(fields),
            _ => Err(ImportError::Unknown),
        }
    }

    fn import_request(&mut self, fields: &[u64]) -> Result<(), ImportError> {
        let (lock, [user, number, want, stage, has_call, id, flags @ ..]) =
            parse_lock::<11>(fields)?;
        let [is_cancelled, was_refused, unlocks_first, is_leader_full, is_downgraded] =
            flags.map(|flag| flag != 0);
        let request = Request {
            id: (has_call != 0).then_some(CallId(id)),
            number,
            user: narrow(user)?,
            want: value_of(&COMMANDS, want)?,
            lock,
            stage: value_of(&STAGES, stage)?,
            is_cancelled,
            was_refused,
            unlocks_first,
            is_leader_full,
            is_downgraded,
        };
        self.requests.restore(request).ok_or(ImportError::Full)
    }
}
