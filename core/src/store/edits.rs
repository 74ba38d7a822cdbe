//! A request's changes to the trees, described once. All are planned first, and then all are
//! applied.
//!
//! ```text
//! let mut edits = store.edits();
//! edits.delete(old);                  // any number of keys, of any trees
//! edits.insert(new, value);
//! edits.free(&extents);               // a list of freed extents
//! store.make(&edits, pins)?;          // all of them, or none
//! ```
//!
//! # Invariants
//!
//! * Planning and applying walk the same list, so they cover the same keys.
//! * A key's type determines its tree, unless it is given as a [`TreeKey`].
//! * At most one extent is allocated or freed: see [`crate::alloc`].
//! * The runs in each level and the freed lists of the open commit are counted only here.

use super::trees::Trees;
use crate::alloc::Replacement;
use crate::block::{Cache, Pins, Plan, Reservation};
use crate::btree::{Edit, Tree, UPDATES_MAX};
use crate::error::Stop;
use crate::format::extent::Extent;
use crate::format::records::{
    BlockKey, ClientKey, FreedKey, LoanKey, ManifestKey, OpenSeqKey, QuarantineKey,
};
use crate::format::snapshots::SnapshotKey;
use crate::format::wire::message::PoolPartRecord;
use crate::lsm::manifest::{Change, count_edit};
use heapless::Vec;
use zerocopy::IntoBytes;

/// A key together with its tree.
#[derive(Debug, Clone, Copy)]
pub enum TreeKey {
    /// In the manifest.
    Manifest(ManifestKey),
    /// In the tree of clients.
    Clients(ClientKey),
    /// In the tree of loans.
    Loans(LoanKey),
    /// In the tree of open transactions.
    OpenSeqs(OpenSeqKey),
    /// In the tree of freed extents.
    Freed(FreedKey),
    /// In the tree of quarantined extents.
    Quarantine(QuarantineKey),
    /// In the queue of additions and drops.
    References(FreedKey),
    /// In the table of shared blocks.
    Shared(BlockKey),
    /// In the tree of snapshots.
    Snapshots(SnapshotKey),
    /// In the manifest that is being copied or removed.
    Working(ManifestKey),
}

impl TreeKey {
    fn key(&self) -> &[u8] {
        match self {
            TreeKey::Manifest(key) | TreeKey::Working(key) => key.as_bytes(),
            TreeKey::Snapshots(key) => key.as_bytes(),
            TreeKey::Clients(key) => key.as_bytes(),
            TreeKey::Loans(key) => key.as_bytes(),
            TreeKey::OpenSeqs(key) => key.as_bytes(),
            TreeKey::Freed(key) | TreeKey::References(key) => key.as_bytes(),
            TreeKey::Shared(key) => key.as_bytes(),
            TreeKey::Quarantine(key) => key.as_bytes(),
        }
    }

    fn tree<'t>(&self, trees: &'t mut Trees) -> &'t mut Tree {
        match self {
            TreeKey::Manifest(_) => &mut trees.manifest,
            TreeKey::Clients(_) => &mut trees.clients,
            TreeKey::Loans(_) => &mut trees.loans,
            TreeKey::OpenSeqs(_) => &mut trees.open_seqs,
            TreeKey::Freed(_) => &mut trees.freed,
            TreeKey::Quarantine(_) => &mut trees.quarantine,
            TreeKey::References(_) => &mut trees.references,
            TreeKey::Shared(_) => &mut trees.shared,
            TreeKey::Snapshots(_) => &mut trees.snapshots,
            TreeKey::Working(_) => &mut trees.working,
        }
    }
}

/// The change to the free space.
#[derive(Debug, Clone, Copy, Default)]
enum Space {
    #[default]
    Unchanged,
    /// This part of a free extent is allocated.
    Taken {
        whole: Extent,
        part: Extent,
    },
    Given(Extent),
}

/// A set of changes that are applied atomically. See the module.
#[derive(Default)]
pub struct Edits<'a> {
    space: Space,
    keys: Vec<(TreeKey, Edit<'a>), { UPDATES_MAX as usize }>,
    /// The key of the next freed list. `None` if the edits cannot [free](Edits::free) extents.
    next_freed: Option<FreedKey>,
    freed_blocks: u64,
    queued_references: u64,
}

impl<'a> Edits<'a> {
    /// An empty set. `next_freed` is the key of the open commit's next freed list.
    #[must_use]
    pub fn new(next_freed: FreedKey) -> Edits<'a> {
        Edits { next_freed: Some(next_freed), ..Edits::default() }
    }

    /// Inserts a key, which must not exist.
    pub fn insert(&mut self, key: impl Into<TreeKey>, value: &'a [u8]) {
        self.push(key.into(), Edit::Insert(value));
    }

    /// Replaces the value of a key, which must exist.
    pub fn replace(&mut self, key: impl Into<TreeKey>, value: &'a [u8]) {
        self.push(key.into(), Edit::Replace(value));
    }

    /// Inserts a key or replaces its value.
    pub fn put(&mut self, key: impl Into<TreeKey>, value: &'a [u8]) {
        self.push(key.into(), Edit::Put(value));
    }

    /// Deletes a key, which must exist.
    pub fn delete(&mut self, key: impl Into<TreeKey>) {
        self.push(key.into(), Edit::Delete);
    }

    /// Adds and removes runs in the manifest.
    pub fn change(&mut self, change: &Change<'a>) {
        for (key, edit) in change.edits() {
            self.push(key.into(), edit);
        }
    }

    /// Adds a freed list with these ascending extents to the open commit. Returns the list's key.
    pub fn free(&mut self, extents: &'a [Extent]) -> FreedKey {
        let key = self.next_list();
        self.insert(key, extents.as_bytes());
        self.freed_blocks += extents.iter().map(Extent::len).sum::<u64>();
        key
    }

    /// Appends a list of additions and drops to the queue of references.
    pub fn queue(&mut self, list: &'a [PoolPartRecord]) {
        let key = self.next_list();
        self.insert(TreeKey::References(key), list.as_bytes());
        self.queued_references += list.len() as u64;
    }

    fn next_list(&mut self) -> FreedKey {
        let next = self.next_freed.as_mut().expect("the next list's key is known");
        let key = *next;
        next.part = (key.part.get() + 1).into();
        key
    }

    /// Allocates `part` of the free extent `whole`, which was found in the same attempt.
    pub fn take(&mut self, whole: Extent, part: Extent) {
        assert!(matches!(self.space, Space::Unchanged), "one extent at a time");
        self.space = Space::Taken { whole, part };
    }

    /// Adds an extent to the free trees. Applying fails with
    /// [`Error::Exists`](crate::error::Error::Exists) if part of it is already free.
    pub fn give(&mut self, extent: Extent) {
        assert!(matches!(self.space, Space::Unchanged), "one extent at a time");
        self.space = Space::Given(extent);
    }

    /// Like [`give`](Self::give), for an extent that was on no freed list.
    pub fn give_unlisted(&mut self, extent: Extent) {
        self.give(extent);
        self.freed_blocks += extent.len();
    }

    /// Cancels the change to the free space.
    pub fn cancel_give(&mut self) {
        self.space = Space::Unchanged;
    }

    fn push(&mut self, place: TreeKey, edit: Edit<'a>) {
        self.keys.push((place, edit)).expect("at most UPDATES_MAX edits");
    }

    /// The number of freed lists of the open commit, including those of these edits.
    pub(super) fn freed_lists(&self) -> Option<u32> {
        self.next_freed.map(|next| next.part.get())
    }

    /// The blocks in the freed lists after these edits, given the number `before` them.
    pub(super) fn count_freed(&self, before: u64) -> u64 {
        let entered = if let Space::Given(extent) = self.space { extent.len() } else { 0 };
        (before + self.freed_blocks).saturating_sub(entered)
    }

    /// Plans all edits, reserves the blocks that they need, and applies them. A failure changes
    /// nothing.
    pub(super) fn make(
        &self,
        trees: &mut Trees,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<(), Stop> {
        self.make_once(trees, cache, pins, |cache, plan, pins| cache.reserve(plan, pins))
    }

    /// Like [`make`](Self::apply), but may use the margin reserved for finalizing the commit.
    pub(super) fn make_closing(
        &self,
        trees: &mut Trees,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<(), Stop> {
        self.make_once(trees, cache, pins, |cache, plan, pins| cache.reserve_closing(plan, pins))
    }

    /// Like [`make`](Self::apply), with `reserve` making the reservation.
    pub(super) fn make_once(
        &self,
        trees: &mut Trees,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
        reserve: impl FnOnce(&mut Cache<'_>, &Plan, &mut Pins<'_>) -> Result<Reservation, Stop>,
    ) -> Result<(), Stop> {
        let mut plan = cache.plan();
        let space = self.plan(trees, &mut plan, cache, pins)?;
        let mut update = reserve(cache, &plan, pins)?;
        self.apply(space, trees, &mut update, cache);
        Ok(())
    }

    fn plan(
        &self,
        trees: &mut Trees,
        plan: &mut Plan,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Option<Replacement>, Stop> {
        let space = match self.space {
            Space::Unchanged => None,
            Space::Taken { whole, part } => {
                Some(trees.free.plan_take(whole, part, plan, cache, pins)?)
            }
            Space::Given(extent) => Some(trees.free.plan_free(extent, plan, cache, pins)?),
        };
        for (place, edit) in &self.keys {
            place.tree(trees).plan_edit(place.key(), edit, plan, cache, pins)?;
        }
        Ok(space)
    }

    fn apply(
        &self,
        space: Option<Replacement>,
        trees: &mut Trees,
        update: &mut Reservation,
        cache: &mut Cache<'_>,
    ) {
        trees.queued_references = trees.queued_references.saturating_add(self.queued_references);
        if let Some(change) = space {
            trees.free.apply(&change, update, cache);
        }
        for (place, edit) in &self.keys {
            place.tree(trees).edit(place.key(), edit, update, cache);
            if let TreeKey::Manifest(key) = place {
                count_edit(key, edit, &mut trees.level_runs);
            }
        }
    }
}

impl From<ManifestKey> for TreeKey {
    fn from(key: ManifestKey) -> TreeKey {
        TreeKey::Manifest(key)
    }
}

impl From<ClientKey> for TreeKey {
    fn from(key: ClientKey) -> TreeKey {
        TreeKey::Clients(key)
    }
}

impl From<LoanKey> for TreeKey {
    fn from(key: LoanKey) -> TreeKey {
        TreeKey::Loans(key)
    }
}

impl From<OpenSeqKey> for TreeKey {
    fn from(key: OpenSeqKey) -> TreeKey {
        TreeKey::OpenSeqs(key)
    }
}

impl From<FreedKey> for TreeKey {
    fn from(key: FreedKey) -> TreeKey {
        TreeKey::Freed(key)
    }
}

impl From<QuarantineKey> for TreeKey {
    fn from(key: QuarantineKey) -> TreeKey {
        TreeKey::Quarantine(key)
    }
}
