//! The clock, the progress line and the warnings of a command that talks to a source.

use crate::admin::snapshots::now_s;
use crate::failure::Failure;
use crate::progress::Progress;
use crate::volume::random::random;
use outrider_hosted::sys::log;
use outrider_repair::replica::Host;
use std::hash::{BuildHasher, RandomState};

pub(super) struct Terminal {
    progress: Progress,
    /// A hash with a random key, and its last input.
    numbers: (RandomState, u64),
}

impl Terminal {
    pub(super) fn new() -> Result<Terminal, Failure> {
        let numbers = (RandomState::new(), u64::from_le_bytes(random()?));
        Ok(Terminal { progress: Progress::new(), numbers })
    }
}

impl Host for Terminal {
    fn now_s(&mut self) -> i64 {
        now_s()
    }

    fn random(&mut self) -> u32 {
        self.numbers.1 = self.numbers.0.hash_one(self.numbers.1);
        self.numbers.1 as u32
    }

    fn on_progress(&mut self, step: outrider_repair::Progress) {
        self.progress.show_transfer(step);
    }

    fn warn(&mut self, what: &str) {
        self.progress.erase();
        log::warn(what);
    }
}
