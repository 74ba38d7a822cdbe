//! A progress line on the terminal, for long commands.
//!
//! # Invariants
//!
//! * Nothing is printed unless standard error is a terminal and the command has run for [`PAUSE`].
//! * The line is erased before any other output.

use crate::size;
use outrider_hal::BLOCK_BYTES;
use outrider_repair::{Phase, Progress as Step};
use std::io::{IsTerminal, Write, stderr};
use std::time::{Duration, Instant};

/// The delay before the first update, and between updates.
const PAUSE: Duration = Duration::from_secs(1);
/// Returns to the start of the line and erases it.
const WIPE: &str = "\r\x1b[K";

/// The width of a bar, in columns.
const BAR: usize = 30;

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

    /// Runs `work`, and shows the progress that it reports as a bar.
    pub(crate) fn during<T>(work: impl FnOnce(&mut dyn FnMut(Step)) -> T) -> T {
        let mut progress = Progress::new();
        work(&mut |step| progress.show_bar(step))
    }

    /// Updates the bar if an update is due.
    pub(crate) fn show_bar(&mut self, step: Step) {
        self.show(|| bar(step));
    }

    /// The same, with the amount of data if the step counts that.
    pub(crate) fn show_transfer(&mut self, step: Step) {
        let [done, total] = [step.done, step.total].map(|it| it.saturating_mul(BLOCK_BYTES as u64));
        self.show(|| match step.phase {
            Phase::Plan | Phase::Runs => bar(step),
            _ => format!("{}: {} of {}", bar(step), size::show(done), size::show(total)),
        });
    }

    /// Erases the line, until the next update.
    pub(crate) fn erase(&mut self) {
        if std::mem::take(&mut self.is_shown) {
            let _ = write!(stderr(), "{WIPE}");
        }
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

fn bar(Step { phase, done, total }: Step) -> String {
    let percent = (done.saturating_mul(100) / total.max(1)).min(100) as usize;
    format!("[{:BAR$}] {percent:3}% {}", "#".repeat(percent * BAR / 100), phase.name())
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.erase();
    }
}
