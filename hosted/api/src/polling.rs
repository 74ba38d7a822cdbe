//! The polling loops of Outrider's programs.

use std::time::{Duration, Instant};

/// The pace and the time limit of a loop that waits for something that cannot wake it.
#[derive(Debug, Clone, Copy)]
pub struct Polling {
    began: Instant,
    timeout: Duration,
    interval: Duration,
}

impl Polling {
    /// Starts the clock, which stands still while the host is suspended.
    #[must_use]
    pub fn start(timeout: Duration, interval: Duration) -> Polling {
        Polling { began: Instant::now(), timeout, interval }
    }

    /// Sleeps until the next attempt. Returns false at once if the time is up.
    #[must_use]
    pub fn pause(&self) -> bool {
        let has_time = self.began.elapsed() < self.timeout;
        if has_time {
            std::thread::sleep(self.interval);
        }
        has_time
    }
}
