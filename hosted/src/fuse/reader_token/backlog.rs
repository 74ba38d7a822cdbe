//! Detection of a backlog: requests of several threads wait for a reader that is busy replying.
//!
//! # Invariants
//!
//! * One calling thread never causes a backlog, nor do requests that other threads answer.
//! * It is only a hint, so updates may race.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

/// The score at which a second reader is woken. It stays awake down to half of that.
const HIGH: u32 = 16;

/// A score of recent requests: it rises with each that was waiting behind another thread's.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    score: AtomicU32,
    /// Replies since the last that asked for a second reader.
    replies: AtomicU32,
    last_thread: AtomicU32,
    was_empty: AtomicBool,
}

impl Backlog {
    /// Records that the kernel had no request.
    pub(super) fn note_empty_queue(&self) {
        self.was_empty.store(true, Relaxed);
    }

    /// Records a request that its reader did not answer.
    pub(super) fn note_deferred(&self) {
        self.score.store(self.score.load(Relaxed).saturating_sub(1), Relaxed);
    }

    /// Records a request that its reader answers. Returns whether a second reader should be awake,
    /// at most once in [`HIGH`] calls, which bounds the cost of wake-ups.
    pub(super) fn note_reply(&self, thread: u32) -> bool {
        // The kernel's own requests have no thread, and follow those of a single caller too.
        if thread == 0 {
            return false;
        }
        let is_other = self.last_thread.swap(thread, Relaxed) != thread;
        let has_waited = !self.was_empty.swap(false, Relaxed) && is_other;
        let score = self.score.load(Relaxed);
        let score = if has_waited { HIGH.min(score + 1) } else { score.saturating_sub(1) };
        self.score.store(score, Relaxed);
        let replies = HIGH.min(self.replies.load(Relaxed) + 1);
        let needs_reader = score == HIGH && replies == HIGH;
        self.replies.store(if needs_reader { 0 } else { replies }, Relaxed);
        needs_reader
    }

    /// Whether a second reader is still of use.
    pub(super) fn lasts(&self) -> bool {
        self.score.load(Relaxed) >= HIGH / 2
    }
}

#[cfg(test)]
mod tests {
    use super::Backlog;

    /// How often 160 requests of these threads, in turn, ask for a second reader.
    fn count_wakeups(backlog: &Backlog, threads: &[u32], is_idle_between: bool) -> usize {
        let asks = |thread: &&u32| {
            if is_idle_between {
                backlog.note_empty_queue();
            }
            backlog.note_reply(**thread)
        };
        threads.iter().cycle().take(160).filter(asks).count()
    }

    #[test]
    fn only_waiting_requests_of_several_threads_are_a_backlog() {
        let backlog = Backlog::default();
        for (threads, is_idle_between) in [(&[7][..], false), (&[7, 0], false), (&[7, 8], true)] {
            assert_eq!(count_wakeups(&backlog, threads, is_idle_between), 0);
            assert!(!backlog.lasts());
            assert_eq!(count_wakeups(&backlog, &[5, 6], false), 10);
            assert!(backlog.lasts());
            backlog.note_deferred();
            backlog.note_deferred();
        }
    }
}
