//! What a request changes in the trees, described once: all of it is planned, and then all is made.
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
//! * Plan and update walk the same list, so neither can have a key that the other hasn't.
//! * A key's type says which tree it belongs to.
//! * At most one extent is taken out of free space or given back: see [`crate::alloc`].
//! * Runs in each level and lists freed by the open commit are counted here and nowhere else.
//!
//! What this module deliberately doesn't know: what the records mean.

use super::trees::Trees;
use crate::alloc::Replacement;
use crate::block::{Cache, Pins, Plan, Reservation};
use crate::btree::{Edit, Tree, UPDATES_MAX};
use crate::error::Stop;
use crate::format::extent::Extent;
use crate::format::records::{
    ClientKey, FreedKey, LoanKey, ManifestKey, OpenSeqKey, QuarantineKey,
};
use crate::lsm::manifest::{Change, count_edit};
use heapless::Vec;
use zerocopy::IntoBytes;

/// A key, and with it the tree that it is in.
#[derive(Debug, Clone, Copy)]
pub enum Place {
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
}

impl Place {
    fn key(&self) -> &[u8] {
        match self {
            Place::Manifest(key) => key.as_bytes(),
            Place::Clients(key) => key.as_bytes(),
            Place::Loans(key) => key.as_bytes(),
            Place::OpenSeqs(key) => key.as_bytes(),
            Place::Freed(key) => key.as_bytes(),
            Place::Quarantine(key) => key.as_bytes(),
        }
    }

    fn tree<'t>(&self, trees: &'t mut Trees) -> &'t mut Tree {
        match self {
            Place::Manifest(_) => &mut trees.manifest,
            Place::Clients(_) => &mut trees.clients,
            Place::Loans(_) => &mut trees.loans,
            Place::OpenSeqs(_) => &mut trees.open_seqs,
            Place::Freed(_) => &mut trees.freed,
            Place::Quarantine(_) => &mut trees.quarantine,
        }
    }
}

/// What becomes of free space.
#[derive(Debug, Clone, Copy, Default)]
enum Space {
    #[default]
    Stays,
    /// This part of a free extent is taken.
    Taken {
        whole: Extent,
        part: Extent,
    },
    Given(Extent),
}

/// A description of what changes together. See the module.
#[derive(Default)]
pub struct Edits<'a> {
    space: Space,
    keys: Vec<(Place, Edit<'a>), { UPDATES_MAX as usize }>,
    /// None if nothing is to be [freed](Edits::free).
    next_freed: Option<FreedKey>,
    freed_blocks: u64,
}

impl<'a> Edits<'a> {
    /// Nothing yet. The next list of extents that the open commit frees has this key.
    #[must_use]
    pub fn new(next_freed: FreedKey) -> Edits<'a> {
        Edits { next_freed: Some(next_freed), ..Edits::default() }
    }

    /// This key is inserted, which must not be there.
    pub fn insert(&mut self, key: impl Into<Place>, value: &'a [u8]) {
        self.push(key.into(), Edit::Insert(value));
    }

    /// The value of this key is replaced, which must be there.
    pub fn replace(&mut self, key: impl Into<Place>, value: &'a [u8]) {
        self.push(key.into(), Edit::Replace(value));
    }

    /// This key is inserted, or its value replaced.
    pub fn put(&mut self, key: impl Into<Place>, value: &'a [u8]) {
        self.push(key.into(), Edit::Put(value));
    }

    /// This key is deleted, which must be there.
    pub fn delete(&mut self, key: impl Into<Place>) {
        self.push(key.into(), Edit::Delete);
    }

    /// Runs go and come.
    pub fn change(&mut self, change: &Change<'a>) {
        for (key, edit) in change.edits() {
            self.push(key.into(), edit);
        }
    }

    /// These extents, ascending, become a list of what the open commit has freed. The list's key.
    pub fn free(&mut self, extents: &'a [Extent]) -> FreedKey {
        let next = self.next_freed.as_mut().expect("the next list's key is known");
        let key = *next;
        next.part = (key.part.get() + 1).into();
        self.insert(key, extents.as_bytes());
        self.freed_blocks += extents.iter().map(Extent::len).sum::<u64>();
        key
    }

    /// `part` is taken out of the free extent `whole`, as it was found in this run.
    pub fn take(&mut self, whole: Extent, part: Extent) {
        assert!(matches!(self.space, Space::Stays), "one extent at a time");
        self.space = Space::Taken { whole, part };
    }

    /// This extent is free. [`Error::Exists`](crate::error::Error::Exists): some of it was.
    pub fn give(&mut self, extent: Extent) {
        assert!(matches!(self.space, Space::Stays), "one extent at a time");
        self.space = Space::Given(extent);
    }

    /// Free space stays as it is after all.
    pub fn give_nothing(&mut self) {
        self.space = Space::Stays;
    }

    fn push(&mut self, place: Place, edit: Edit<'a>) {
        self.keys.push((place, edit)).expect("no more than a plan may have");
    }

    /// Lists that the open commit has freed, with these.
    pub(super) fn freed_lists(&self) -> Option<u32> {
        self.next_freed.map(|next| next.part.get())
    }

    /// The blocks on the lists of freed extents after these edits, if there were so many before.
    pub(super) fn count_freed(&self, before: u64) -> u64 {
        let entered = if let Space::Given(extent) = self.space { extent.len() } else { 0 };
        (before + self.freed_blocks).saturating_sub(entered)
    }

    /// Plans it all, makes sure of what that needs, and makes it. Until then nothing has changed.
    pub(super) fn make(
        &self,
        trees: &mut Trees,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<(), Stop> {
        self.make_once(trees, cache, pins, |cache, plan, pins| cache.reserve(plan, pins))
    }

    /// As [`make`](Self::make), with what is kept back for the end of the commit.
    pub(super) fn make_closing(
        &self,
        trees: &mut Trees,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<(), Stop> {
        self.make_once(trees, cache, pins, |cache, plan, pins| cache.reserve_closing(plan, pins))
    }

    /// As [`make`](Self::make), once this has made sure of what the plan needs.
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
            Space::Stays => None,
            Space::Taken { whole, part } => {
                Some(trees.free.plan_take(whole, part, plan, cache, pins)?)
            }
            Space::Given(extent) => Some(trees.free.plan_give(extent, plan, cache, pins)?),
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
        if let Some(change) = space {
            trees.free.make(&change, update, cache);
        }
        for (place, edit) in &self.keys {
            place.tree(trees).edit(place.key(), edit, update, cache);
            if let Place::Manifest(key) = place {
                count_edit(key, edit, &mut trees.level_runs);
            }
        }
    }
}

impl From<ManifestKey> for Place {
    fn from(key: ManifestKey) -> Place {
        Place::Manifest(key)
    }
}

impl From<ClientKey> for Place {
    fn from(key: ClientKey) -> Place {
        Place::Clients(key)
    }
}

impl From<LoanKey> for Place {
    fn from(key: LoanKey) -> Place {
        Place::Loans(key)
    }
}

impl From<OpenSeqKey> for Place {
    fn from(key: OpenSeqKey) -> Place {
        Place::OpenSeqs(key)
    }
}

impl From<FreedKey> for Place {
    fn from(key: FreedKey) -> Place {
        Place::Freed(key)
    }
}

impl From<QuarantineKey> for Place {
    fn from(key: QuarantineKey) -> Place {
        Place::Quarantine(key)
    }
}
