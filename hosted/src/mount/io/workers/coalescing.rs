//! The delay of pending writes, which gives adjacent ones time to arrive.
//!
//! # Invariants
//!
//! * Writes are delayed only within a burst, and for at most [`DELAY`]. A program that writes a
//!   little and then syncs loses no time.

use std::time::{Duration, Instant};

/// How long a write waits for adjacent ones.
const DELAY: Duration = Duration::from_millis(4);
/// This many writes, each within [`DELAY`] of the last, form a burst.
const BURST: u32 = 8;

/// The timer that delays writes during a burst.
#[derive(Debug, Default)]
pub(super) struct CoalesceTimer {
    last: Option<Instant>,
    burst: u32,
    until: Option<Instant>,
}

impl CoalesceTimer {
    /// Records a write. Only the first that is ready can start a delay.
    pub(super) fn note_write(&mut self, is_first: bool) {
        let now = Instant::now();
        let follows = self.last.replace(now).is_some_and(|last| now < last + DELAY);
        self.burst = if follows { BURST.min(self.burst + 1) } else { 0 };
        if is_first {
            self.until = (self.burst == BURST).then(|| now + DELAY);
        }
    }

    /// Ends the delay.
    pub(super) fn end_delay(&mut self) {
        self.until = None;
    }

    /// Ends the delay and the burst, because a thread waits for the writes.
    pub(super) fn reset(&mut self) {
        *self = CoalesceTimer::default();
    }

    /// The remaining delay.
    pub(super) fn remaining(&self) -> Option<Duration> {
        self.until?.checked_duration_since(Instant::now())
    }
}
