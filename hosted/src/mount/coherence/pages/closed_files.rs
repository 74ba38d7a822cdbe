//! The pages of closed files, which outlast their lock.
//!
//! One lock covers 1024 files. If a revoke dropped the pages of all, a write to one file would cost
//! every other host the pages of its neighbours. But no program reaches a closed file's pages
//! without an OPEN. So a revoke leaves them *uncovered*, and the next open decides: the client
//! proves that the file is unchanged, or the pages are dropped.
//!
//! See "Closed files" in `docs/internals/mount/page-cache.md`.
//!
//! # Invariants
//!
//! * A file counts as open from the arrival of its OPEN. So no revoke passes between the client's
//!   proof and the reply.
//! * Stale pages are dropped by a notification, before the reply. If the opener's kernel dropped
//!   them, a second opener could overtake it.
//! * Pages that may be dirty are never uncovered.

use super::{ALL, Action, InvalidationId, Pages};
use outrider_core::format::Ino;
use outrider_core::mutant;

/// With more files than this, all uncovered pages are dropped. The client remembers no more.
const UNCOVERED_MAX: usize = 1 << 18;

impl Pages {
    /// Records that an OPEN has arrived.
    pub(in crate::mount::coherence) fn begin_open(&mut self, ino: Ino) {
        self.file(ino).opening += 1;
    }

    /// Records that an OPEN has its reply.
    pub(in crate::mount::coherence) fn end_open(&mut self, ino: Ino) {
        self.file(ino).opening -= 1;
        self.remove_if_unused(ino);
    }

    /// Decides on the uncovered pages of a file that has been opened. Returns the invalidation that
    /// the reply must wait for, unless they `are_valid`.
    pub(in crate::mount::coherence) fn cover(
        &mut self,
        ino: Ino,
        are_valid: bool,
    ) -> Option<(InvalidationId, Action)> {
        mutant!(UncoveredPagesKept => let are_valid = true);
        if are_valid {
            self.cached.set_covered(ino, true);
        }
        if self.cached.is_uncovered(ino) { Some(self.drop_range(ino, ALL)) } else { None }
    }

    /// Leaves the closed ones among these files uncovered, and removes them from the list.
    pub(super) fn uncover_closed(&mut self, files: &mut Vec<Ino>) {
        files.retain(|ino| {
            let is_reachable = self.files.get(ino).is_some_and(|file| {
                mutant!(MappedFileCountsAsClosed => return file.opening > 0 || file.writing > 0);
                mutant!(OpeningFileCountsAsClosed => return !file.handles.is_empty());
                file.is_open()
            });

            let must_drop = is_reachable || self.cached.may_be_dirty(*ino);
            if !must_drop {
                self.cached.set_covered(*ino, false);
            }
            must_drop
        });
    }

    /// Whether any pages are uncovered.
    pub(in crate::mount::coherence) fn has_uncovered(&self) -> bool {
        self.cached.uncovered_count() > 0
    }

    /// Starts to drop all uncovered pages, if too many files have some.
    pub(in crate::mount::coherence) fn limit_uncovered(&mut self) -> Option<Action> {
        if self.cached.uncovered_count() > UNCOVERED_MAX { self.drop_uncovered() } else { None }
    }

    /// Starts to drop all uncovered pages, unless that is in progress.
    pub(in crate::mount::coherence) fn drop_uncovered(&mut self) -> Option<Action> {
        if !self.has_uncovered() || self.uncovered_drop.is_some_and(|id| self.is_running(id)) {
            return None;
        }

        let (id, action) = self.begin_forgetting(self.cached.uncovered(), ALL);
        self.uncovered_drop = Some(id);
        Some(action)
    }
}
