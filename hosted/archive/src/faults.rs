//! The agent's faults, as the volume's health shows them.
//!
//! `outrider archive status` has all details. But an operator watches `outrider status`, so the
//! agent tells its mount when it cannot do its work.

use crate::report::Report;
use std::time::{Duration, Instant};

/// An activity that is held up for this long is a fault, and is told again at this interval.
const HELD_UP: Duration = Duration::from_secs(30);

/// Decides what to tell, and when.
#[derive(Default)]
pub(crate) struct Faults {
    /// Since when an activity has been held up, or when that was last told.
    held_up_since: Option<Instant>,
}

impl Faults {
    /// The fault to tell now, if any.
    pub(crate) fn poll(&mut self, now: Instant, report: &mut Report) -> Option<String> {
        let Some(obstacle) = report.obstacle() else {
            self.held_up_since = None;
            return report.untold.take();
        };

        // A target that fails one request needs no operator.
        if now - *self.held_up_since.get_or_insert(now) < HELD_UP {
            return report.untold.take();
        }
        self.held_up_since = Some(now);
        Some(obstacle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;
    use crate::report::{Activity, INCOMPLETE};

    #[test]
    fn lasting_obstacles_and_lost_objects_are_told() {
        let (mut faults, mut report) = (Faults::default(), Report::default());
        let start = Instant::now();
        report.set_error(Activity::Copy, Some(&Error::Store("down".to_owned())));
        let mut is_told = |s| faults.poll(start + Duration::from_secs(s), &mut report).is_some();
        assert_eq!([0, 29, 30, 59, 60].map(&mut is_told), [false, false, true, false, true]);

        report.set_error(Activity::Copy, None);
        report.add_problem(0, 7, &Error::Refused(INCOMPLETE.to_owned()));
        assert_eq!(faults.poll(start, &mut report), None);
        report.add_problem(0, 7, &Error::object("a", "missing"));
        assert_eq!(faults.poll(start, &mut report).unwrap(), "inode 7: object a: missing");
        assert_eq!(faults.poll(start, &mut report), None);
    }
}
