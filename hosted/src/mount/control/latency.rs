//! Histograms of request latency.
//!
//! # Invariants
//!
//! * Each completed request is counted in exactly one bucket.

use outrider_core::format::wire::message::TrafficRecord;
use std::array;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Number of buckets.
pub const LATENCY_BUCKETS: usize = 12;

/// The inclusive upper bound of a bucket. `None` for the last, which is unbounded.
#[must_use]
pub fn bucket_bound(bucket: usize) -> Option<Duration> {
    // From 16 microseconds to 17 seconds, in factors of four.
    (bucket < LATENCY_BUCKETS - 1).then(|| Duration::from_micros(16 << (2 * bucket)))
}

/// A latency histogram.
#[derive(Debug, Default)]
pub(in crate::mount) struct Latency {
    counts: [AtomicU64; LATENCY_BUCKETS],
    sum_ns: AtomicU64,
}

impl Latency {
    pub(in crate::mount) fn record(&self, elapsed: Duration) {
        let is_in = |bucket: &usize| bucket_bound(*bucket).is_none_or(|end| elapsed <= end);
        let bucket = (0..LATENCY_BUCKETS).find(is_in).unwrap_or(LATENCY_BUCKETS - 1);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        let elapsed = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        self.sum_ns.fetch_add(elapsed, Ordering::Relaxed);
    }

    /// Adds the requests and their latencies to a record.
    pub(in crate::mount) fn add_to(&self, traffic: &mut TrafficRecord) {
        let (sum_ns, counts) = self.read();
        traffic.operations += counts.iter().sum::<u64>();
        traffic.latency_ns = traffic.latency_ns.get().wrapping_add(sum_ns).into();
    }

    /// The sum in nanoseconds, and the count of each bucket.
    pub(in crate::mount) fn read(&self) -> (u64, [u64; LATENCY_BUCKETS]) {
        let counts = array::from_fn(|bucket| self.counts[bucket].load(Ordering::Relaxed));
        (self.sum_ns.load(Ordering::Relaxed), counts)
    }
}

#[cfg(test)]
mod tests {
    use super::{LATENCY_BUCKETS, Latency};
    use std::time::Duration;

    #[test]
    fn each_sample_falls_in_one_bucket() {
        let latency = Latency::default();
        for elapsed in [0, 16, 17, 64, 65, 16_777_216, 16_777_217, 1 << 40] {
            latency.record(Duration::from_micros(elapsed));
        }
        let (sum_ns, counts) = latency.read();
        let mut expected = [0; LATENCY_BUCKETS];
        (expected[0], expected[1], expected[2], expected[10], expected[11]) = (2, 2, 1, 1, 2);
        assert_eq!(counts, expected);
        assert_eq!(sum_ns, (16 + 17 + 64 + 65 + 2 * 16_777_216 + 1 + (1 << 40)) * 1000);
    }
}
