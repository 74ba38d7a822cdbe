//! Where the data ends in the pages that the kernel has of one file.
//!
//! A reply may not raise the kernel's size past the padding of a cached page, nor lower it into
//! cached data. Two offsets for each file are enough to decide that. See
//! `docs/internals/mount/file-size.md`.
//!
//! # Invariants
//!
//! * A page is recorded before its reply is written.
//! * It stays recorded until a drop that began later has ended.

use super::time::Tick;

/// The ends of the data in some pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Ends {
    /// The lowest offset at which zeros that the file may not have begin.
    pub(super) padding: Option<u64>,
    /// The highest end of data.
    pub(super) data: u64,
}

impl Ends {
    /// The ends of pages that fit a file of this size.
    pub(super) fn at(size: u64) -> Ends {
        Ends { padding: Some(size), data: size }
    }

    /// The ends of pages of which nothing is known.
    pub(super) const UNKNOWN: Ends = Ends { padding: Some(0), data: u64::MAX };

    fn join(self, other: Ends) -> Ends {
        let padding = self.padding.into_iter().chain(other.padding).min();
        Ends { padding, data: self.data.max(other.data) }
    }
}

/// The pages of one file.
#[derive(Debug, Default)]
pub(super) struct Cached {
    /// The pages from before each drop that has begun.
    dropping: Vec<(Tick, Ends)>,
    newest: Ends,
}

impl Cached {
    pub(super) fn add(&mut self, ends: Ends) {
        self.newest = self.newest.join(ends);
    }

    pub(super) fn ends(&self) -> Ends {
        self.dropping.iter().fold(self.newest, |all, (_, ends)| all.join(*ends))
    }

    pub(super) fn begin_drop(&mut self, tick: Tick) {
        let older = std::mem::take(&mut self.newest);
        if older != Ends::default() {
            self.dropping.push((tick, older));
        }
    }

    /// Ends the drop that has `begun` then. Returns the ends of its pages.
    pub(super) fn end_drop(&mut self, begun: Tick) -> Ends {
        let dropped = self.dropping.extract_if(.., |(tick, _)| *tick <= begun);
        dropped.fold(Ends::default(), |all, (_, ends)| all.join(ends))
    }
}
