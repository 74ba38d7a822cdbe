//! The [`Kernel`] of a real mount.

use super::{Kernel, Observed};
use crate::fuse::{CachedAttributes, Notified, Notifier, Replies, Values};
use crate::mount::coherence::PagePolicy;
use crate::sync::{locked, unpoisoned};
use crate::sys::blocking_pool::BlockingPool;
use crate::sys::calls::{awaited_call, has_exited, is_in_unrelated_call, sleep_state};
use crate::sys::threads;
use outrider_core::format::Ino;
use outrider_hal::Instant;
use rustix::time::{ClockId, clock_gettime};
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::pin::pin;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Condvar, Mutex};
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
    wakeups: Mutex<u64>,
    woken: Condvar,
}

impl Linux {
    pub(in crate::mount) fn new(replies: Replies, pool: Arc<BlockingPool>) -> Linux {
        Linux {
            notifier: replies.notifier(),
            replies,
            pool,
            probed: Arc::default(),
            wakeups: Mutex::new(0),
            woken: Condvar::new(),
        }
    }

    pub(in crate::mount) fn page_policy(&self) -> PagePolicy {
        PagePolicy {
            most: self.replies.caching(),
            caches_mutable_files: self.replies.caches_mutable_files(),
            caches_resting_files: Replies::may_call_own_files() && threads::are_observable(),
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
        monotonic_now()
    }

    async fn sleep(&self, duration: Duration) {
        std::thread::sleep(duration);
    }

    fn wakeups(&self) -> u64 {
        *locked(&self.wakeups)
    }

    fn wake(&self) {
        *locked(&self.wakeups) += 1;
        self.woken.notify_all();
    }

    async fn await_wakeup(&self, seen: u64, most: Duration) {
        let is_unchanged = |count: &mut u64| *count == seen;
        drop(unpoisoned(self.woken.wait_timeout_while(locked(&self.wakeups), most, is_unchanged)));
    }

    fn can_expire_entries(&self) -> bool {
        self.notifier.can_expire()
    }

    async fn expire_entry(&self, dir: Ino, name: &[u8]) -> io::Result<Notified> {
        self.notifier.expire_entry(dir, name)
    }

    async fn drop_entry(&self, dir: Ino, name: &[u8]) -> io::Result<Notified> {
        self.notifier.drop_entry(dir, name)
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

    fn may_call_own_files(&self) -> bool {
        Replies::may_call_own_files()
    }

    async fn cached_attributes(&self, ino: Ino) -> Option<CachedAttributes> {
        self.replies.cached_attributes(ino)
    }

    async fn refresh_attributes(
        &self,
        ino: Ino,
        unless: Option<Values>,
    ) -> Option<CachedAttributes> {
        self.replies.refresh_attributes(ino, unless)
    }

    async fn seek_end(&self, ino: Ino) {
        self.replies.seek_end(ino);
    }

    async fn await_write_backs(&self, ino: Ino) -> Option<io::Result<()>> {
        self.replies.await_write_backs(ino)
    }

    fn writes_back_copies(&self) -> bool {
        self.replies.writes_back_copies()
    }

    async fn drain_requests(&self) {
        self.replies.drain_requests();
    }

    fn has_exited(&self, thread: u32) -> bool {
        has_exited(thread)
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

    async fn is_in_call_without_path(&self, thread: u32) -> bool {
        let call = self.probe(thread, move || awaited_call(thread, PROBE_TIMEOUT)).flatten();
        call.is_some_and(|call| call.has_no_path())
    }

    async fn runnable_threads(&self) -> Vec<u32> {
        threads::runnable()
    }

    async fn run_time(&self, thread: u32) -> Option<Duration> {
        threads::run_time(thread)
    }

    async fn may_read(&self, thread: u32, ino: Ino, openers: &[u32]) -> bool {
        threads::may_use_file(thread, ino.0, openers)
    }
}

/// The clock by which the kernel's TTLs expire.
pub(in crate::mount) fn monotonic_now() -> Instant {
    let now = clock_gettime(ClockId::Monotonic);
    Instant(now.tv_sec.cast_unsigned() * 1_000_000_000 + now.tv_nsec.cast_unsigned())
}

/// Runs a task on [`Linux`], whose methods block the thread instead of suspending the task.
pub(in crate::mount) fn block_on(task: impl Future<Output = ()>) {
    let poll = pin!(task).poll(&mut Context::from_waker(Waker::noop()));
    assert_eq!(poll, Poll::Ready(()), "no method of `Linux` suspends");
}
