//! The polling loops of Outrider's programs.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// The pace and the time limit of a loop that waits for something that cannot wake it.
///
/// The last attempt begins after the timeout, however long the process is delayed.
#[derive(Debug)]
pub struct Polling {
    began: Instant,
    timeout: Duration,
    interval: Duration,
    /// The current attempt has begun after the timeout.
    is_last: Cell<bool>,
}

impl Polling {
    /// Starts the clock, which stands still while the host is suspended.
    #[must_use]
    pub fn start(timeout: Duration, interval: Duration) -> Polling {
        Polling { began: Instant::now(), timeout, interval, is_last: Cell::new(timeout.is_zero()) }
    }

    /// Sleeps until the next attempt. Returns false at once if there is none.
    #[must_use]
    pub fn pause(&self) -> bool {
        if self.is_last.get() {
            return false;
        }
        std::thread::sleep(self.interval);
        self.is_last.set(self.began.elapsed() >= self.timeout);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delayed_loop_gets_one_more_attempt() {
        let timeout = Duration::from_millis(1);
        let polling = Polling::start(timeout, Duration::ZERO);
        std::thread::sleep(timeout);
        assert_eq!([polling.pause(), polling.pause(), polling.pause()], [true, false, false]);
    }

    #[test]
    fn zero_timeout_allows_no_second_attempt() {
        assert!(!Polling::start(Duration::ZERO, Duration::ZERO).pause());
    }
}
