//! The pace and the time limit of a request to the leader that is repeated until it is answered.

use crate::failure::Failure;
use outrider_core::format::super_block::Super;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The least time for which a request is repeated if it may have reached a leader.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Leases for which a leader is awaited: enough for a failover.
const LEADER_LEASES: u32 = 5;
/// Pause before a repetition.
const PAUSE: Duration = Duration::from_millis(50);

/// The reason why an attempt has failed.
pub(crate) enum Setback {
    /// Another attempt may succeed.
    Retry(String),
    Final(Failure),
}

impl From<Failure> for Setback {
    fn from(failure: Failure) -> Setback {
        Setback::Final(failure)
    }
}

/// The repetitions of one request.
pub(crate) struct Retries {
    began: Instant,
    failover: Duration,
}

impl Retries {
    /// Starts the clock.
    pub(crate) fn begin(volume: &Super) -> Retries {
        let lease = Duration::from_millis(volume.fields().limits.lease_ms.get().into());
        Retries { began: Instant::now(), failover: lease * LEADER_LEASES }
    }

    /// Pauses before the next attempt, or returns false if the time is up. Unless `is_patient`, it
    /// is up after the time of a failover.
    pub(crate) fn pause(&self, is_patient: bool) -> bool {
        let timeout = self.failover + if is_patient { RETRY_TIMEOUT } else { Duration::ZERO };
        let has_time = self.began.elapsed() < timeout;
        if has_time {
            sleep(PAUSE);
        }
        has_time
    }
}
