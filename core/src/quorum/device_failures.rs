//! A series of failed requests to the device, which becomes an incident if it lasts.
//!
//! Servers and mounts use the quorum blocks all the time. So those requests show a lost path even
//! on an idle host, where no program gets EIO. That is often the host which is to take over.
//!
//! # Invariants
//!
//! * Only a failure makes a report due, so none follows a recovery.
//! * No decision depends on a report.

use crate::mutant;
use core::time::Duration;
use outrider_hal::Instant;

/// A shorter series is not reported, nor is one of less than two leases. A switch of paths can
/// cause it.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// The time between the reports of one series, which keep its incident recent.
const REPORT_INTERVAL: Duration = Duration::from_mins(1);

/// The failures since the last success.
#[derive(Debug, Clone, Copy, Default)]
pub struct DeviceFailures {
    /// A failure from this time on is reported. `None` if there is no series.
    report_at: Option<Instant>,
    is_report_due: bool,
}

impl DeviceFailures {
    /// Begins or continues a series.
    pub fn on_failure(&mut self, now: Instant, lease: Duration) {
        mutant!(DeviceFailuresUnreported => return);
        let report_at = self.report_at.get_or_insert(now.plus(SETTLING_TIME.max(2 * lease)));
        if *report_at <= now {
            *report_at = now.plus(REPORT_INTERVAL);
            self.is_report_due = true;
        }
    }

    /// Ends the series, if there is one.
    pub fn end(&mut self) {
        self.report_at = None;
    }

    /// The time from which a failure is reported, if there is a series.
    #[must_use]
    pub fn next_report(&self) -> Option<Instant> {
        self.report_at
    }

    /// Whether a report has become due since the last call.
    pub fn poll_report(&mut self) -> bool {
        core::mem::take(&mut self.is_report_due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_series_is_reported_and_then_once_a_minute() {
        let mut failures = DeviceFailures::default();
        let is_reported = |second: &u64| {
            let now = Instant(0).plus(Duration::from_secs(*second));
            match second {
                5 | 10 => failures.end(),
                _ => failures.on_failure(now, Duration::from_secs(1)),
            }
            failures.poll_report()
        };
        assert!((0..150).filter(is_reported).eq([16, 76, 136]));
    }
}
