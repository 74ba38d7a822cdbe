//! The [`Kernel`] of a real mount.

use super::{Kernel, Observed, PagePolicy};
use crate::fuse::{Notified, Notifier, Replies};
use crate::mount::blocking_pool::BlockingPool;
use crate::sync::locked;
use crate::sys::calls::{completed_reads, has_exited, is_in_unrelated_call, sleep_state};
use outrider_core::format::Ino;
use outrider_hal::Instant;
use rustix::time::{ClockId, clock_gettime};
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::pin::pin;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// How long one poll of the barrier waits for `/proc`.
const PROBE_TIMEOUT: Duration = Duration::from_millis(20);

/// A FUSE connection, and the threads that use it.
pub(in crate::mount) struct Linux {
    replies: Replies,
    notifier: Notifier,
    pool: Arc<BlockingPool>,
    /// Threads whose files in `/proc` are being read.
    probed: Arc<Mutex<BTreeSet<u32>>>,
}

impl Linux {
    pub(in crate::mount) fn new(replies: Replies, pool: Arc<BlockingPool>) -> Linux {
        Linux { notifier: replies.notifier(), replies, pool, probed: Arc::default() }
    }

    pub(in crate::mount) fn page_policy(&self) -> PagePolicy {
        PagePolicy {
            most: self.replies.caching(),
            caches_mutable_files: self.replies.caches_mutable_files(),
            caches_resting_files: Replies::may_stat_own_files(),
        }
    }

    /// Reads a thread's files in `/proc`. That waits while the process is in execve(2), which can
    /// wait for this mount. So another thread reads them, and at most one for each calling thread.
    fn probe<T: Send + 'static>(
        &self,
        thread: u32,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        if !locked(&self.probed).insert(thread) {
            return None;
        }

        let probed = Arc::clone(&self.probed);
        let (sender, receiver) = sync_channel(1);
        self.pool.run(move || {
            let seen = read();
            locked(&probed).remove(&thread);
            // After a timeout the receiver is gone, and its caller polls again.
            let _ = sender.send(seen);
        });
        receiver.recv_timeout(PROBE_TIMEOUT).ok()
    }
}

impl Kernel for Linux {
    fn now(&self) -> Instant {
        let now = clock_gettime(ClockId::Monotonic);
        Instant(now.tv_sec.cast_unsigned() * 1_000_000_000 + now.tv_nsec.cast_unsigned())
    }

    async fn sleep(&self, duration: Duration) {
        std::thread::sleep(duration);
    }

    fn can_expire_entries(&self) -> bool {
        self.notifier.can_expire()
    }

    async fn expire_entry(&self, dir: Ino, name: &[u8]) -> io::Result<Notified> {
        self.notifier.expire_entry(dir, name)
    }

    fn invalidate_attributes(&self, ino: Ino) -> io::Result<Notified> {
        self.notifier.invalidate_attributes(ino)
    }

    async fn invalidate_pages(&self, ino: Ino, bytes: Range<u64>) -> io::Result<Notified> {
        self.notifier.invalidate_pages(ino, bytes)
    }

    async fn write_back(&self, ino: Ino) {
        self.replies.write_back(ino);
    }

    fn may_stat_own_files(&self) -> bool {
        Replies::may_stat_own_files()
    }

    async fn cached_size(&self, ino: Ino) -> Option<u64> {
        self.replies.cached_size(ino)
    }

    fn ask_for_attributes(&self, ino: Ino) {
        self.replies.ask_for_attributes(ino);
    }

    fn writes_back_copies(&self) -> bool {
        self.replies.writes_back_copies()
    }

    async fn drain_requests(&self) {
        self.replies.drain_requests();
    }

    async fn observe(&self, thread: u32) -> Observed {
        if has_exited(thread) {
            return Observed::LeftCall;
        }

        let observe = move || {
            if is_in_unrelated_call(thread) {
                return Observed::LeftCall;
            }
            match sleep_state(thread) {
                Some('S') => Observed::Asleep,
                Some('D') => Observed::Blocked,
                Some(_) | None => Observed::Unknown,
            }
        };
        self.probe(thread, observe).unwrap_or(Observed::Unknown)
    }

    async fn completed_reads(&self, thread: u32) -> Option<u64> {
        self.probe(thread, move || completed_reads(thread)).flatten()
    }
}

/// Runs a task on [`Linux`], whose methods block the thread instead of suspending the task.
pub(in crate::mount) fn block_on(task: impl Future<Output = ()>) {
    let poll = pin!(task).poll(&mut Context::from_waker(Waker::noop()));
    assert_eq!(poll, Poll::Ready(()), "no method of `Linux` suspends");
}
