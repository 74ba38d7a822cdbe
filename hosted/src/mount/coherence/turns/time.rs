//! The order of events, and the time after which a thread is taken to have run.

use outrider_core::lock::client::kernel_cache::REPLY_DELAY_MAX;
use outrider_hal::Instant;

/// The place of an event in the order in which the mount has seen them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(in crate::mount::coherence) struct Tick(pub(super) u64);

/// The time and the place of an event.
#[derive(Debug, Clone, Copy)]
pub(super) struct Moment {
    pub(super) now: Instant,
    pub(super) tick: Tick,
}

/// The time by which a thread that gives no evidence has left its call.
///
/// It is [`REPLY_DELAY_MAX`] away. But the thread may be waiting for a page that any other thread
/// has requested, so the duration of the page reads that begin in that time does not count.
#[derive(Debug, Clone, Copy)]
pub(super) struct Deadline {
    at: Instant,
    extended: Instant,
}

impl Deadline {
    pub(super) fn new(now: Instant) -> Deadline {
        let at = now.plus(REPLY_DELAY_MAX);
        Deadline { at, extended: at }
    }

    /// A page read of the file has ended.
    pub(super) fn extend(&mut self, now: Instant, began: Instant) {
        if began < self.at {
            let later = self.extended.plus(now.since(began)).min(now.plus(REPLY_DELAY_MAX));
            self.extended = self.extended.max(later);
        }
    }

    /// Whether it has passed, given when the oldest page read in progress began.
    pub(super) fn has_passed(self, now: Instant, oldest_page_read: Option<Instant>) -> bool {
        self.extended <= now && oldest_page_read.is_none_or(|began| self.at <= began)
    }
}

#[cfg(test)]
mod tests {
    use super::{Deadline, Instant};

    const fn ms(count: u64) -> Instant {
        Instant(count * 1_000_000)
    }

    #[test]
    fn only_page_reads_that_begin_in_time_extend_a_deadline() {
        let mut deadline = Deadline::new(ms(0));
        assert!(!deadline.has_passed(ms(499), None) && deadline.has_passed(ms(500), Some(ms(500))));
        assert!(!deadline.has_passed(ms(2000), Some(ms(100))));

        deadline.extend(ms(2000), ms(100));
        deadline.extend(ms(2300), ms(600));
        assert!(!deadline.has_passed(ms(2399), None) && deadline.has_passed(ms(2400), None));
    }
}
