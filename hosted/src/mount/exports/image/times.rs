//! The times that an export gives its changes of the image.
//!
//! After a crash or an eviction, a later time than all of those shows another writer. But a guest
//! also sends requests during the outage, possibly after that writer. Their times must not hide it.
//!
//! # Invariants
//!
//! * A time is at most [`LEAD_NS`] after a moment at which the client had its lease, which is less
//!   than an eviction takes. Beyond that, times advance by single nanoseconds.

use super::super::ownership::nanoseconds;
use outrider_core::format::item::Time;

const SECOND_NS: i64 = 1_000_000_000;
/// More than the interval of the measurements, so that normally no time is changed.
const LEAD_NS: i64 = 2 * SECOND_NS;

/// What the requests for the image's attributes have shown of the lease.
#[derive(Debug, Default)]
pub(super) struct Times {
    /// The time of the oldest such request since the last answer.
    asked_ns: Option<i64>,
    /// The client has had its lease at this time or later.
    leased_ns: i64,
}

impl Times {
    pub(super) fn note_request(&mut self, now: Time) {
        self.asked_ns.get_or_insert(nanoseconds(now));
    }

    pub(super) fn note_answer(&mut self) {
        self.leased_ns = self.asked_ns.take().unwrap_or(self.leased_ns);
    }

    /// The time for a change, after all up to `latest_ns`.
    pub(super) fn for_change(&self, now: Time, latest_ns: i64) -> Time {
        let limit = self.leased_ns.saturating_add(LEAD_NS).max(latest_ns.saturating_add(1));
        let ns = nanoseconds(now).min(limit);
        Time { sec: ns.div_euclid(SECOND_NS), nsec: ns.rem_euclid(SECOND_NS) as u32 }
    }
}

#[cfg(test)]
mod tests {
    use super::{SECOND_NS, Time, Times};

    #[test]
    fn times_stand_still_during_an_outage() {
        let (mut times, at) = (Times::default(), |sec| Time { sec, nsec: 0 });
        times.note_request(at(100));
        times.note_answer();
        assert_eq!(times.for_change(at(101), 0), at(101));
        times.note_request(at(101));
        assert_eq!(times.for_change(at(150), 101 * SECOND_NS), at(102));
        assert_eq!(times.for_change(at(151), 102 * SECOND_NS), Time { sec: 102, nsec: 1 });
        // The thread may have been stopped before it has read this answer.
        times.note_answer();
        assert_eq!(times.for_change(at(152), 102 * SECOND_NS), at(103));
    }
}
