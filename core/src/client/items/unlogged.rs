//! The list of items changed since the last journal entry.
//!
//! # Invariants
//!
//! * Every item with the `UNLOGGED` flag is on the list. A listed slot may have been freed or
//!   reused, so the flag decides.
//! * An item that the journal has copied is persistent, so deleting it leaves a tombstone.
//! * Logging never makes an item clean.

use super::{Copied, ItemCache, Key, PERSISTENT, TOMBSTONE, UNLOGGED};
use crate::arena::{Arena, ArenaFull};
use crate::mutant;

/// Capacity of the list. For more changes a transaction is the better choice.
pub const UNLOGGED_MAX: u32 = 2048;

/// The list.
pub(super) struct Unlogged<'m> {
    slots: &'m mut [u32],
    len: usize,
    has_overflowed: bool,
}

impl<'m> Unlogged<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<Unlogged<'m>, ArenaFull> {
        Ok(Unlogged { slots: arena.slice(UNLOGGED_MAX, |_| 0)?, len: 0, has_overflowed: false })
    }
}

impl ItemCache<'_> {
    /// Number of edits applied so far; serves as a logical clock.
    #[must_use]
    pub fn edits(&self) -> u64 {
        self.counters.edits
    }

    /// Whether the changes since the last call of [`take_unlogged`](Self::take_unlogged) are about
    /// to exceed one journal entry.
    #[must_use]
    pub fn has_many_unlogged(&self) -> bool {
        self.unlogged.len >= UNLOGGED_MAX as usize * 3 / 4
    }

    /// Stores the keys of the items changed since the last call in `keys`, unordered, and returns
    /// their number. Returns `None` if there are too many. The list is cleared in either case.
    pub fn take_unlogged(&mut self, keys: &mut [Key]) -> Option<usize> {
        let listed = core::mem::take(&mut self.unlogged.len);
        let mut count = 0;
        for id in &self.unlogged.slots[..listed] {
            let slot = &mut self.slots[*id as usize];
            if slot.flags & UNLOGGED != 0 {
                slot.flags &= !UNLOGGED;
                if let Some(key) = keys.get_mut(count) {
                    *key = slot.key;
                }
                count += 1;
            }
        }
        let has_overflowed = core::mem::take(&mut self.unlogged.has_overflowed);
        (!has_overflowed && count <= keys.len()).then_some(count)
    }

    /// The dirty item with this key, for copying into the journal.
    pub fn log(&mut self, key: &Key) -> Option<Copied<'_>> {
        let id = self.index.find(key)?.id;
        let flags = &mut self.slots[id as usize].flags;
        let logged = *flags | PERSISTENT;
        mutant!(LoggedTombstoneDropped => let logged = *flags);
        *flags = logged;
        let is_deleted = *flags & TOMBSTONE != 0;
        Some(Copied { key: *key, value: (!is_deleted).then(|| self.value(id)) })
    }

    /// Records that the item in this slot has changed.
    pub(super) fn note_unlogged(&mut self, id: u32) {
        let (flags, list) = (&mut self.slots[id as usize].flags, &mut self.unlogged);
        match list.slots.get_mut(list.len) {
            _ if *flags & UNLOGGED != 0 => {}
            Some(place) => (*place, *flags, list.len) = (id, *flags | UNLOGGED, list.len + 1),
            None => list.has_overflowed = true,
        }
    }
}
