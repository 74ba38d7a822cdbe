//! Polling with a timeout, for conditions that cannot be waited for directly.

use std::thread;
use std::time::{Duration, Instant};

/// The delay between two polls.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `poll` until it returns a value. Returns `None` after the timeout.
pub fn until<T>(timeout: Duration, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(found) = poll() {
            return Some(found);
        }
        if Instant::now() >= deadline {
            return None;
        }
        thread::sleep(POLL_INTERVAL);
    }
}
