//! Waits for open file description locks, which never fail with EDEADLK.
//!
//! Any thread that shares an open file can release its locks, so a cycle of such owners need not be
//! a deadlock, and Linux lets them wait. FUSE does not say which kind of owner a request has, so
//! the leader refuses every wait that closes a cycle. The mount then reads the kind from the
//! caller's system call, and repeats such a request until it is granted or queued.
//!
//! # Invariants
//!
//! * Between two attempts the request keeps its [`Pending`] record, so a signal ends it. It
//!   has no thread meanwhile, and a reload passes it on.
//! * A caller that cannot be observed gets EDEADLK.

use super::pending::{Pending, Signal};
use super::{ClientHandle, Dispatcher};
use crate::mount::timed_queue::{Due, TimedQueue};
use crate::sync::locked;
use crate::sys::calls::awaited_call;
use nix::libc::F_OFD_SETLKW;
use outrider_core::client::op::{OpError, RequestId};
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::LockCommand;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(100);

/// The waits between two attempts, each with the time of its next, in that order.
pub(super) type ParkedLocks = TimedQueue<VecDeque<(Instant, RequestId, FileLock)>>;

impl<H: ClientHandle> Dispatcher<H> {
    /// Takes over a request that the leader has refused as a deadlock. Returns false if the caller
    /// is to get that error now.
    pub(super) fn reconsider_deadlock(&self, id: RequestId) -> bool {
        let take = |pending: &mut Pending| Some((pending.pid, pending.awaited_lock.take()?));
        let taken = locked(&self.pending).get_mut(&id).and_then(take);
        let (Some((thread, lock)), Some(this)) = (taken, self.this.upgrade()) else { return false };
        self.pool.run(move || {
            if waits_for_open_file_lock(thread) {
                this.park_lock(id, &lock);
            } else {
                this.fail(id, OpError::Deadlock, None);
            }
        });
        true
    }

    pub(super) fn park_lock(&self, id: RequestId, lock: &FileLock) {
        self.parked_locks.lock().push_back((Instant::now() + PAUSE, id, *lock));
        self.parked_locks.wake();
    }

    /// Makes each next attempt when it is due, until the dispatcher is closed.
    pub(super) fn repeat_parked_locks(&self) {
        let next = |parked: &mut VecDeque<(Instant, RequestId, FileLock)>| match parked.front() {
            None => Due::Idle,
            Some(&(due, ..)) if Instant::now() < due => {
                Due::After(due.saturating_duration_since(Instant::now()))
            }
            Some(&(_, id, lock)) => {
                parked.pop_front();
                Due::Now((id, lock))
            }
        };
        while let Some((id, lock)) = self.parked_locks.next(next) {
            self.wait_again(id, &lock);
        }
    }

    fn wait_again(&self, id: RequestId, lock: &FileLock) {
        let mut all = locked(&self.pending);
        if all.get(&id).is_some_and(|pending| pending.signal != Signal::None) {
            drop(all);
            return self.fail(id, OpError::Interrupted, None);
        }
        let Some(pending) = all.remove(&id) else { return };
        drop(all);
        self.submit_lock(id, pending, LockCommand::Wait, lock);
    }
}

/// Whether a thread that waits in fcntl(2) has given the command `F_OFD_SETLKW`.
fn waits_for_open_file_lock(thread: u32) -> bool {
    // The descriptor comes before the command.
    let command = awaited_call(thread, Duration::MAX).map(|call| call.arguments[1]);
    command == u64::try_from(F_OFD_SETLKW).ok()
}
