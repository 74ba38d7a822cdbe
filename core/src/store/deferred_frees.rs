//! Deferred frees: freed space that is withheld from reuse while readers have older roots pinned.
//!
//! ```text
//!              pinned                      the table is full, or the space is needed
//!   Nothing ----------------> Deferring --------------------------------------------------+
//!      ^                       |   ^ the pinned range changes                             |
//!      |      unpinned         |   |                                                      |
//!      +-----------------------+---+                          Nothing deferred, is_lost <-+
//! ```
//!
//! A root references nodes and runs. A node is freed by the commit that copies or drops it, and a
//! run by the commit that compacts it. Without readers, commit n + 1 first reuses the nodes that
//! commit n freed, and runs are free a few commits later. With readers, whatever they may reach
//! goes onto freed lists that are registered here, and a registered list is not drained.
//!
//! # Invariants
//!
//! * While `pinned` is set, no block is overwritten that a root of a commit from `since` to `upto`
//!   references.
//! * What the root of commit c references is freed by a commit after c, and is a node of version c
//!   or less, or a run whose id was assigned by then. All other space is reused as usual. The
//!   deferred space is therefore bounded by what the pinned roots reference, however much is
//!   written meanwhile, plus the runs that share a list with it.
//! * This state is not durable. When the term ends, the deferred lists become ordinary ones.
//! * All pins are lost at once when the table is full, when a commit would have less than its
//!   minimum reserve without the deferred space, or when no other space is free.

use crate::arena::{Arena, ArenaFull};
use crate::format::extent::Extent;
use crate::format::records::FreedKey;
use crate::format::{CommitNo, RunId};
use crate::mutant;

/// The maximum number of deferred lists: as many as can be drained within the age limit of a list,
/// after the last reader has ended.
pub const LISTS_MAX: u32 = 512;

/// The roots and runs that readers may reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PinnedRange {
    /// The oldest pinned commit. What it and earlier commits freed is in no pinned root.
    pub since: CommitNo,
    /// The newest pinned commit; the maximum value while a reader has not chosen its root.
    pub upto: CommitNo,
    /// Runs with a lower id than this are pinned.
    pub runs: RunId,
}

/// A freed list that is not drained.
#[derive(Debug, Clone, Copy, Default)]
struct DeferredList {
    commit: u64,
    part: u32,
    blocks: u64,
}

impl DeferredList {
    fn key(&self) -> (u64, u32) {
        (self.commit, self.part)
    }
}

/// The deferred lists, and the pinned range that they serve.
pub struct DeferredFrees<'m> {
    pinned: Option<PinnedRange>,
    /// In key order.
    lists: &'m mut [DeferredList],
    len: usize,
    /// The total blocks of all lists.
    blocks: u64,
    /// The pins were dropped.
    is_lost: bool,
    /// The key of the first list that was released and not yet reported.
    released: Option<FreedKey>,
}

impl<'m> DeferredFrees<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<DeferredFrees<'m>, ArenaFull> {
        Ok(DeferredFrees {
            pinned: None,
            lists: arena.slice(LISTS_MAX, |_| DeferredList::default())?,
            len: 0,
            blocks: 0,
            is_lost: false,
            released: None,
        })
    }

    /// Clears all state at the end of a term.
    pub(super) fn reset(&mut self) {
        (self.pinned, self.len, self.blocks) = (None, 0, 0);
        (self.is_lost, self.released) = (false, None);
    }

    /// Sets the pinned range, and releases the lists that it no longer covers.
    pub(super) fn set_pinned(&mut self, pinned: Option<PinnedRange>) {
        self.pinned = pinned;
        let since = pinned.map_or(u64::MAX, |pinned| pinned.since.0);
        let over = self.deferred().partition_point(|list| list.commit <= since);
        if let Some(first) = self.deferred()[..over].first().copied() {
            let first = FreedKey { commit: first.commit.into(), part: first.part.into() };
            // An earlier release that has not been reported has a lower key.
            self.released.get_or_insert(first);
        }
        self.lists.copy_within(over..self.len, 0);
        self.len -= over;
        self.blocks = self.deferred().iter().map(|list| list.blocks).sum();
    }

    /// Drops all pins and releases all lists, although readers are active.
    pub(crate) fn drop_pins(&mut self) {
        if self.pinned.is_some() {
            self.set_pinned(None);
            self.is_lost = true;
        }
    }

    /// Whether the pins were dropped since the last call. If so, no reader's pin is valid.
    pub(crate) fn take_lost(&mut self) -> bool {
        core::mem::take(&mut self.is_lost)
    }

    /// The first list released since the last call.
    pub(crate) fn take_released(&mut self) -> Option<FreedKey> {
        self.released.take()
    }

    /// The highest version of the nodes that must be deferred if `commit` frees them; 0 for none.
    #[must_use]
    pub(super) fn version(&self, commit: CommitNo) -> u64 {
        self.pinned_before(commit).map_or(0, |pinned| pinned.upto.0)
    }

    /// Whether the list must be deferred on which `commit` frees these runs.
    #[must_use]
    pub(crate) fn is_any_pinned(
        &self,
        commit: CommitNo,
        mut runs: impl Iterator<Item = RunId>,
    ) -> bool {
        self.pinned_before(commit).is_some_and(|pinned| runs.any(|run| run < pinned.runs))
    }

    /// The pinned range, if it applies to what `commit` frees.
    fn pinned_before(&self, commit: CommitNo) -> Option<PinnedRange> {
        mutant!(PinIgnored => return None);
        self.pinned.filter(|pinned| pinned.since < commit)
    }

    /// The blocks in all deferred lists.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        self.blocks
    }

    /// Whether the table has no room for another list.
    #[must_use]
    pub(super) fn is_full(&self) -> bool {
        self.len == self.lists.len()
    }

    /// Defers this list, which must be the newest.
    pub(crate) fn defer(&mut self, key: &FreedKey, extents: &[Extent]) {
        if self.pinned.is_none() {
            return;
        }
        if self.is_full() {
            return self.drop_pins();
        }
        let blocks = extents.iter().map(Extent::len).sum();
        let list = DeferredList { commit: key.commit.get(), part: key.part.get(), blocks };
        assert!(
            self.deferred().last().is_none_or(|last| last.key() < list.key()),
            "list keys must increase"
        );
        self.lists[self.len] = list;
        self.len += 1;
        self.blocks += blocks;
    }

    /// Whether this list is deferred.
    #[must_use]
    pub(crate) fn is_deferred(&self, key: &FreedKey) -> bool {
        let key = (key.commit.get(), key.part.get());
        self.deferred().binary_search_by_key(&key, DeferredList::key).is_ok()
    }

    fn deferred(&self) -> &[DeferredList] {
        &self.lists[..self.len]
    }
}
