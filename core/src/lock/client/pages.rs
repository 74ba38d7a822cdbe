//! File pages that the kernel caches under a lock, and may dirty without notice.
//!
//! A program reads a cached page, or stores to a mapped one, without any request to the mount. So
//! the lock must stay until the kernel has written its pages back and dropped them. See
//! `docs/internals/mount/page-cache.md`.
//!
//! # Invariants
//!
//! * Pages are covered by the lock in the mode in which they were [read](super::Class::Pages). They
//!   have no TTL: the lock leaves that mode only after they are invalidated.
//! * They are invalidated once, after grace, when `readers` is 0. From then until the release no
//!   page is read, so the platform need not wait for outstanding page reads, and a busy mapping
//!   cannot retain the lock.
//! * Meanwhile all other operations use the lock as before. Invalidation writes back dirty pages,
//!   and may have to wait for any of them.

use super::{Class, Lock, LockClient, LockName, Mode, Phase};
use crate::format::Ino;
use crate::mutant;
use outrider_hal::Instant;

/// The pages under one lock.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pages {
    /// The mode that covers all of them.
    mode: Mode,
    /// Operations that are reading pages.
    readers: u32,
    /// An invalidation is in progress.
    is_invalidating: bool,
}

impl Pages {
    pub(super) const NONE: Pages = Pages { mode: Mode::Null, readers: 0, is_invalidating: false };

    pub(super) fn mode(&self) -> Mode {
        self.mode
    }

    pub(super) fn begin_read(&mut self, mode: Mode) {
        self.readers += 1;
        self.cover(mode);
    }

    fn cover(&mut self, mode: Mode) {
        if !self.mode.covers(mode) {
            self.mode = mode;
        }
    }

    pub(super) fn end_read(&mut self) {
        self.readers -= 1;
    }

    /// Records that only pages covered by `kept` remain.
    pub(super) fn retain(&mut self, kept: Mode) {
        self.is_invalidating = false;
        if !kept.covers(self.mode) {
            self.mode = kept;
        }
    }

    /// Whether there are some that `to` doesn't cover.
    pub(super) fn are_beyond(&self, to: Mode) -> bool {
        mutant!(PagesOutliveLock => return false);
        !to.covers(self.mode)
    }
}

impl Lock {
    /// If a page invalidation is due: the mode that covers the pages that may stay.
    pub(super) fn pages_due(&self) -> Option<Mode> {
        let revoke = self.revoke?;
        let is_due = revoke.phase == Phase::InvalidatePages
            && self.pages.readers == 0
            && !self.pages.is_invalidating;
        is_due.then_some(revoke.to)
    }

    /// Marks a page invalidation as started if one is due, and returns the mode that may stay.
    pub(super) fn start_page_invalidation(&mut self) -> Option<Mode> {
        let kept = self.pages_due()?;
        self.pages.is_invalidating = true;
        Some(kept)
    }
}

impl LockClient<'_> {
    /// Whether pages under the lock may be dirty. Then the lock is held for writing until they are
    /// written back.
    #[must_use]
    pub fn may_have_dirty_pages(&self, name: &LockName) -> bool {
        self.table.find(name).is_some_and(|slot| self.locks[slot as usize].pages.mode.writes())
    }

    /// Lets the lock of an inode, which is in use, cover clean pages that the kernel has kept.
    /// Returns false if it is too late for that in a revoke.
    pub fn cover_pages(&mut self, ino: Ino) -> bool {
        let Some(slot) = self.table.find(&self.lock_of(ino)) else { return false };
        let lock = &mut self.locks[slot as usize];
        if !lock.admits(Mode::Read, Class::Pages) {
            return false;
        }

        mutant!(KeptPagesNotCovered => return true);
        lock.pages.cover(Mode::Read);
        true
    }

    /// Starts to downgrade every lock under which pages may be dirty, which writes them back.
    /// Returns whether there is such a lock.
    pub fn write_back_pages(&mut self, now: Instant) -> bool {
        let mut has_any = false;
        for slot in 0..self.table.slots_end() {
            let lock = &self.locks[slot as usize];
            if self.table.name(slot).is_some() && lock.pages.mode.writes() {
                has_any = true;
                if lock.revoke.is_none() && lock.requested == Mode::Null {
                    self.start_revoke(now, slot, Mode::Read, Phase::Grace { until: now });
                }
            }
        }
        has_any
    }

    pub(super) fn pages_invalidated(&mut self, now: Instant, slot: u32, kept: Mode) {
        let pages = &mut self.locks[slot as usize].pages;
        if pages.is_invalidating {
            pages.retain(kept);
            self.advance(now, slot);
            self.trim(now);
        }
    }
}
