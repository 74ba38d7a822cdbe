//! How far a long command is: a line on the terminal.
//!
//! # Invariants
//!
//! * Who is no terminal hears nothing of it, and neither does anybody of what ends soon.
//! * It is gone before anything else is said.

use std::io::{IsTerminal, Write, stderr};
use std::time::{Duration, Instant};

/// How long nothing is said at first, and then between two lines.
const PAUSE: Duration = Duration::from_secs(1);
/// Back to the beginning of the line, of which nothing is left.
const WIPE: &str = "\r\x1b[K";

pub(crate) struct Progress {
    /// None if there is nobody to see it.
    next: Option<Instant>,
    is_shown: bool,
}

impl Progress {
    pub(crate) fn new() -> Progress {
        let next = stderr().is_terminal().then(|| Instant::now() + PAUSE);
        Progress { next, is_shown: false }
    }

    /// Says it, if it is time to.
    pub(crate) fn show(&mut self, how_far: impl FnOnce() -> String) {
        let now = Instant::now();
        if self.next.is_some_and(|next| next <= now) {
            self.next = Some(now + PAUSE);
            self.is_shown = true;
            // It may be gone, which is no reason to end.
            let _ = write!(stderr(), "{WIPE}{}", how_far());
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_shown {
            let _ = write!(stderr(), "{WIPE}");
        }
    }
}
