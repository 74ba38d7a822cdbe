//! The clock, the progress line and the warnings of a command that talks to a source.

use super::history::History;
use crate::admin::snapshots::now_s;
use crate::failure::Failure;
use crate::progress::Progress;
use crate::volume::random::random;
use outrider_direct::replica::{BadBlock, Host};
use outrider_hosted::sys::log;
use std::hash::{BuildHasher, RandomState};

pub(super) struct Terminal {
    progress: Progress,
    /// A hash with a random key, which makes each random number from the last.
    hasher: RandomState,
    last_number: u64,
    /// The clones that learn of bad blocks, and the ID of their volume.
    pub(super) history: Option<(History, u64)>,
    /// One of them has not learned of some.
    pub(super) has_missed_clone: bool,
}

impl Terminal {
    pub(super) fn new() -> Result<Terminal, Failure> {
        let hasher = RandomState::new();
        let last_number = u64::from_le_bytes(random()?);
        Ok(Terminal {
            progress: Progress::new(),
            hasher,
            last_number,
            history: None,
            has_missed_clone: false,
        })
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

    fn on_bad_blocks(&mut self, found: &[BadBlock]) {
        let Some((history, fsid)) = &self.history else { return };
        self.progress.erase();
        let shared = history.share_bad_blocks(*fsid, found);
        self.has_missed_clone |= !shared.inspect_err(|why| log::warn(&why.what)).unwrap_or(false);
    }
}
