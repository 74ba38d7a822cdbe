//! A progress line on the terminal, for long commands.
//!
//! # Invariants
//!
//! * Nothing is printed unless standard error is a terminal and the command has run for [`PAUSE`].
//! * The line is erased before any other output.

use std::io::{IsTerminal, Write, stderr};
use std::time::{Duration, Instant};

/// The delay before the first update, and between updates.
const PAUSE: Duration = Duration::from_secs(1);
/// Returns to the start of the line and erases it.
const WIPE: &str = "\r\x1b[K";

pub(crate) struct Progress {
    /// Time of the next update; `None` if standard error is not a terminal.
    next: Option<Instant>,
    is_shown: bool,
}

impl Progress {
    pub(crate) fn new() -> Progress {
        let next = stderr().is_terminal().then(|| Instant::now() + PAUSE);
        Progress { next, is_shown: false }
    }

    /// Updates the line if an update is due.
    pub(crate) fn show(&mut self, line: impl FnOnce() -> String) {
        let now = Instant::now();
        if self.next.is_some_and(|next| next <= now) {
            self.next = Some(now + PAUSE);
            self.is_shown = true;
            // A closed terminal must not end the command.
            let _ = write!(stderr(), "{WIPE}{}", line());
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
