//! The pace and the time limit of a request to the leader that is repeated until it is answered.

use crate::failure::Failure;
use outrider_core::format::super_block::Super;
use outrider_hosted::platform::clock::Polling;
use std::time::Duration;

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
    failover: Polling,
    patient: Polling,
}

impl Retries {
    /// Starts the clock.
    pub(crate) fn begin(volume: &Super) -> Retries {
        let lease = Duration::from_millis(volume.fields().limits.lease_ms.get().into());
        let polling = |extra| Polling::start(lease * LEADER_LEASES + extra, PAUSE);
        Retries { failover: polling(Duration::ZERO), patient: polling(RETRY_TIMEOUT) }
    }

    /// Pauses before the next attempt, or returns false if the time is up. Unless `is_patient`, it
    /// is up after the time of a failover.
    pub(crate) fn pause(&self, is_patient: bool) -> bool {
        if is_patient { self.patient.pause() } else { self.failover.pause() }
    }
}
