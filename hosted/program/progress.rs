//! A progress line on the terminal, for long commands.
//!
//! # Invariants
//!
//! * Nothing is printed unless standard error is a terminal and the command has run for [`PAUSE`].
//! * The line is erased before any other output.

use crate::size;
use indicatif::{ProgressBar, ProgressStyle};
use outrider_direct::{Phase, Progress as Step};
use outrider_hal::BLOCK_BYTES;
use std::time::{Duration, Instant};

/// The delay before the first update, and between updates.
const PAUSE: Duration = Duration::from_secs(1);
const BAR: &str = "[{bar:30}] {percent:>3}% {wide_msg}";
const LINE: &str = "{wide_msg}";

pub(crate) struct Progress {
    /// Time of the next update.
    next: Instant,
    /// Dropping this erases the line.
    shown: Option<ProgressBar>,
}

impl Progress {
    pub(crate) fn new() -> Progress {
        Progress { next: Instant::now() + PAUSE, shown: None }
    }

    /// Runs `work`, and shows the progress that it reports as a bar.
    pub(crate) fn during<T>(work: impl FnOnce(&mut dyn FnMut(Step)) -> T) -> T {
        let mut progress = Progress::new();
        work(&mut |step| progress.show_bar(step))
    }

    /// Updates the bar if an update is due.
    pub(crate) fn show_bar(&mut self, step: Step) {
        self.update(Some(step), || step.phase.name().to_owned());
    }

    /// The same, with the amount of data if the step counts that.
    pub(crate) fn show_transfer(&mut self, step: Step) {
        let amount = |blocks: u64| size::show(blocks.saturating_mul(BLOCK_BYTES as u64));
        let name = step.phase.name();
        self.update(Some(step), || match step.phase {
            Phase::Plan | Phase::Runs => name.to_owned(),
            _ => format!("{name}: {} of {}", amount(step.done), amount(step.total)),
        });
    }

    /// Erases the line, until the next update.
    pub(crate) fn erase(&mut self) {
        self.shown = None;
    }

    /// Updates the line if an update is due.
    pub(crate) fn show(&mut self, line: impl FnOnce() -> String) {
        self.update(None, line);
    }

    fn update(&mut self, step: Option<Step>, message: impl FnOnce() -> String) {
        let now = Instant::now();
        if now < self.next {
            return;
        }
        self.next = now + PAUSE;

        let style = ProgressStyle::with_template(if step.is_some() { BAR } else { LINE });
        let shown = self.shown.get_or_insert_with(ProgressBar::no_length);
        shown.set_style(style.expect("the templates are valid").progress_chars("# "));
        if let Some(step) = step {
            shown.update(|state| {
                state.set_len(step.total.max(1));
                state.set_pos(step.done);
            });
        }
        shown.set_message(message());
    }
}
