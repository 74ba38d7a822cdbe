//! Adaptive spinning: whether a reader that finds no request polls again or sleeps.
//!
//! A program's next request usually follows a reply within microseconds, and waking a CPU takes
//! longer than most requests.
//!
//! # Invariants
//!
//! * A reader spins for at most [`SPIN`] after a request, so an idle mount uses no CPU.
//! * Failed spins back off exponentially: the program may be computing, or waiting for this CPU.

use std::time::{Duration, Instant};

const SPIN: Duration = Duration::from_micros(50);
/// A failed spin costs as much as this many successful ones save. Each such penalty halves the rate
/// of attempts.
const MISS_PENALTY: u32 = 8;
const PENALTY_MAX: u32 = 8 * MISS_PENALTY;

/// The spin state of one reader.
#[derive(Debug, Default)]
pub(super) struct Spinning {
    /// The end of the current spin.
    until: Option<Instant>,
    penalty: u32,
    /// Waits to sleep through before the next spin.
    sleeps: u32,
}

impl Spinning {
    /// Called when no request is queued. Returns whether to poll again at once.
    pub(super) fn should_spin(&mut self, now: Instant) -> bool {
        if self.sleeps > 0 {
            self.sleeps -= 1;
            return false;
        }
        if now < *self.until.get_or_insert(now + SPIN) {
            return true;
        }
        let sleeps = (1 << (self.penalty / MISS_PENALTY)) - 1;
        let penalty = PENALTY_MAX.min(self.penalty + MISS_PENALTY);
        *self = Spinning { until: None, penalty, sleeps };
        false
    }

    /// Records that a request has arrived.
    pub(super) fn note_request(&mut self) {
        if self.until.take().is_some() {
            self.penalty = self.penalty.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Instant, Spinning};
    use std::assert_matches;

    /// Microseconds spun and number of sleeps for 1000 requests, each `gap` us after a reply.
    fn wait(spinning: &mut Spinning, gap: u64) -> (u64, u32) {
        let (begun, mut spun, mut sleeps) = (Instant::now(), 0, 0);
        for _ in 0..1000 {
            let slept =
                (0..gap).find(|at| !spinning.should_spin(begun + Duration::from_micros(*at)));
            spun += slept.unwrap_or(gap);
            sleeps += u32::from(slept.is_some());
            spinning.note_request();
        }
        (spun, sleeps)
    }

    #[test]
    fn spins_only_while_spinning_avoids_sleeps() {
        let mut spinning = Spinning::default();
        assert_eq!(wait(&mut spinning, 20), (20_000, 0));
        assert_matches!(wait(&mut spinning, 500), (..1000, 1000));
        assert_matches!(wait(&mut spinning, 20), (_, ..256));
    }
}
