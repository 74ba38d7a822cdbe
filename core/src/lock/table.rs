//! Slots of locks, found by name.
//!
//! A hash table with chains; both the chains and the list of free slots run through one array.
//!
//! What this module deliberately doesn't know: what is kept in a slot.

use super::LockName;
use crate::arena::{Arena, ArenaFull, LazyVec};
use crate::list::NONE;

/// Slots of locks, found by name.
pub(super) struct Table<'m> {
    /// Name of the lock in each slot.
    names: LazyVec<'m, Option<LockName>>,
    /// The slot behind each in its chain, or in the list of free slots.
    chain: LazyVec<'m, u32>,
    /// First slot of each chain; a power of two of them.
    buckets: &'m mut [u32],
    /// The first free slot below [`slots_end`](Self::slots_end).
    free: u32,
    used: u32,
}

impl<'m> Table<'m> {
    /// A table of this many slots, at least 1.
    pub(super) fn carve(arena: &mut Arena<'m>, slots: u32) -> Result<Table<'m>, ArenaFull> {
        Ok(Table {
            names: arena.lazy(slots)?,
            chain: arena.lazy(slots)?,
            buckets: arena.slice((slots / 2).next_power_of_two(), |_| NONE)?,
            free: NONE,
            used: 0,
        })
    }

    /// Frees all slots. Work: the chains, and the slots that were taken since it was done last.
    pub(super) fn clear(&mut self) {
        self.names.clear();
        self.chain.clear();
        self.buckets.fill(NONE);
        (self.free, self.used) = (NONE, 0);
    }

    pub(super) fn used(&self) -> u32 {
        self.used
    }

    pub(super) fn slots(&self) -> u32 {
        self.names.capacity() as u32
    }

    /// All slots that have been used since the table was cleared are below this one.
    pub(super) fn slots_end(&self) -> u32 {
        self.names.len() as u32
    }

    /// Name of the lock in the slot.
    pub(super) fn name(&self, slot: u32) -> Option<LockName> {
        self.names.get(slot as usize).copied().flatten()
    }

    fn bucket(&self, name: &LockName) -> usize {
        // The high bits of the product depend on all of the name's.
        let bits = self.buckets.len().trailing_zeros();
        name.hash().checked_shr(64 - bits).unwrap_or(0) as usize
    }

    pub(super) fn find(&self, name: &LockName) -> Option<u32> {
        let mut slot = self.buckets[self.bucket(name)];
        while slot != NONE {
            if self.names[slot as usize].as_ref() == Some(name) {
                return Some(slot);
            }
            slot = self.chain[slot as usize];
        }
        None
    }

    /// A slot for a lock that has none; nothing when all are taken.
    pub(super) fn insert(&mut self, name: LockName) -> Option<u32> {
        assert!(self.find(&name).is_none(), "a lock has one slot");
        let slot = match self.free {
            NONE if self.slots_end() == self.slots() => return None,
            NONE => {
                let slot = self.slots_end();
                self.names.grow_to(slot as usize + 1, || None);
                self.chain.grow_to(slot as usize + 1, || NONE);
                slot
            }
            free => {
                self.free = self.chain[free as usize];
                free
            }
        };
        let bucket = self.bucket(&name);
        self.chain[slot as usize] = self.buckets[bucket];
        self.buckets[bucket] = slot;
        self.names[slot as usize] = Some(name);
        self.used += 1;
        Some(slot)
    }

    /// Frees a slot that is taken.
    pub(super) fn remove(&mut self, slot: u32) {
        let name = self.names[slot as usize].take().expect("a slot that is taken");
        let bucket = self.bucket(&name);
        let next = self.chain[slot as usize];
        let mut at = self.buckets[bucket];
        if at == slot {
            self.buckets[bucket] = next;
        } else {
            while self.chain[at as usize] != slot {
                at = self.chain[at as usize];
            }
            self.chain[at as usize] = next;
        }
        self.chain[slot as usize] = self.free;
        self.free = slot;
        self.used -= 1;
    }
}
