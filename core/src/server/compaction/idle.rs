//! Idle compaction: drops tombstones and deleted items although no level has too many runs.
//!
//! ```text
//!              idle for FIRST          nothing to pick           nothing to pick
//!   Waiting -------------------> 4 -----------------------> 8 ---- ... ----------> 64 --> Over
//!      ^                             a compaction: repeat
//!      +--- runs are recorded, or a term begins, at any time ---
//! ```
//!
//! # Invariants
//!
//! * An idle compaction is picked with a given `ratio` (items rewritten per tombstone, see the
//!   [picker](crate::lsm::picker)) only after no transaction has added runs for `ratio` seconds. A
//!   continuous writer therefore causes none, and an occasional writer causes only those that are
//!   cheap relative to the deleted data.
//! * The process terminates. At each ratio, compactions repeat until the picker finds none, which
//!   happens because each moves items down; a failure counts as none. After `LAST`, the picker does
//!   not run until runs are recorded again.
//! * At most one idle compaction runs at a time, and it starts only while no other compaction runs.

use crate::server::compaction::delays::PICKER_POLL_INTERVAL;
use core::time::Duration;
use outrider_hal::Instant;

/// The initial ratio.
const FIRST: u64 = 4;
/// The highest ratio.
const LAST: u64 = 64;

/// The schedule of idle compactions. See the module.
#[derive(Debug, Clone, Copy)]
pub(in crate::server) struct IdleSchedule {
    /// The time at which runs were last recorded, or else the start of this term.
    quiet_since: Option<Instant>,
    ratio: u64,
    /// The time of the picker's next run. `None`: not until runs are recorded.
    at: Option<Instant>,
}

impl IdleSchedule {
    /// At the beginning of a term.
    pub(in crate::server) const NEW: IdleSchedule =
        IdleSchedule { quiet_since: None, ratio: FIRST, at: None };

    /// Called when a transaction has added runs.
    pub(in crate::server) fn on_recorded(&mut self, now: Instant) {
        (self.quiet_since, self.ratio) = (Some(now), FIRST);
        self.schedule(now);
    }

    fn schedule(&mut self, since: Instant) {
        let quiet = Duration::from_secs(self.ratio);
        self.at = (self.ratio <= LAST).then_some(since.plus(quiet));
    }

    /// The ratio with which the picker should run now, if it is due.
    pub(in crate::server) fn due(&mut self, now: Instant) -> Option<u64> {
        if self.quiet_since.is_none() {
            self.on_recorded(now);
        }
        self.at.is_some_and(|at| at <= now).then_some(self.ratio)
    }

    /// Postpones the picker because no executor is available.
    pub(in crate::server) fn postpone(&mut self, now: Instant) {
        self.at = self.at.map(|at| at.max(now.plus(PICKER_POLL_INTERVAL)));
    }

    /// Called when the picker found nothing at this ratio, or the compaction failed.
    pub(in crate::server) fn on_nothing(&mut self) {
        self.ratio = self.ratio.saturating_mul(2);
        if let Some(since) = self.quiet_since {
            self.schedule(since);
        }
    }

    /// The time of the picker's next run.
    pub(in crate::server) fn poll_timeout(&self) -> Option<Instant> {
        self.at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(at: u64) -> Instant {
        Instant(0).plus(Duration::from_secs(at))
    }

    #[test]
    fn idle_compaction_backs_off_then_stops() {
        let mut idle = IdleSchedule::NEW;
        assert_eq!(idle.due(second(10)), None);
        for (quiet, ratio) in [(4, 4), (8, 8), (16, 16), (32, 32), (64, 64)] {
            assert_eq!(idle.poll_timeout(), Some(second(10 + quiet)));
            assert_eq!(idle.due(second(9 + quiet)), None);
            assert_eq!(idle.due(second(10 + quiet)), Some(ratio));
            // The ratio stays the same while the picker finds work.
            assert_eq!(idle.due(second(11 + quiet)), Some(ratio));
            idle.on_nothing();
        }
        assert_eq!((idle.due(second(10_000)), idle.poll_timeout()), (None, None));
        idle.on_recorded(second(20_000));
        assert_eq!(idle.due(second(20_003)), None);
        assert_eq!(idle.due(second(20_004)), Some(4));
    }

    #[test]
    fn continuous_writes_prevent_idle_compaction() {
        let mut idle = IdleSchedule::NEW;
        for at in (0..1000).step_by(3) {
            assert_eq!(idle.due(second(at)), None);
            idle.on_recorded(second(at));
        }
    }

    #[test]
    fn postponed_idle_compaction_is_retried() {
        let mut idle = IdleSchedule::NEW;
        idle.on_recorded(second(0));
        idle.postpone(second(4));
        assert_eq!((idle.due(second(4)), idle.due(second(5))), (None, Some(4)));
    }
}
