//! Batches: the dirty items that a transaction takes, and their return to the clean state.
//!
//! ```text
//!               begin_batch           last advance_batch
//!      +-> Idle --------------> Copying --------------> InFlight
//!      |                           |                       |  |
//!      | step: no item left        | batch_failed          |  | batch_done
//!      +---- Ending (not durable) <+-----------------------+  |
//!      +---- Ending (durable) <-------------------------------+
//! ```
//!
//! Two bits per item record whether it was changed in the *open* generation, in the batch's
//! generation, or in both. Generations alternate between the bits.
//!
//! # Why one version of an item is enough
//!
//! The caller copies the batch's items into a run buffer between `begin_batch` and the last
//! `advance_batch`. Changes wait only during that copy ([`Wait::Batch`](super::Wait)), so it
//! captures a state between two changes, with no partial operation. From then on the copy is
//! written, sent and resent until it is acknowledged. The cache's version serves only lookups and
//! later batches, which both need the newest value. The copy is bounded by the dirty budget,
//! about 1 MiB.
//!
//! If the transaction fails permanently, its items return to the open generation. The next batch
//! takes their newest version together with all later changes, which is again a state between two
//! changes. An item deleted meanwhile becomes a tombstone, because a copied item may exist on the
//! device. So it is also harmless if the failed transaction did commit, provided that the leader
//! orders it before the next one.
//!
//! # Invariants
//!
//! * There is one batch at a time. The next can begin when `step` has processed all items of the
//!   last.
//! * An item changed after the batch began has the open generation's bit, and is still dirty
//!   when the batch is durable.
//! * After `batch_done` the batch's items count as clean, although `step` has yet to process
//!   them. It then frees tombstones and blind items; the others become ordinary clean items.

use super::index::Entry;
use super::key::{FIRST, successor};
use super::{
    BLIND, DIRTY, DIRTY_EVEN, DIRTY_ODD, ItemCache, Key, LIVE, More, PERSISTENT, Range, TOMBSTONE,
    Value, marks,
};
use crate::format::CommitNo;
use crate::mutant;

/// A generation: all changes between two batches. Numbered consecutively.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation(pub u64);

impl Generation {
    /// The bit of items changed in this generation.
    pub(super) fn bit(self) -> u8 {
        if self.0.is_multiple_of(2) { DIRTY_EVEN } else { DIRTY_ODD }
    }

    /// The bit of the generation before it.
    fn bit_before(self) -> u8 {
        self.bit() ^ DIRTY
    }
}

/// The state of the current batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// No batch.
    Idle,
    /// Its items are being copied; `next`, in slot `id`, is the first not yet copied.
    Copying { next: Key, id: u32 },
    /// Its items have been copied.
    InFlight,
    /// It has ended, and items below `next` have been processed.
    Ending { durable: Option<CommitNo>, next: Key },
}

/// The reason why no batch can begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchRefused {
    /// Nothing is dirty.
    Clean,
    /// The last batch has not ended, or [`ItemCache::step`] has not processed all its items.
    Busy,
}

/// An item of a batch.
#[derive(Clone, Copy)]
pub struct Copied<'a> {
    /// Its key.
    pub key: Key,
    /// Its value; none if it is deleted.
    pub value: Option<Value<'a>>,
}

/// The generations that have dirty items in a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dirty {
    /// The open generation, if it has items there: the next batch must become durable.
    pub open: Option<Generation>,
    /// The generation of the batch in flight, if it has items there: that must become durable.
    pub in_flight: Option<Generation>,
}

impl ItemCache<'_> {
    /// Begins a batch of all dirty items. Later changes belong to the next generation, and wait
    /// until the items have been copied.
    pub fn begin_batch(&mut self) -> Result<Generation, BatchRefused> {
        match self.phase {
            Phase::Idle => {}
            Phase::Copying { .. } | Phase::InFlight | Phase::Ending { .. } => {
                return Err(BatchRefused::Busy);
            }
        }
        let first = self.index.ceil(&FIRST, self.open.bit()).ok_or(BatchRefused::Clean)?;
        let batch = self.open;
        self.open = Generation(batch.0 + 1);
        self.phase = Phase::Copying { next: first.key, id: first.id };
        Ok(batch)
    }

    /// The next item to copy, in key order; `None` when all are copied.
    #[must_use]
    pub fn peek_batch(&self) -> Option<Copied<'_>> {
        let (key, id) = self.copying()?;
        let deleted = self.slots[id as usize].flags & TOMBSTONE != 0;
        Some(Copied { key, value: (!deleted).then(|| self.value(id)) })
    }

    /// Marks the peeked item as copied and moves to the next.
    pub fn advance_batch(&mut self) {
        let Some((key, id)) = self.copying() else {
            return;
        };
        self.slots[id as usize].flags |= PERSISTENT;
        let bit = self.open.bit_before();
        let next = successor(&key).and_then(|next| self.index.ceil(&next, bit));
        self.phase = match next {
            Some(entry) => Phase::Copying { next: entry.key, id: entry.id },
            None => Phase::InFlight,
        };
    }

    /// Records that this generation's batch is durable and contained in `root`. Returns false
    /// for an outdated reply, if that batch is not in flight.
    pub fn batch_done(&mut self, batch: Generation, root: CommitNo) -> bool {
        let in_flight = self.phase == Phase::InFlight && self.in_flight(batch);
        if in_flight {
            self.note_root(root);
            self.counters.batches += 1;
            self.phase = Phase::Ending { durable: Some(root), next: FIRST };
        }
        in_flight
    }

    /// Records that this generation's batch has failed and will not be retried unchanged. Its
    /// items stay dirty. Returns whether that batch was in progress.
    pub fn batch_failed(&mut self, batch: Generation) -> bool {
        let begun = match self.phase {
            Phase::Copying { .. } | Phase::InFlight => self.in_flight(batch),
            Phase::Idle | Phase::Ending { .. } => false,
        };
        if begun {
            self.counters.batches_failed += 1;
            self.phase = Phase::Ending { durable: None, next: FIRST };
        }
        begun
    }

    /// Processes up to `work` items of a batch that has ended.
    pub fn step(&mut self, work: u32) -> More {
        for _ in 0..work {
            let Phase::Ending { durable, next } = self.phase else {
                return More::No;
            };
            let Some(entry) = self.index.ceil(&next, self.open.bit_before()) else {
                self.phase = Phase::Idle;
                return More::No;
            };
            self.phase = Phase::Ending { durable, next: entry.key };
            self.leave_batch(&entry);
        }
        match self.phase {
            Phase::Ending { .. } => More::Yes,
            Phase::Idle | Phase::Copying { .. } | Phase::InFlight => More::No,
        }
    }

    /// The generations with dirty items in a range. All of them must be durable before a write lock
    /// on the range is released.
    #[must_use]
    pub fn dirty_in(&mut self, range: &Range) -> Dirty {
        let open = self.first_in(range, self.open.bit()).is_some();
        let before = self.first_in(range, self.open.bit_before()).is_some();
        let batch = Generation(self.open.0 - 1);
        match self.phase {
            Phase::Idle | Phase::Ending { durable: Some(_), .. } => {
                Dirty { open: open.then_some(self.open), in_flight: None }
            }
            Phase::Copying { .. } | Phase::InFlight => {
                Dirty { open: open.then_some(self.open), in_flight: before.then_some(batch) }
            }
            Phase::Ending { durable: None, .. } => {
                Dirty { open: (open || before).then_some(self.open), in_flight: None }
            }
        }
    }

    /// Removes an item from the batch that has ended, if it belongs to it.
    pub(super) fn leave_batch(&mut self, entry: &Entry) {
        let (bit, open) = (self.open.bit_before(), self.open.bit());
        let Phase::Ending { durable, .. } = self.phase else {
            return;
        };
        // Decide by the index marks, to avoid waiting for the slot's cache line.
        if entry.marks & bit == 0 {
            return;
        }
        let slot = &mut self.slots[entry.id as usize];
        slot.flags &= !bit;
        let Some(root) = durable else {
            slot.flags |= open;
            self.index.mark(&entry.key, entry.marks & !bit | open);
            return;
        };
        if entry.marks & open != 0 {
            self.index.mark(&entry.key, entry.marks & !bit);
            return;
        }
        let left = entry.marks & !bit;
        mutant!(WriteOnlyItemsKept => slot.flags &= !BLIND);
        mutant!(WriteOnlyItemsKept => let left = marks(slot.flags));
        self.dirty_items -= 1;
        self.dirty_chunks -= self.chunks(entry.id);
        self.expire_fills_under(&entry.key, root);
        if left & LIVE == 0 {
            self.free_slot(&entry.key, entry.id);
        } else {
            self.index.mark(&entry.key, left);
            self.probation.push_back(&mut self.links, entry.id);
        }
    }

    fn in_flight(&self, batch: Generation) -> bool {
        batch.0 + 1 == self.open.0
    }

    fn copying(&self) -> Option<(Key, u32)> {
        match self.phase {
            Phase::Copying { next, id } => {
                let is_there = self.slots[id as usize].key == next;
                assert!(is_there, "items do not change during the copy");
                Some((next, id))
            }
            Phase::Idle | Phase::InFlight | Phase::Ending { .. } => None,
        }
    }
}
