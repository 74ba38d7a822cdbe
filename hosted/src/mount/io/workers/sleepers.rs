//! The idle I/O workers, as a condition variable that wakes the last to fall asleep.
//!
//! A light load then keeps using the same few threads, whose memory is in the CPU's caches.

use crate::sync::locked;
use std::sync::{Mutex, MutexGuard};
use std::thread::{self, Thread};
use std::time::Duration;

/// A stack of sleeping threads. Its lock is taken last.
#[derive(Debug, Default)]
pub(super) struct Sleepers(Mutex<Vec<Thread>>);

impl Sleepers {
    /// Releases `guard`, and sleeps until the thread is woken or the timeout ends. May return
    /// early. A thread that takes the mutex after this has released it can wake the caller.
    pub(super) fn sleep<T>(&self, guard: MutexGuard<'_, T>, timeout: Option<Duration>) {
        let this = thread::current();
        locked(&self.0).push(this.clone());
        drop(guard);
        timeout.map_or_else(thread::park, thread::park_timeout);
        locked(&self.0).retain(|other| other.id() != this.id());
    }

    /// Wakes the thread that fell asleep last, if there is one.
    pub(super) fn wake_one(&self) {
        let last = locked(&self.0).pop();
        last.iter().for_each(Thread::unpark);
    }

    /// Wakes all threads.
    pub(super) fn wake_all(&self) {
        let all = std::mem::take(&mut *locked(&self.0));
        all.iter().for_each(Thread::unpark);
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Mutex, Sleepers, locked, thread};
    use std::sync::mpsc::channel;

    #[test]
    fn last_sleeper_is_woken_first_and_one_that_timed_out_is_skipped() {
        let (sleepers, mutex, (sender, woken)) = (Sleepers::default(), Mutex::new(()), channel());
        thread::scope(|scope| {
            for number in 0..3 {
                let (sleepers, mutex, sender) = (&sleepers, &mutex, sender.clone());
                scope.spawn(move || {
                    sleepers.sleep(locked(mutex), None);
                    sender.send(number).unwrap();
                });
                while locked(&sleepers.0).len() <= number {
                    thread::yield_now();
                }
            }
            sleepers.sleep(locked(&mutex), Some(Duration::from_millis(1)));
            sleepers.wake_one();
            let first = woken.recv().unwrap();
            sleepers.wake_all();
            assert_eq!(first, 2);
        });
        assert_eq!(woken.try_iter().count(), 2);
    }
}
