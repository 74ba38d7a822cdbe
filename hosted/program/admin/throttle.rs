//! A limit on the rate at which a node reads the device.
//!
//! # Invariants
//!
//! * In any interval, the node gets at most the rate times the interval plus twice [`BURST`], and
//!   one block. Time spent idle or on a slow device earns no more than that.

use outrider_core::node::{More, OnDevice};
use outrider_hal::{BLOCK_BYTES, BlockRequest, Completion};
use std::num::NonZeroU64;
use std::time::{Duration, Instant};

/// How far the requests may run ahead of their schedule, or catch up on it. Short sleeps would be
/// inexact, and would break up sequential reads.
const BURST: Duration = Duration::from_millis(20);

/// The schedule of the requests.
#[derive(Debug)]
pub(super) struct Pace {
    /// The time at which the requests so far are paid for.
    pub(super) paid_at: Instant,
}

impl Pace {
    /// Accounts for `bytes` at `rate` bytes per second, and returns the time to sleep.
    pub(super) fn take(&mut self, now: Instant, bytes: u64, rate: NonZeroU64) -> Duration {
        let cost = Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / rate);
        self.paid_at = self.paid_at.max(now.checked_sub(BURST).unwrap_or(now)) + cost;
        Some(self.paid_at.saturating_duration_since(now))
            .filter(|ahead| *ahead > BURST)
            .unwrap_or_default()
    }
}

/// A node whose requests are delayed by sleeping.
pub(super) struct Throttled<N> {
    pub(super) node: N,
    /// In bytes per second; `None` is unlimited.
    pub(super) rate: Option<NonZeroU64>,
    pace: Pace,
}

impl<N> Throttled<N> {
    pub(super) fn new(node: N, rate: Option<NonZeroU64>) -> Throttled<N> {
        Throttled { node, rate, pace: Pace { paid_at: Instant::now() } }
    }
}

impl<'m, N: OnDevice<'m>> OnDevice<'m> for Throttled<N> {
    fn step(&mut self) -> More {
        self.node.step()
    }

    fn poll_request(&mut self) -> Option<BlockRequest<'m>> {
        let request = self.node.poll_request()?;
        if let Some(rate) = self.rate {
            std::thread::sleep(self.pace.take(Instant::now(), BLOCK_BYTES as u64, rate));
        }
        Some(request)
    }

    fn on_completed(&mut self, completion: Completion<'m>) {
        self.node.on_completed(completion);
    }
}

#[cfg(test)]
mod tests {
    use super::{BURST, Duration, Instant, NonZeroU64, Pace};

    #[test]
    fn rate_holds_and_idle_time_earns_only_a_burst() {
        let (mut now, rate) = (Instant::now(), NonZeroU64::new(4 << 20).unwrap());
        let mut pace = Pace { paid_at: now };
        for idle in [Duration::ZERO, Duration::from_secs(100)] {
            now += idle;
            let began = now;
            // 8 MiB.
            for _ in 0..2048 {
                now += pace.take(now, 4096, rate);
            }
            assert!((now - began).abs_diff(Duration::from_secs(2)) <= 2 * BURST, "{idle:?}");
        }
    }
}
