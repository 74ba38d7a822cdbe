//! The clock, the progress line and the warnings of a command that talks to a source.

use crate::admin::snapshots::now_s;
use crate::failure::Failure;
use crate::progress::Progress;
use crate::volume::random::random;
use outrider_direct::replica::Host;
use outrider_hosted::sys::log;
use std::hash::{BuildHasher, RandomState};

pub(super) struct Terminal {
    progress: Progress,
    /// A hash with a random key, which makes each random number from the last.
    hasher: RandomState,
    last_number: u64,
}

impl Terminal {
    pub(super) fn new() -> Result<Terminal, Failure> {
        let hasher = RandomState::new();
        let last_number = u64::from_le_bytes(random()?);
        Ok(Terminal { progress: Progress::new(), hasher, last_number })
    }
}

impl Host for Terminal {
    fn now_s(&mut self) -> i64 {
        now_s()
    }

    fn random(&mut self) -> u32 {
        self.last_number = self.hasher.hash_one(self.last_number);
        self.last_number as u32
    }

    fn on_progress(&mut self, step: outrider_direct::Progress) {
        self.progress.show_transfer(step);
    }

    fn warn(&mut self, what: &str) {
        self.progress.erase();
        log::warn(what);
    }
}
