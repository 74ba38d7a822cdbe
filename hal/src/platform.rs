//! Time, entropy and a console.

use core::fmt;
use core::time::Duration;

/// A point in time, in nanoseconds since an arbitrary origin. Monotonic on one node, and never
/// compared between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Instant(pub u64);

impl Instant {
    /// Returns this instant plus `after`, saturating at the maximum.
    #[must_use]
    pub fn plus(self, after: Duration) -> Instant {
        Instant(self.0.saturating_add(u64::try_from(after.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Instant) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl fmt::Display for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}s", self.0 / 1_000_000_000, self.0 / 1_000 % 1_000_000)
    }
}

/// The node's clock.
pub trait Clock {
    /// Returns the current time. Time during which the whole node was paused (a stopped virtual
    /// machine, a suspended host) must count as elapsed, as far as the platform can detect it.
    fn now(&mut self) -> Instant;
}

/// A source of unpredictable bytes.
pub trait Entropy {
    /// Fills the buffer. A platform without entropy must refuse to start a node rather than return
    /// predictable bytes.
    fn fill(&mut self, bytes: &mut [u8]);
}

/// The sink for a node's log: encoded frames, written in order on a best-effort basis.
pub trait Console {
    /// Writes the bytes, or drops them if the console cannot accept them.
    fn write(&mut self, bytes: &[u8]);
}
