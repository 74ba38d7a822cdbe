//! When the sizes of open files are looked at although nobody asks: some calls end at the size that
//! the kernel knows without a word to the mount.
//!
//! # Invariants
//!
//! * A lock under which a file is open is due, or was looked under and hasn't gone since.
//! * A look takes the lock from who writes under it. So each pause is twice the last one, until the
//!   lock has stayed for a while.
//! * Between any two locks there is a pause, too: where files are open under more locks than a
//!   mount keeps, each look drives out another.
//!
//! What this module deliberately doesn't know: which files are open, and how they are looked at.

use outrider_core::lock::LockName;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The first pause. Most files are closed by its end.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// The longest if the last look has found another size; and if not.
const PAUSE_RESIZED: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
struct Watched {
    /// When it was looked under last; none while that is due.
    looked: Option<Instant>,
    pause: Duration,
    /// How many files were looked at. If it goes before all were, the others come first next time.
    looks: usize,
}

#[derive(Debug, Default)]
struct Locks {
    watched: BTreeMap<LockName, Watched>,
    due: BTreeSet<(Instant, LockName)>,
    /// When the last look under any began.
    looked: Option<Instant>,
    is_closed: bool,
}

/// The locks, for the thread that looks.
#[derive(Debug, Default)]
pub(super) struct Watch {
    locks: Mutex<Locks>,
    news: Condvar,
}

impl Watch {
    fn locks(&self) -> MutexGuard<'_, Locks> {
        // A thread that panicked here has left a look undone at worst.
        self.locks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A file was opened under this lock.
    pub(super) fn add(&self, name: LockName) {
        let mut locks = self.locks();
        if !locks.watched.contains_key(&name) {
            self.plan(&mut locks, name, PAUSE_MIN);
        }
    }

    /// The lock goes, or couldn't be had.
    pub(super) fn lose(&self, name: LockName) {
        let mut locks = self.locks();
        if let Some(&Watched { looked: Some(looked), pause, .. }) = locks.watched.get(&name) {
            self.plan(&mut locks, name, next_pause(pause, looked.elapsed()));
        }
    }

    /// A look under it has ended, however long it has waited.
    pub(super) fn note_look(&self, name: LockName, has_seen: bool) {
        if let Some(watched) = self.locks().watched.get_mut(&name) {
            watched.looked = watched.looked.map(|_| Instant::now());
            watched.looks += 1;
        }
        if !has_seen {
            self.lose(name);
        }
    }

    /// Whether more may be looked at under it without a pause.
    pub(super) fn is_kept(&self, name: LockName) -> bool {
        let locks = self.locks();
        !locks.is_closed && locks.watched.get(&name).is_some_and(|at| at.looked.is_some())
    }

    /// A file under it has another size.
    pub(super) fn note_resized(&self, name: LockName) {
        if let Some(watched) = self.locks().watched.get_mut(&name) {
            watched.pause = watched.pause.min(PAUSE_RESIZED / 2);
        }
    }

    /// Waits until a lock is due, and gives what is `open` under it. None when it is closed.
    pub(super) fn next<T>(&self, open: impl Fn(&LockName) -> Vec<T>) -> Option<Vec<T>> {
        let mut locks = self.locks();
        while !locks.is_closed {
            let now = Instant::now();
            let rested = locks.looked.map_or(now, |looked| looked + PAUSE_MIN);
            let left = locks.due.first().map_or(Duration::MAX, |(at, _)| rested.max(*at) - now);
            if !left.is_zero() {
                locks =
                    self.news.wait_timeout(locks, left).unwrap_or_else(PoisonError::into_inner).0;
            } else if let Some((_, name)) = locks.due.pop_first()
                && let Some(watched) = locks.watched.remove(&name)
                && let mut files = open(&name)
                && let Some(first) = watched.looks.checked_rem(files.len())
            {
                files.rotate_left(first);
                locks.watched.insert(name, Watched { looked: Some(now), ..watched });
                locks.looked = Some(now);
                return Some(files);
            }
        }
        None
    }

    /// Ends the wait for good.
    pub(super) fn close(&self) {
        self.locks().is_closed = true;
        self.news.notify_all();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.locks().is_closed
    }

    fn plan(&self, locks: &mut Locks, name: LockName, pause: Duration) {
        let due = (Instant::now() + pause, name);
        let watched = locks.watched.entry(name).or_default();
        (watched.looked, watched.pause) = (None, pause);
        locks.due.insert(due);
        if locks.due.first() == Some(&due) {
            self.news.notify_one();
        }
    }
}

/// The pause when a lock goes that was held for so long.
fn next_pause(last: Duration, held: Duration) -> Duration {
    if held > PAUSE_RESIZED { PAUSE_MIN } else { (2 * last).min(PAUSE_MAX) }
}

#[cfg(test)]
mod tests {
    use super::{Duration, LockName, PAUSE_MAX, PAUSE_MIN, Watch, next_pause};
    use outrider_core::format::Ino;

    #[test]
    fn a_lock_is_looked_under_once_until_it_goes_and_only_with_open_files() {
        let (watch, [closed, open]) = (Watch::default(), [Ino(1), Ino(2000)].map(LockName::inode));
        let files = |name: &LockName| if *name == open { vec![1, 2] } else { Vec::new() };
        watch.add(closed);
        for order in [[1, 2], [2, 1]] {
            watch.add(open);
            assert_eq!(watch.next(files), Some(order.to_vec()));
            watch.add(open);
            watch.lose(closed);
            assert!(watch.locks().due.is_empty() && watch.is_kept(open));
            watch.note_look(open, false);
            assert!(!watch.is_kept(open));
        }
        watch.close();
        assert_eq!(watch.next(files), None);
    }

    #[test]
    fn a_busy_writer_is_disturbed_ever_less() {
        let last = (0..10).fold(PAUSE_MIN, |pause, _| next_pause(pause, Duration::ZERO));
        assert_eq!((last, next_pause(last, PAUSE_MAX)), (PAUSE_MAX, PAUSE_MIN));
    }
}
