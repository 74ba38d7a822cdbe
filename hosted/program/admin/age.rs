//! The age of an event that may have been dated by another host's clock.
//!
//! If that clock was ahead, a plain subtraction calls the event recent for as long as the clock was
//! wrong. Every check of an age would be silent meanwhile.
//!
//! # Invariants
//!
//! * A date more than [`TOLERANCE`] ahead has no age, and never counts as recent.

use std::time::Duration;

/// The lead that sound clocks may have. The alerts in `docs/reference/alerts.yaml` allow the same.
const TOLERANCE: Duration = Duration::from_mins(5);

/// The distance of a date from the present.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Age {
    /// The event lies this far back.
    Past(Duration),
    /// Its date lies this far ahead, so one of the clocks is or was wrong.
    Future(Duration),
}

impl Age {
    /// From times in milliseconds since 1970.
    pub(crate) fn of_ms(time_ms: u64, now_ms: u64) -> Age {
        Age::new(Duration::from_millis(time_ms.abs_diff(now_ms)), time_ms > now_ms)
    }

    /// From times in seconds since 1970.
    pub(crate) fn of_s(time_s: i64, now_s: i64) -> Age {
        Age::new(Duration::from_secs(time_s.abs_diff(now_s)), time_s > now_s)
    }

    fn new(distance: Duration, is_ahead: bool) -> Age {
        match is_ahead {
            false => Age::Past(distance),
            true if distance <= TOLERANCE => Age::Past(Duration::ZERO),
            true => Age::Future(distance),
        }
    }

    /// The time since the event, if that is known.
    pub(crate) fn past(self) -> Option<Duration> {
        match self {
            Age::Past(age) => Some(age),
            Age::Future(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Age;
    use std::time::Duration;

    #[test]
    fn only_a_small_lead_counts_as_recent() {
        let seconds = Duration::from_secs;
        let ages = [990, 1000, 1300, 1301].map(|time_s| Age::of_s(time_s, 1000));
        assert_eq!(ages[..3], [10, 0, 0].map(|age_s| Age::Past(seconds(age_s))));
        assert_eq!(ages[3], Age::Future(seconds(301)));
        assert_eq!(Age::of_ms(1_301_000, 1_000_000), ages[3]);
        assert_eq!(Age::of_s(i64::MAX, i64::MIN).past(), None);
    }
}
