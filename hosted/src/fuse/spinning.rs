//! Whether a reader that finds no request asks again, or sleeps.
//!
//! A program's next request mostly follows an answer within microseconds, and to wake a processor
//! takes longer than most requests do.
//!
//! # Invariants
//!
//! * It spins for at most [`SPIN`] after a request: a mount that nobody uses takes no time.
//! * The more often that was in vain, the more rarely it is tried: the program may think for long,
//!   or be waiting for this very processor.
//!
//! What this module deliberately doesn't know: the device, the clock.

use std::time::{Duration, Instant};

const SPIN: Duration = Duration::from_micros(50);
/// To spin in vain costs what so many spared sleeps have gained. Each such doubt halves the tries.
const IN_VAIN: u32 = 8;
const DOUBT_MAX: u32 = 8 * IN_VAIN;

/// What one reader has learnt.
#[derive(Debug, Default)]
pub(super) struct Spinning {
    /// The end of the spinning that is under way.
    until: Option<Instant>,
    doubt: u32,
    /// Waits that are still to be slept through.
    sleeps: u32,
}

impl Spinning {
    /// There is no request: whether to ask again at once.
    pub(super) fn goes_on(&mut self, now: Instant) -> bool {
        if self.sleeps > 0 {
            self.sleeps -= 1;
            return false;
        }
        if now < *self.until.get_or_insert(now + SPIN) {
            return true;
        }
        let sleeps = (1 << (self.doubt / IN_VAIN)) - 1;
        let doubt = DOUBT_MAX.min(self.doubt + IN_VAIN);
        *self = Spinning { until: None, doubt, sleeps };
        false
    }

    /// There is one.
    pub(super) fn note_request(&mut self) {
        if self.until.take().is_some() {
            self.doubt = self.doubt.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Instant, Spinning};

    /// Microseconds spun, and sleeps, for 1000 requests that come so many after each answer.
    fn wait(spinning: &mut Spinning, gap: u64) -> (u64, u32) {
        let (begun, mut spun, mut sleeps) = (Instant::now(), 0, 0);
        for _ in 0..1000 {
            let slept = (0..gap).find(|at| !spinning.goes_on(begun + Duration::from_micros(*at)));
            spun += slept.unwrap_or(gap);
            sleeps += u32::from(slept.is_some());
            spinning.note_request();
        }
        (spun, sleeps)
    }

    #[test]
    fn it_spins_while_that_spares_sleeps() {
        let mut spinning = Spinning::default();
        assert_eq!(wait(&mut spinning, 20), (20_000, 0));
        assert!(matches!(wait(&mut spinning, 500), (..1000, 1000)));
        assert!(matches!(wait(&mut spinning, 20), (_, ..256)));
    }
}
