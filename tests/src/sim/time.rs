//! Virtual time and the event queue.
//!
//! # Invariants
//!
//! * [`Time`] is internal to the simulator. A node sees only the drifting
//!   [`Instant`](outrider_hal::Instant) that its host's clock derives from it.
//! * An [`EventQueue`] returns entries in time order, and in insertion order for equal times. The
//!   order never depends on a hash or an address.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// A microsecond.
pub const MICRO: Duration = Duration::from_micros(1);
/// A millisecond.
pub const MILLI: Duration = Duration::from_millis(1);
/// A second.
pub const SECOND: Duration = Duration::from_secs(1);
/// A minute.
pub const MINUTE: Duration = Duration::from_secs(60);

/// Nanoseconds since the simulated world began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Time(pub u64);

impl Time {
    /// The time `after` later.
    #[must_use]
    pub fn plus(self, after: Duration) -> Time {
        Time(self.0.saturating_add(u64::try_from(after.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// How much later this is than `earlier`; zero when it is not.
    #[must_use]
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = format!("{}.{:09}", self.0 / 1_000_000_000, self.0 % 1_000_000_000);
        f.pad(&text)
    }
}

/// A queue of future events, ordered by time.
#[derive(Debug)]
pub struct EventQueue<T> {
    entries: BTreeMap<(Time, u64), T>,
    entries_ever: u64,
}

impl<T> EventQueue<T> {
    /// An empty queue.
    #[must_use]
    pub fn new() -> EventQueue<T> {
        EventQueue { entries: BTreeMap::new(), entries_ever: 0 }
    }

    /// Schedules `what` at `at`.
    pub fn push(&mut self, at: Time, what: T) {
        self.entries.insert((at, self.entries_ever), what);
        self.entries_ever += 1;
    }

    /// The due time of the next entry.
    #[must_use]
    pub fn next_at(&self) -> Option<Time> {
        self.entries.first_key_value().map(|((at, _), _)| *at)
    }

    /// Takes the next entry that is due at `now`.
    pub fn pop_due(&mut self, now: Time) -> Option<T> {
        let entry = self.entries.first_entry()?;
        (entry.key().0 <= now).then(|| entry.remove())
    }

    /// How many entries there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the queue is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

impl<T> Default for EventQueue<T> {
    fn default() -> EventQueue<T> {
        EventQueue::new()
    }
}

#[cfg(test)]
mod tests {
    use super::{EventQueue, Time};

    #[test]
    fn entries_are_ordered_by_time_then_insertion() {
        let mut agenda = EventQueue::new();
        for (at, what) in [(5, 'c'), (1, 'a'), (5, 'd'), (2, 'b')] {
            agenda.push(Time(at), what);
        }
        assert_eq!(agenda.pop_due(Time(0)), None);
        let order: Vec<char> = std::iter::from_fn(|| agenda.pop_due(Time(9))).collect();
        assert_eq!(order, ['a', 'b', 'c', 'd']);
    }
}
