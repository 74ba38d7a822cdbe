//! Election timing parameters and the constraints between them.
//!
//! Durability does not depend on these values. A wrong value reduces availability, or lets a paused
//! leader answer from memory for longer, but cannot lose a commit.

use crate::format::quorum::{LEASE_MS_MAX, SLOTS};
use core::time::Duration;
use outrider_hal::Instant;

/// Maximum rate error of a node's clock, fast or slow, in percent.
pub const DRIFT_PERCENT: u32 = 5;

/// Number of times the fast poll interval doubles before it reaches `retry_ms`.
pub(super) const FAST_POLL_DOUBLINGS: u32 = 3;

/// Election timing parameters. All voters of a volume should use the same values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Lease duration, counted from the submission of a renewal that became durable.
    pub lease_ms: u32,
    /// Interval between a leader's renewals.
    pub renew_ms: u32,
    /// Time for which a leader's block must stay unchanged, on the observer's clock, to prove that
    /// its lease has expired.
    pub observe_ms: u32,
    /// Interval between a follower's scans. A leader scans once per lease.
    pub scan_ms: u32,
    /// Interval between a follower's writes of its own block.
    pub heartbeat_ms: u32,
    /// Backoff after the first failure. Doubles with each further failure.
    pub retry_ms: u32,
    /// Maximum backoff.
    pub retry_max_ms: u32,
}

/// A violated timing constraint. The variants are in the order of the checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimingError {
    /// A duration is zero, which would cause a busy loop.
    Zero,
    /// The lease exceeds the maximum that a quorum block may specify, so other voters would reject
    /// the block.
    Lease,
    /// A lease is shorter than three renewal intervals, so one lost write would end a term.
    Renew,
    /// An observer with a fast clock could stop waiting before the lease of a leader with a slow
    /// clock has expired.
    Observe,
    /// A follower would scan less often than once per lease.
    Scan,
    /// A voter would write less than twice while another observes its slot, so one lost write would
    /// make a used slot appear free.
    Heartbeat,
    /// A leader would not retry a failed read before its next renewal, or the maximum backoff is
    /// less than the initial one.
    Retry,
}

impl Timing {
    /// Timing for real devices: a killed leader is replaced within
    /// [`failover_ms`](Self::failover_ms), which is 2 s, plus a few I/Os.
    pub const NORMAL: Timing = Timing::of_lease(1000);

    /// Timing for tests on a fast device: five times as fast, with five times the I/O. A node that
    /// is not scheduled for 150 ms loses its lease, so a loaded machine may see spurious failovers.
    pub const FAST: Timing = Timing::of_lease(200);

    /// Derives all parameters proportionally from the lease in the super block. The result is
    /// invalid for a lease below 20 ms or above the maximum that a quorum block may specify.
    #[must_use]
    pub const fn of_lease(lease_ms: u32) -> Timing {
        Timing {
            lease_ms,
            renew_ms: lease_ms / 4,
            observe_ms: lease_ms.saturating_add(lease_ms / 4),
            scan_ms: lease_ms / 2,
            heartbeat_ms: lease_ms / 2,
            retry_ms: lease_ms / 20,
            retry_max_ms: lease_ms.saturating_mul(4),
        }
    }

    /// Checks the constraints between the parameters.
    pub const fn validate(&self) -> Result<(), TimingError> {
        let Timing { lease_ms, renew_ms, observe_ms, scan_ms, heartbeat_ms, .. } = *self;
        let shortest = [lease_ms, renew_ms, observe_ms, scan_ms, heartbeat_ms, self.retry_ms];
        let mut index = 0;
        while index < shortest.len() {
            if shortest[index] == 0 {
                return Err(TimingError::Zero);
            }
            index += 1;
        }
        if lease_ms > LEASE_MS_MAX {
            return Err(TimingError::Lease);
        }
        if renew_ms as u64 * 3 > lease_ms as u64 {
            return Err(TimingError::Renew);
        }
        // In real time a lease lasts at most lease / (1 - drift), and an observation at least
        // observe / (1 + drift).
        let wait = observe_ms as u64 * (100 - DRIFT_PERCENT) as u64;
        if wait < lease_ms as u64 * (100 + DRIFT_PERCENT) as u64 {
            return Err(TimingError::Observe);
        }
        if scan_ms > lease_ms {
            return Err(TimingError::Scan);
        }
        if heartbeat_ms as u64 * 2 > observe_ms as u64 {
            return Err(TimingError::Heartbeat);
        }
        if self.retry_ms > renew_ms || self.retry_max_ms < self.retry_ms {
            return Err(TimingError::Retry);
        }
        Ok(())
    }

    /// Returns the maximum time from a leader's last renewal until a healthy voter submits its
    /// claim. The voter sees the renewal at its next scan, observes it, and then waits for the
    /// maximum claim delay. A voter reached by fewer mounts than another waits an additional
    /// `observe_ms`.
    #[must_use]
    pub const fn failover_ms(&self) -> u32 {
        self.scan_ms + self.observe_ms + self.renew_ms
    }

    /// Returns the interval at which a mount that has lost the leader sends a reachability probe to
    /// each voter.
    #[must_use]
    pub const fn probe_interval(&self) -> Duration {
        Duration::from_millis(self.lease_ms as u64)
    }

    /// Returns the TTL of a reachability probe. It is long enough that one lost or late probe has
    /// no effect.
    #[must_use]
    pub const fn probe_ttl(&self) -> Duration {
        Duration::from_millis(self.lease_ms as u64 * 3)
    }

    /// Returns the block requests per second of a voter in an idle cluster, rounded up. Each scan
    /// reads all [`SLOTS`] blocks. Each write of the own block takes a device check of four reads,
    /// the write, and a flush. The reads of a scan are contiguous and submitted together, so a
    /// platform may merge them into one.
    #[must_use]
    pub const fn idle_requests_per_second(&self, leading: bool) -> u32 {
        let (scan_ms, write_ms) = if leading {
            (self.lease_ms, self.renew_ms)
        } else {
            (self.scan_ms, self.heartbeat_ms)
        };
        (SLOTS as u32 * 1000).div_ceil(scan_ms) + 6000_u32.div_ceil(write_ms)
    }

    pub(super) fn lease(&self) -> Duration {
        ms(self.lease_ms)
    }

    /// Returns how long a leader's scans may fail before it steps down. Exceeds the maximum
    /// backoff.
    pub(super) fn scan_failure_timeout(&self) -> Duration {
        self.lease() + ms(self.retry_max_ms.max(self.lease_ms))
    }

    /// Returns the timeout for reads of unconfigured slots. It is much shorter than a claim's
    /// lease, which must outlast a scan, and much longer than a normal read.
    pub(super) fn scan_timeout(&self) -> Duration {
        ms(self.renew_ms)
    }

    pub(super) fn observe(&self) -> Duration {
        ms(self.observe_ms)
    }

    /// Returns how long a block must stay unchanged to prove that a lease of `lease_ms` has
    /// expired. The margin is the ratio of this voter's `observe_ms` to its own lease.
    pub(super) fn window(&self, lease_ms: u32) -> Duration {
        let scaled =
            u64::from(lease_ms) * u64::from(self.observe_ms) / u64::from(self.lease_ms.max(1));
        self.observe().max(Duration::from_millis(scaled))
    }

    /// Returns the poll interval of a node that waits for a new leader, after `scans` scans. It
    /// starts short because a clean handover takes only a few I/Os.
    pub(super) fn fast_poll(&self, scans: u32) -> Duration {
        ms((self.retry_ms >> FAST_POLL_DOUBLINGS.saturating_sub(scans)).max(1))
    }

    /// Returns the backoff after `failures` consecutive failures; zero if there were none.
    pub(super) fn backoff(&self, failures: u32) -> Duration {
        match failures {
            0 => Duration::ZERO,
            _ => {
                let doubled = u64::from(self.retry_ms) << (failures - 1).min(31);
                Duration::from_millis(doubled.min(u64::from(self.retry_max_ms)))
            }
        }
    }
}

pub(super) fn ms(count: u32) -> Duration {
    Duration::from_millis(u64::from(count))
}

/// Returns the earlier of two optional deadlines.
pub(super) fn earlier(a: Option<Instant>, b: Option<Instant>) -> Option<Instant> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (Some(at), None) | (None, Some(at)) => Some(at),
        (None, None) => None,
    }
}
