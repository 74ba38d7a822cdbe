//! File locks: connects the file lock client to the platform, the lease and the leader.
//!
//! # Invariants
//!
//! * A lock is granted to a program only under the lease. Without it a request waits, or is
//!   cancelled.
//! * A lock request takes no slot, so a blocked one delays no other request.
//! * A close completes when its process's locks are released on all hosts, or earlier if the
//!   connection or the lease ends.
//! * If the client loses its file locks, the mount has ended: all pending and later requests fail.

use crate::client::mount::slots::{Park, PendingAnswer, Stage};
use crate::client::mount::{Lifecycle, Mount};
use crate::client::op::{Handle, OpError, Reply, RequestId};
use crate::file_locks::client::{
    CallId, FileLockClient, LockCommand, Outcome, RequestsFull, Tables, Violation,
};
use crate::file_locks::{FileLock, Message};
use crate::format::wire::Kind;
use crate::format::wire::greeting::{FEATURE_FILE_LOCKS, FEATURE_LARGE_LOCK_TABLES};
use crate::format::wire::message::{ClientRequest, FILE_LOCKS_MAX, FileLockList, FileLockRecord};
use crate::format::{ClientId, Ino};
use heapless::Vec;
use outrider_hal::Instant;

/// Applies the leader's file lock messages.
pub(crate) fn on_messages(
    locks: &mut FileLockClient<'_>,
    list: &FileLockList<'_>,
) -> Result<(), Violation> {
    for record in list.records() {
        locks.handle(&Message::parse(record).map_err(|_| Violation)?)?;
    }
    Ok(())
}

impl Mount<'_> {
    /// Locks, tests or unlocks a file for a program. The answer comes like a request's, with no
    /// time limit; a test gets [`Reply::FileLock`]. It counts against the shares of the user that
    /// opened the file.
    pub fn submit_file_lock(
        &mut self,
        id: RequestId,
        want: LockCommand,
        lock: &FileLock,
    ) -> Result<(), RequestsFull> {
        let user = self.engine.fs.opener(Handle(lock.handle)).unwrap_or(u32::MAX);
        self.engine.file_locks.begin(CallId(id.0), user, want, lock)?;
        match self.lifecycle {
            Lifecycle::Joining | Lifecycle::Mounted | Lifecycle::Leaving => {}
            Lifecycle::Left | Lifecycle::Evicted | Lifecycle::Refused => {
                self.engine.file_locks.handle_eviction();
            }
        }
        Ok(())
    }

    /// Interrupts a waiting lock request. Its answer follows soon.
    pub(crate) fn cancel_file_lock(&mut self, id: RequestId) {
        self.engine.file_locks.cancel(CallId(id.0), self.link.reaches_leader());
    }

    /// Releases a process's fcntl(2) locks on a file, because it has closed a descriptor. The
    /// following [`Flush`](crate::client::op::Op::Flush) waits for the leader's acknowledgement.
    /// Locks owned by an open file end with its [`Release`](crate::client::op::Op::Release).
    pub fn close_file_locks(&mut self, ino: Ino, owner: u64) {
        self.engine.file_locks.close(ino, owner);
    }

    /// The next answer to a lock request.
    pub(crate) fn poll_file_lock(&mut self) -> Option<(RequestId, Result<Reply, OpError>)> {
        let (CallId(id), outcome) = self.engine.file_locks.poll_answer(self.may_submit())?;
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

    /// Whether the last leader supports file locks. Otherwise programs get no new ones.
    #[must_use]
    pub fn has_file_locks(&self) -> bool {
        self.link.has_features(FEATURE_FILE_LOCKS)
    }

    /// Starts file lock recovery with a new leader.
    pub(crate) fn begin_file_locks(&mut self) {
        let tables = match self.has_file_locks() {
            false => Tables::None,
            true if self.link.has_features(FEATURE_LARGE_LOCK_TABLES) => Tables::Large,
            true => Tables::Small,
        };
        self.engine.file_locks.handle_leader(tables);
    }

    /// Makes the decisions that need no leader, and completes closes.
    pub(crate) fn step_file_locks(&mut self, now: Instant) {
        if !self.engine.file_locks.is_idle() {
            self.engine.file_locks.handle_time(now);
            if !self.link.is_up() {
                self.engine.file_locks.disconnected();
            }
            if self.may_submit() {
                self.engine.file_locks.step();
            }
        }
        self.step_closes();
    }

    fn step_closes(&mut self) {
        while let Some(at) = self.engine.slots.oldest_parked(|park| {
            matches!(park, Park::Closing(closing)
                if self.engine.file_locks.has_closed(*closing, self.link.reaches_leader()))
        }) {
            if self.link.lease.is_expired() && !self.has_ended() {
                // Do not wait for the next lease: this reply does not depend on one.
                self.engine.slots.body(at).unleased = true;
                self.engine.slots.set_answer(at, PendingAnswer::Done(Ok(Reply::Empty)));
            } else {
                self.engine.slots.set_stage(at, Stage::Ready);
            }
        }
    }

    /// Sends the next batch of file lock messages, once the previous one is answered.
    pub(crate) fn send_file_locks(&mut self) {
        if self.engine.file_locks.is_idle() || !self.link.can_send(Kind::FileLocks) {
            return;
        }
        let batch = self.engine.file_locks.poll_batch();
        let records: Vec<FileLockRecord, FILE_LOCKS_MAX> =
            batch.iter().map(Message::emit).collect();
        if let Ok(list) = FileLockList::new(&records) {
            let sent = self.link.leader.session.request(&ClientRequest::FileLocks(list));
            assert!(sent.is_ok(), "can_request was checked");
            self.engine.counters.file_lock_messages += 1;
        }
    }
}
