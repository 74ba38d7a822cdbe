//! Which items have changed since the journal last asked.
//!
//! # Invariants
//!
//! * Each item with the flag for it is on the list. A slot on the list may have become free, or
//!   another item's: the flag tells.
//! * An item that the journal has copied is persistent, so that its deletion is a change too.
//! * None of this makes an item clean.
//!
//! What this module deliberately doesn't know: whether there is a journal.

use super::{Copied, ItemCache, Key, PERSISTENT, TOMBSTONE, UNLOGGED};
use crate::arena::{Arena, ArenaFull};
use crate::mutant::{Mutant, is_active};

/// Changed items that are remembered. More are worth a transaction.
pub const UNLOGGED_MAX: u32 = 2048;

/// The list.
pub(super) struct Unlogged<'m> {
    slots: &'m mut [u32],
    len: usize,
    is_overflown: bool,
}

impl<'m> Unlogged<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<Unlogged<'m>, ArenaFull> {
        Ok(Unlogged { slots: arena.slice(UNLOGGED_MAX, |_| 0)?, len: 0, is_overflown: false })
    }
}

impl ItemCache<'_> {
    /// Edits applied so far: tells of two moments which has seen more changes.
    #[must_use]
    pub fn edits(&self) -> u64 {
        self.counters.edits
    }

    /// Puts the keys of the items that have changed since the last call into `keys`, in any order,
    /// and says how many they are. None: they are too many, and forgotten all the same.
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
        let is_overflown = core::mem::take(&mut self.unlogged.is_overflown);
        (!is_overflown && count <= keys.len()).then_some(count)
    }

    /// The dirty item of this key, to be copied into the journal.
    pub fn log(&mut self, key: &Key) -> Option<Copied<'_>> {
        let id = self.index.find(key)?.id;
        let flags = &mut self.slots[id as usize].flags;
        if !is_active(Mutant::LoggedTombstoneDropped) {
            *flags |= PERSISTENT;
        }
        let is_deleted = *flags & TOMBSTONE != 0;
        Some(Copied { key: *key, value: (!is_deleted).then(|| self.value(id)) })
    }

    /// The item in this slot has changed.
    pub(super) fn note_unlogged(&mut self, id: u32) {
        let (flags, list) = (&mut self.slots[id as usize].flags, &mut self.unlogged);
        match list.slots.get_mut(list.len) {
            _ if *flags & UNLOGGED != 0 => {}
            Some(place) => (*place, *flags, list.len) = (id, *flags | UNLOGGED, list.len + 1),
            None => list.is_overflown = true,
        }
    }
}
