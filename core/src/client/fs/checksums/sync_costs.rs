//! The files whose overwrites have paid for the removal of a checksum.
//!
//! A *margin* saves later syncs, but must be read first, and leaves its data unprotected. A
//! redirected overwrite needs no sync of its own, so a margin would save nothing. A file therefore
//! has to *earn* each margin: by a write that waits for a removal, or by an fsync that has to make
//! a redirect durable where a flush would have sufficed.
//!
//! These records decide only speed and protection, so the oldest may be dropped at any time.

use crate::format::Ino;
use heapless::Vec;

/// As many files as can be pending.
const FILES_MAX: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cost {
    /// A write was redirected to save a sync. An fsync would pay for that.
    Deferred,
    /// The file has earned a margin.
    Paid,
}

/// The costs since each file's last margin, oldest first.
#[derive(Debug, Default)]
pub(in crate::client::fs) struct SyncCosts(Vec<(Ino, Cost), FILES_MAX>);

impl SyncCosts {
    /// A write to this pending file is redirected, although its blocks are not shared.
    pub(in crate::client::fs) fn on_redirect(&mut self, ino: Ino) {
        if self.position(ino).is_none() {
            self.add(ino, Cost::Deferred);
        }
    }

    /// A change of its data waits until this file is no longer pending.
    pub(in crate::client::fs) fn on_wait(&mut self, ino: Ino) {
        match self.position(ino) {
            Some(at) => self.0[at].1 = Cost::Paid,
            None => self.add(ino, Cost::Paid),
        }
    }

    /// A program syncs this file.
    pub(in crate::client::fs) fn on_fsync(&mut self, ino: Ino) {
        if let Some(at) = self.position(ino) {
            self.0[at].1 = Cost::Paid;
        }
    }

    pub(super) fn has_earned_margin(&self, ino: Ino) -> bool {
        self.0.contains(&(ino, Cost::Paid))
    }

    /// The file has got its margin.
    pub(super) fn on_margin(&mut self, ino: Ino) {
        self.0.retain(|(file, _)| *file != ino);
    }

    fn position(&self, ino: Ino) -> Option<usize> {
        self.0.iter().rposition(|(file, _)| *file == ino)
    }

    fn add(&mut self, ino: Ino, cost: Cost) {
        if self.0.is_full() {
            self.0.remove(0);
        }
        self.0.push((ino, cost)).expect("an entry was removed");
    }
}
