//! Waits for open file description locks, which never fail with EDEADLK.
//!
//! Any thread that shares an open file can release its locks, so a cycle of such owners need not be
//! a deadlock, and Linux lets them wait. FUSE does not say which kind of owner a request has, so
//! the leader refuses every wait that closes a cycle. The mount then reads the kind from the
//! caller's system call, and repeats such a request until it is granted or queued.
//!
//! # Invariants
//!
//! * Between two attempts the request keeps its [`Pending`] record, so a signal ends it.
//! * A caller that cannot be observed gets EDEADLK.

use super::pending::{Pending, Signal};
use super::{ClientHandle, Dispatcher};
use crate::sync::locked;
use crate::sys::calls::awaited_call;
use nix::libc::F_OFD_SETLKW;
use outrider_core::client::op::{OpError, RequestId};
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::LockCommand;
use std::thread::sleep;
use std::time::Duration;

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(100);

impl<H: ClientHandle> Dispatcher<H> {
    /// Takes over a request that the leader has refused as a deadlock. Returns false if the caller
    /// is to get that error now.
    pub(super) fn reconsider_deadlock(&self, id: RequestId) -> bool {
        let take = |pending: &mut Pending| Some((pending.pid, pending.awaited_lock.take()?));
        let taken = locked(&self.pending).get_mut(&id).and_then(take);
        let (Some((thread, lock)), Some(this)) = (taken, self.this.upgrade()) else { return false };
        self.pool.run(move || {
            if !waits_for_open_file_lock(thread) {
                return this.fail(id, OpError::Deadlock, None);
            }
            sleep(PAUSE);
            this.wait_again(id, &lock);
        });
        true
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
