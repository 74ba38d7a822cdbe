//! How long requests take, counted in a few ranges.
//!
//! # Invariants
//!
//! * Each request that was answered is in exactly one range.
//!
//! What this module deliberately doesn't know: what is asked.

use std::array;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Ranges, the last of which has no end.
pub const RANGES: usize = 12;

/// Where a range ends; the last has no end.
#[must_use]
pub fn range_end(range: usize) -> Option<Duration> {
    // From 16 microseconds to 17 seconds, each four times as long as the one before.
    (range < RANGES - 1).then(|| Duration::from_micros(16 << (2 * range)))
}

/// Times that something took.
#[derive(Debug, Default)]
pub(in crate::mount) struct Latency {
    counts: [AtomicU64; RANGES],
    sum_ns: AtomicU64,
}

impl Latency {
    pub(in crate::mount) fn note(&self, took: Duration) {
        let is_in = |range: &usize| range_end(*range).is_none_or(|end| took <= end);
        let range = (0..RANGES).find(is_in).unwrap_or(RANGES - 1);
        self.counts[range].fetch_add(1, Ordering::Relaxed);
        let took = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.sum_ns.fetch_add(took, Ordering::Relaxed);
    }

    /// Their sum in nanoseconds, and how many were in each range.
    pub(in crate::mount) fn read(&self) -> (u64, [u64; RANGES]) {
        let counts = array::from_fn(|range| self.counts[range].load(Ordering::Relaxed));
        (self.sum_ns.load(Ordering::Relaxed), counts)
    }
}

#[cfg(test)]
mod tests {
    use super::{Latency, RANGES};
    use std::time::Duration;

    #[test]
    fn each_time_is_in_one_range() {
        let latency = Latency::default();
        for took in [0, 16, 17, 64, 65, 16_777_216, 16_777_217, 1 << 40] {
            latency.note(Duration::from_micros(took));
        }
        let (sum_ns, counts) = latency.read();
        let mut expected = [0; RANGES];
        (expected[0], expected[1], expected[2], expected[10], expected[11]) = (2, 2, 1, 1, 2);
        assert_eq!(counts, expected);
        assert_eq!(sum_ns, (16 + 17 + 64 + 65 + 2 * 16_777_216 + 1 + (1 << 40)) * 1000);
    }
}
