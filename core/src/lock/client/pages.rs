//! Pages of files that somebody outside keeps under a lock, and may store into without a word.
//!
//! # Invariants
//!
//! * Pages are covered by the lock in the mode in which they were [read](super::Class::Pages). They
//!   have no time that could be over: the lock leaves that mode only when they are forgotten.
//! * They are recalled once, after grace, when nobody reads any. From then until the release none
//!   are read: the keeper need not wait for those that he has asked for, and a busy mapping doesn't
//!   keep the lock.
//! * Meanwhile all other operations use the lock as before. Forgetting writes what was stored, and
//!   may have to wait for any of them.
//!
//! What this module deliberately doesn't know: which pages, and how they are forgotten.

use super::{Lock, LockClient, LockName, Mode, Phase};
use crate::mutant::{Mutant, is_active};
use outrider_hal::Instant;

/// The pages under one lock.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pages {
    /// What covers all of them.
    mode: Mode,
    /// Operations that read some.
    readers: u32,
    /// A recall is at work.
    is_recalled: bool,
}

impl Pages {
    pub(super) const NONE: Pages = Pages { mode: Mode::Null, readers: 0, is_recalled: false };

    pub(super) fn begin_read(&mut self, mode: Mode) {
        self.readers += 1;
        if !self.mode.covers(mode) {
            self.mode = mode;
        }
    }

    pub(super) fn end_read(&mut self) {
        self.readers -= 1;
    }

    /// Only those are left that this covers.
    pub(super) fn forget(&mut self, kept: Mode) {
        self.is_recalled = false;
        if !kept.covers(self.mode) {
            self.mode = kept;
        }
    }

    /// Whether there are some that `to` doesn't cover.
    pub(super) fn are_beyond(&self, to: Mode) -> bool {
        !to.covers(self.mode) && !is_active(Mutant::PagesOutliveLock)
    }
}

impl Lock {
    /// If pages are to be recalled now: what covers those that may stay.
    pub(super) fn pages_due(&self) -> Option<Mode> {
        let revoke = self.revoke.filter(|revoke| revoke.phase == Phase::Unmapping)?;
        (self.pages.readers == 0 && !self.pages.is_recalled).then_some(revoke.to)
    }

    /// The same, and they are being recalled.
    pub(super) fn recall_pages(&mut self) -> Option<Mode> {
        self.pages_due().inspect(|_| self.pages.is_recalled = true)
    }
}

impl LockClient<'_> {
    /// Whether something may have been stored into pages under the lock. Then it is held for
    /// writing, and stays until that is written.
    #[must_use]
    pub fn has_stores(&self, name: &LockName) -> bool {
        self.table.find(name).is_some_and(|slot| self.locks[slot as usize].pages.mode.writes())
    }

    pub(super) fn pages_forgotten(&mut self, now: Instant, slot: u32, kept: Mode) {
        let pages = &mut self.locks[slot as usize].pages;
        if pages.is_recalled {
            pages.forget(kept);
            self.advance(now, slot);
            self.trim(now);
        }
    }
}
