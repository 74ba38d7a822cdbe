//! Work that one thread takes when it is due.

use crate::sync::{locked, unpoisoned};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::Duration;

/// When a queue has work.
pub(super) enum Due<T> {
    Now(T),
    /// After this time, or after a [wake-up](TimedQueue::wake).
    After(Duration),
    /// Only after a wake-up.
    Idle,
}

/// A queue whose items, and their order, are in `S`.
#[derive(Debug, Default)]
pub(super) struct TimedQueue<S> {
    items: Mutex<S>,
    changed: Condvar,
    /// Accessed under the lock.
    is_closed: AtomicBool,
}

impl<S> TimedQueue<S> {
    pub(super) fn lock(&self) -> MutexGuard<'_, S> {
        locked(&self.items)
    }

    /// Has the thread look again, after a change that may have made work due earlier.
    pub(super) fn wake(&self) {
        self.changed.notify_one();
    }

    /// Waits until `take` returns work. `None` once the queue is closed.
    pub(super) fn next<T>(&self, mut take: impl FnMut(&mut S) -> Due<T>) -> Option<T> {
        let mut items = self.lock();
        while !self.is_closed.load(Ordering::Relaxed) {
            items = match take(&mut items) {
                Due::Now(work) => return Some(work),
                Due::After(time) => unpoisoned(self.changed.wait_timeout(items, time)).0,
                Due::Idle => unpoisoned(self.changed.wait(items)),
            };
        }
        None
    }

    /// Makes [`next`](Self::next) return `None`, whatever is queued.
    pub(super) fn close(&self) {
        let _items = self.lock();
        self.is_closed.store(true, Ordering::Relaxed);
        self.changed.notify_all();
    }
}
