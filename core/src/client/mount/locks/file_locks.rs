//! File locks of the mount's programs: between the platform, the lease and the leader.
//!
//! # Invariants
//!
//! * A lock is given to a program under the lease only. Past it a request waits, or is given up.
//! * A request takes no slot: who waits for a lock is in nobody's way.
//! * A close ends when its process's locks are free on all hosts; or with the connection or the
//!   lease, if one of these ends before.
//! * When the mount has lost what its programs had locked, it has ended: every request of theirs
//!   fails, and so does each later one.

use crate::client::mount::ops::slots::{Park, Say, Stage};
use crate::client::mount::{Life, Mount};
use crate::client::op::{Handle, OpError, Reply, RequestId};
use crate::file_locks::client::{AskId, FileLockClient, NoPlace, Outcome, Tables, Violation, Want};
use crate::file_locks::{FileLock, Message};
use crate::format::wire::Kind;
use crate::format::wire::greeting::{FEATURE_FILE_LOCKS, FEATURE_LARGE_LOCK_TABLES};
use crate::format::wire::message::{ClientRequest, FILE_LOCKS_MAX, FileLockList, FileLockRecord};
use crate::format::{ClientId, Ino};
use heapless::Vec;
use outrider_hal::Instant;

impl Mount<'_> {
    /// A program asks for a lock of a file, or for what is in its way, or gives one up. Answered
    /// as a request is, with [`Reply::FileLock`] for a test, after as long as it takes. It counts
    /// against the quotas of the user who opened the file.
    pub fn ask_file_lock(
        &mut self,
        id: RequestId,
        want: Want,
        lock: &FileLock,
    ) -> Result<(), NoPlace> {
        let user = self.fs.opener(Handle(lock.handle)).unwrap_or(u32::MAX);
        self.file_locks.begin(AskId(id.0), user, want, lock)?;
        match self.life {
            Life::Joining | Life::Mounted | Life::Leaving => {}
            Life::Left | Life::Evicted | Life::Refused => self.file_locks.lose(),
        }
        Ok(())
    }

    /// A signal has come for who waits for a lock: the answer comes soon.
    pub(in crate::client::mount) fn cancel_file_lock(&mut self, id: RequestId) {
        self.file_locks.cancel(AskId(id.0), self.reaches_leader());
    }

    fn reaches_leader(&self) -> bool {
        self.way.session.is_up() && !self.suspended
    }

    /// A process has closed a descriptor of a file: what it had locked of it by fcntl(2) is free.
    /// The [`Flush`](crate::client::op::Op::Flush) that follows waits until the leader has heard.
    /// What was locked through an open file goes with that, by its
    /// [`Release`](crate::client::op::Op::Release).
    pub fn close_file_locks(&mut self, ino: Ino, owner: u64) {
        self.file_locks.close(ino, owner);
    }

    /// The next answer to a program that has asked for a lock.
    pub(in crate::client::mount) fn poll_file_lock(
        &mut self,
    ) -> Option<(RequestId, Result<Reply, OpError>)> {
        let (AskId(id), outcome) = self.file_locks.poll_answer(self.may_submit())?;
        let result = match outcome {
            Outcome::Done => Ok(Reply::Empty),
            Outcome::Free => Ok(Reply::FileLock(None)),
            Outcome::Held(held) => {
                let client = held.owner.client;
                let is_here = client == ClientId(0) || Some(client) == self.client();
                let pid = if is_here { held.pid } else { 0 };
                Ok(Reply::FileLock(Some(FileLock { pid, ..held })))
            }
            Outcome::Refused => Err(OpError::Again),
            Outcome::NoLocks => Err(OpError::NoLocks),
            Outcome::Deadlock => Err(OpError::Deadlock),
            Outcome::Interrupted => Err(OpError::Interrupted),
            Outcome::Lost => Err(OpError::Io),
        };
        Some((RequestId(id), result))
    }

    /// Whether the last leader that has welcomed the mount knows file locks. Without that, programs
    /// get no new ones.
    #[must_use]
    pub fn has_file_locks(&self) -> bool {
        self.way.session.has(FEATURE_FILE_LOCKS)
    }

    /// Another leader has welcomed the mount.
    pub(in crate::client::mount) fn begin_file_locks(&mut self) {
        let tables = match self.has_file_locks() {
            false => Tables::None,
            true if self.way.session.has(FEATURE_LARGE_LOCK_TABLES) => Tables::Large,
            true => Tables::Small,
        };
        self.file_locks.handle_leader(tables);
    }

    /// Decides what the mount can decide alone, and lets closes end.
    pub(in crate::client::mount) fn step_file_locks(&mut self, now: Instant) {
        if !self.file_locks.is_idle() {
            self.file_locks.handle_time(now);
            if !self.way.session.is_up() {
                self.file_locks.disconnected();
            }
            if self.may_submit() {
                self.file_locks.step();
            }
        }
        self.step_closes();
    }

    fn step_closes(&mut self) {
        while let Some(at) = self.slots.oldest_parked(|park| {
            matches!(park, Park::Closing(closing)
                if self.file_locks.has_closed(*closing, self.reaches_leader()))
        }) {
            if self.suspended && !self.has_ended() {
                // It would wait for the next lease, and has nothing to tell that rests on one.
                self.slots.body(at).unleased = true;
                self.say(at, Say::Done(Ok(Reply::Empty)));
            } else {
                self.slots.stand(at, Stage::Ready);
            }
        }
    }

    /// Says what is to be said of file locks, all that was said before being answered.
    pub(in crate::client::mount) fn send_file_locks(&mut self) {
        if self.file_locks.is_idle() || self.way.session.can_request(Kind::FileLocks).is_err() {
            return;
        }
        let batch = self.file_locks.poll_batch();
        let records: Vec<FileLockRecord, FILE_LOCKS_MAX> =
            batch.iter().map(Message::emit).collect();
        if let Ok(list) = FileLockList::new(&records) {
            let sent = self.way.session.request(&ClientRequest::FileLocks(list));
            assert!(sent.is_ok(), "room was looked for");
            self.counters.file_lock_messages += 1;
        }
    }
}

/// Takes what the leader says.
pub(in crate::client::mount) fn hear(
    locks: &mut FileLockClient<'_>,
    told: &FileLockList<'_>,
) -> Result<(), Violation> {
    for record in told.records() {
        locks.handle(&Message::parse(record).map_err(|_| Violation)?)?;
    }
    Ok(())
}
