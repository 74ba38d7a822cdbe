//! The schedule of the requests that wait for offline data.
//!
//! # Invariants
//!
//! * Each is tried again after at most an eighth of the time that it has waited, within
//!   [`PAUSE_MIN`] and [`PAUSE_MAX`]. It needs no wake-up, so none can be lost.
//! * Attempts fall on multiples of their pause, which is a power of two. Any number of old waiters
//!   therefore take a cluster lock from another host once a second, together.

use super::timed_queue::{Due, TimedQueue};
use outrider_core::client::op::RequestId;
use outrider_core::format::Ino;
use outrider_core::format::key::FileBlock;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Bounds of the pause between two attempts, in milliseconds.
const PAUSE_MIN: u64 = 8;
const PAUSE_MAX: u64 = 1024;

/// The time for which the refusal of a page also applies to new reads of it. After readahead has
/// failed, the kernel at once asks for the page again.
const PAGE_REFUSAL: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
struct Parked {
    /// The file of each request, and the time of its next attempt.
    requests: BTreeMap<RequestId, (Ino, u64)>,
    by_time: BTreeSet<(u64, RequestId)>,
    /// The pages that were refused, each with its error and the time of that.
    refused: BTreeMap<(Ino, FileBlock), (u16, Instant)>,
}

impl Parked {
    fn schedule(&mut self, id: RequestId, ino: Ino, due: u64) {
        if let Some((_, earlier)) = self.requests.insert(id, (ino, due)) {
            self.by_time.remove(&(earlier, id));
        }
        self.by_time.insert((due, id));
    }
}

/// The requests that are between two attempts.
#[derive(Debug)]
pub(super) struct Waiters {
    parked: TimedQueue<Parked>,
    len: AtomicUsize,
    /// Times are milliseconds since then.
    epoch: Instant,
}

/// The time of the next attempt.
fn next_attempt(now: u64, waited: Duration) -> u64 {
    let eighth = u64::try_from(waited.as_millis() / 8).unwrap_or(PAUSE_MAX);
    let pause = 1 << eighth.clamp(PAUSE_MIN, PAUSE_MAX).ilog2();
    (now + 1).next_multiple_of(pause)
}

impl Waiters {
    pub(super) fn new() -> Waiters {
        let (parked, len) = Default::default();
        Waiters { parked, len, epoch: Instant::now() }
    }

    fn now(&self) -> u64 {
        self.epoch.elapsed().as_millis() as u64
    }

    /// The number of requests.
    pub(super) fn count(&self) -> usize {
        self.len.load(Ordering::Relaxed)
    }

    /// Schedules the next attempt of a request that has waited this long for a file.
    pub(super) fn park(&self, id: RequestId, ino: Ino, waited: Duration) {
        let (mut parked, due) = (self.parked.lock(), next_attempt(self.now(), waited));
        if parked.by_time.first().is_none_or(|(first, _)| due < *first) {
            self.parked.wake();
        }
        parked.schedule(id, ino, due);
        self.len.store(parked.requests.len(), Ordering::Relaxed);
    }

    /// Makes a request due, if it is here.
    pub(super) fn wake(&self, id: RequestId) {
        let mut parked = self.parked.lock();
        if let Some(&(ino, _)) = parked.requests.get(&id) {
            parked.schedule(id, ino, 0);
            self.parked.wake();
        }
    }

    /// Makes the requests for a file due.
    pub(super) fn wake_file(&self, ino: Ino) {
        let parked = self.parked.lock();
        let of_file = parked.requests.iter().filter(|(_, (file, _))| *file == ino);
        let ids: Vec<RequestId> = of_file.map(|(id, _)| *id).collect();
        drop(parked);
        ids.into_iter().for_each(|id| self.wake(id));
    }

    /// Waits until a request is due, and removes it. `None` once closed.
    pub(super) fn next(&self) -> Option<RequestId> {
        self.parked.next(|parked| {
            let Some((due, id)) = parked.by_time.first().copied() else { return Due::Idle };
            if let left @ 1.. = due.saturating_sub(self.now()) {
                return Due::After(Duration::from_millis(left));
            }
            parked.by_time.remove(&(due, id));
            parked.requests.remove(&id);
            self.len.store(parked.requests.len(), Ordering::Relaxed);
            Due::Now(id)
        })
    }

    /// Calls `then` with the requests, none of which is tried meanwhile.
    pub(super) fn hold<R>(&self, then: impl FnOnce(&[RequestId]) -> R) -> R {
        let parked = self.parked.lock();
        then(&parked.requests.keys().copied().collect::<Vec<_>>())
    }

    /// The error for a read of a page: its own refusal, which is recorded, or a recent one.
    pub(super) fn page_refusal(&self, page: (Ino, FileBlock), own: Option<u16>) -> Option<u16> {
        let refused = &mut self.parked.lock().refused;
        refused.retain(|_, (_, at)| at.elapsed() < PAGE_REFUSAL);
        refused.extend(own.map(|errno| (page, (errno, Instant::now()))));
        refused.get(&page).map(|(errno, _)| *errno)
    }

    /// Makes [`next`](Self::next) return `None`.
    pub(super) fn close(&self) {
        self.parked.close();
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, next_attempt};

    #[test]
    fn pause_grows_with_the_wait_and_attempts_coincide() {
        let after = |now, ms| next_attempt(now, Duration::from_millis(ms));
        assert_eq!([0, 200, 1000, 8192, u64::MAX].map(|ms| after(0, ms)), [8, 16, 64, 1024, 1024]);
        assert_eq!([1024, 1500, 2047].map(|now| after(now, 60_000)), [2048; 3]);
    }
}
