//! Atomic changes of several items: plan, then apply.
//!
//! The cache has no rollback. So all that can go wrong, such as a lack of room or an item that is
//! not cached, is found before the first edit.
//!
//! ```text
//!   plan(edits) --> Err(Stop::Wait): park, run the operation again from the top
//!               --> Err(Stop::Fail): the operation fails, nothing has changed
//!               --> Ok(Plan) --> apply(plan, edits)
//! ```
//!
//! An operation that also changes other state plans everything first. Nothing else may touch the
//! cache between plan and apply; both happen within one call of the node.

use super::batch::Phase;
use super::fill::one_key;
use super::values::VALUE_BYTES_MAX;
use super::{BLIND, DIRTY, ItemCache, Key, Miss, Needs, PERSISTENT, TOMBSTONE, marks};
use crate::block::Chaos;
use crate::error::Error;
use crate::mutant;

/// An edit of one item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Edit<'a> {
    /// Adds an item that must not exist. The key must be known.
    Create {
        /// Its key.
        key: Key,
        /// Its value.
        value: &'a [u8],
    },
    /// Replaces the value of an item that must exist.
    Replace {
        /// Its key.
        key: Key,
        /// Its new value.
        value: &'a [u8],
    },
    /// Writes an item whether or not it exists. The key need not be known, but the item is visible.
    Put {
        /// Its key.
        key: Key,
        /// Its value.
        value: &'a [u8],
    },
    /// Removes an item that must exist.
    Delete {
        /// Its key.
        key: Key,
    },
    /// Writes an item without reading it, under a write-only lock. The key must be in no known
    /// range.
    CreateBlind {
        /// Its key.
        key: Key,
        /// Its value.
        value: &'a [u8],
    },
    /// Deletes an item in the same way.
    DeleteBlind {
        /// Its key.
        key: Key,
    },
}

impl<'a> Edit<'a> {
    /// The value that the edit writes, if any.
    #[must_use]
    pub fn value(&self) -> Option<&'a [u8]> {
        match self {
            Edit::Create { value, .. }
            | Edit::Replace { value, .. }
            | Edit::Put { value, .. }
            | Edit::CreateBlind { value, .. } => Some(value),
            Edit::Delete { .. } | Edit::DeleteBlind { .. } => None,
        }
    }
}

impl Needs {
    /// The space that these edits need.
    #[must_use]
    pub fn of(edits: &[Edit<'_>]) -> Needs {
        edits.iter().fold(Needs::default(), |needs, edit| {
            let bytes = edit.value().map_or(0, <[u8]>::len);
            assert!(bytes <= VALUE_BYTES_MAX);
            needs.plus(Needs { items: 1, value_bytes: bytes as u32 })
        })
    }
}

/// The event that an operation waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// A fill of the missing key.
    Fill(Miss),
    /// A batch to become durable, because the dirty budget is used up. The caller starts one if
    /// none is in flight.
    Durable,
    /// The end of a batch's copy phase. Changes wait for it; lookups do not.
    Batch,
}

/// The reason why an operation stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// Run the operation again from the start after this event.
    Wait(Wait),
    /// The change is impossible: [`Error::Exists`] or [`Error::NotFound`].
    Fail(Error),
}

impl From<Miss> for Stop {
    fn from(miss: Miss) -> Stop {
        Stop::Wait(Wait::Fill(miss))
    }
}

impl From<Wait> for Stop {
    fn from(wait: Wait) -> Stop {
        Stop::Wait(wait)
    }
}

/// Proof that a list of edits can be applied now.
#[derive(Debug)]
#[must_use]
pub struct Plan {
    needs: Needs,
}

impl ItemCache<'_> {
    /// Makes room for a change of this size, at most [`Limits::change`]. The room lasts until the
    /// next change or fill.
    ///
    /// This may evict clean items, in LRU order, so those that an operation has just read go last;
    /// [`plan`](Self::plan) checks the edits' preconditions afterwards. It takes one eviction per
    /// item needed, or more if the evicted values are shorter; amortized, one per item filled.
    ///
    /// [`Limits::change`]: super::Limits::change
    pub fn reserve(&mut self, needs: Needs) -> Result<(), Wait> {
        assert!(needs.fits(self.limits.change), "the change is larger than the limit for changes");
        match self.phase {
            Phase::Copying { .. } => return Err(Wait::Batch),
            Phase::Idle | Phase::InFlight | Phase::Ending { .. } => {}
        }

        let (items_max, chunks_max) = self.dirty_max;
        if self.dirty_items + needs.items > items_max
            || self.dirty_chunks + needs.chunks() > chunks_max
        {
            return Err(Wait::Durable);
        }

        // Tests evict at random, to find operations that rely on an item staying cached.
        if self.chaos.as_mut().is_some_and(Chaos::triggers) {
            let _ = self.evict();
        }
        self.make_room(needs.items, needs.chunks());
        Ok(())
    }

    /// Sets the dirty budget, capped by the limits. Returns whether it has grown.
    pub fn set_dirty_max(&mut self, items: u32, chunks: u32) -> bool {
        let limits = &self.limits;
        let items = items.min(limits.dirty_items);
        let chunks = chunks.min(limits.dirty_chunks);
        let before = core::mem::replace(&mut self.dirty_max, (items, chunks));
        items > before.0 || chunks > before.1
    }

    /// The dirty budget, in items and chunks.
    #[must_use]
    pub fn dirty_max(&self) -> (u32, u32) {
        self.dirty_max
    }

    /// Checks that all these edits can be applied in order. Their keys must differ.
    pub fn plan(&mut self, edits: &[Edit<'_>]) -> Result<Plan, Stop> {
        let needs = Needs::of(edits);
        self.reserve(needs)?;

        for edit in edits {
            match edit {
                Edit::Create { key, .. } if self.exists(key)? => {
                    return Err(Stop::Fail(Error::Exists));
                }
                Edit::Replace { key, .. } | Edit::Delete { key } if !self.exists(key)? => {
                    return Err(Stop::Fail(Error::NotFound));
                }
                Edit::Create { .. } | Edit::Replace { .. } | Edit::Delete { .. } => {}
                Edit::Put { .. } | Edit::CreateBlind { .. } | Edit::DeleteBlind { .. } => {}
            }
        }
        Ok(Plan { needs })
    }

    /// Applies the edits that were planned.
    #[expect(clippy::needless_pass_by_value, reason = "a plan is used once")]
    pub fn apply(&mut self, plan: Plan, edits: &[Edit<'_>]) {
        assert!(plan.needs == Needs::of(edits), "the edits differ from the plan");

        for edit in edits {
            match edit {
                Edit::Create { key, value } => self.create(key, value),
                Edit::Replace { key, value } => {
                    let id = self.find_live(key).expect("planned");
                    self.rewrite(id, Some(value));
                }
                Edit::Put { key, value } => self.put(key, value),
                Edit::Delete { key } => self.delete(key),
                Edit::CreateBlind { key, value } => self.write_blind(key, Some(value)),
                Edit::DeleteBlind { key } => self.write_blind(key, None),
            }
        }
        self.counters.edits += edits.len() as u64;
    }

    fn exists(&mut self, key: &Key) -> Result<bool, Miss> {
        Ok(self.lookup(key)?.is_some())
    }

    fn find_live(&mut self, key: &Key) -> Option<u32> {
        self.find(key).filter(|id| self.slots[*id as usize].flags & TOMBSTONE == 0)
    }

    fn create(&mut self, key: &Key, value: &[u8]) {
        match self.find(key) {
            Some(id) => {
                assert!(
                    self.slots[id as usize].flags & TOMBSTONE != 0,
                    "a created item must not exist"
                );
                self.rewrite(id, Some(value));
            }
            None => {
                self.add_dirty(key, 0, value);
            }
        }
    }

    fn put(&mut self, key: &Key, value: &[u8]) {
        // A run may have an older version, which a deletion must hide.
        let flags = PERSISTENT;
        mutant!(PutLeavesNoTombstone => let flags = 0);
        match self.find(key) {
            Some(id) => {
                self.slots[id as usize].flags |= flags;
                self.rewrite(id, Some(value));
            }
            None => self.add_dirty(key, flags, value),
        }
    }

    fn delete(&mut self, key: &Key) {
        let id = self.find_live(key).expect("planned");
        let slot = &self.slots[id as usize];
        if slot.flags & PERSISTENT != 0 {
            self.rewrite(id, None);
            return;
        }

        // The item never left this cache, and no run has an older version: no tombstone is needed.
        assert!(slot.flags & DIRTY != 0, "a non-persistent item is dirty");
        self.dirty_items -= 1;
        self.dirty_chunks -= self.chunks(id);
        self.free_slot(key, id);
    }

    fn write_blind(&mut self, key: &Key, value: Option<&[u8]>) {
        assert!(self.ranges.find(key).is_none(), "blind edit of a known key");
        // Any fill of this key began under an earlier lock.
        self.expire_fills(&one_key(key));

        match self.index.find(key) {
            Some(entry) => {
                let flags = self.slots[entry.id as usize].flags;
                assert!(flags & BLIND != 0, "blind edit of a known key");
                self.rewrite(entry.id, value);
            }
            None => {
                let tombstone = if value.is_none() { TOMBSTONE } else { 0 };
                self.add_dirty(key, BLIND | PERSISTENT | tombstone, value.unwrap_or(&[]));
            }
        }
    }

    fn add_dirty(&mut self, key: &Key, flags: u8, value: &[u8]) {
        let id = self.new_slot(key, flags | self.open.bit(), value);
        self.dirty_items += 1;
        self.dirty_chunks += self.chunks(id);
        self.note_unlogged(id);
    }

    /// Replaces an item's value, or makes it a tombstone.
    fn rewrite(&mut self, id: u32, value: Option<&[u8]>) {
        // The old value leaves the dirty budget, or the item enters it.
        if self.slots[id as usize].flags & DIRTY != 0 {
            self.dirty_chunks -= self.chunks(id);
        } else {
            self.dirty_items += 1;
            self.unlist(id);
        }

        let slot = &mut self.slots[id as usize];
        let tombstone = if value.is_none() { TOMBSTONE } else { 0 };
        let old_marks = marks(slot.flags);
        slot.flags = slot.flags & !TOMBSTONE | tombstone | self.open.bit();

        let value = value.unwrap_or(&[]);
        self.values.release(slot.head, slot.len);
        slot.head = self.values.store(value);
        slot.len = value.len() as u16;

        if marks(slot.flags) != old_marks {
            self.index.mark(&slot.key, marks(slot.flags));
        }
        self.dirty_chunks += self.chunks(id);
        self.note_unlogged(id);
    }
}
