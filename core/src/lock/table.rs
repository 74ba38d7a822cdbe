//! A hash table that maps lock names to slot indices.
//!
//! Collisions are chained. The hash chains and the free list share one array of links.

use super::LockName;
use crate::arena::{Arena, ArenaFull, LazyVec};
use crate::list::NONE;

/// A map from lock names to slot indices.
pub(super) struct Table<'m> {
    /// Name of the lock in each slot.
    names: LazyVec<'m, Option<LockName>>,
    /// The next slot in each slot's hash chain, or in the free list.
    chain: LazyVec<'m, u32>,
    /// First slot of each hash chain. The number of buckets is a power of two.
    buckets: &'m mut [u32],
    /// Head of the free list, which holds only slots below [`slots_end`](Self::slots_end).
    free: u32,
    used: u32,
}

impl<'m> Table<'m> {
    /// Carves a table of `slots` slots, which must be at least 1.
    pub(super) fn carve(arena: &mut Arena<'m>, slots: u32) -> Result<Table<'m>, ArenaFull> {
        Ok(Table {
            names: arena.lazy(slots)?,
            chain: arena.lazy(slots)?,
            buckets: arena.slice((slots / 2).next_power_of_two(), |_| NONE)?,
            free: NONE,
            used: 0,
        })
    }

    /// Frees all slots. The work is proportional to the buckets plus the slots used since the last
    /// call.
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

    /// Returns the name of the lock in `slot`.
    pub(super) fn name(&self, slot: u32) -> Option<LockName> {
        self.names.get(slot as usize).copied().flatten()
    }

    fn bucket(&self, name: &LockName) -> usize {
        // The high bits of the hash depend on all bits of the name.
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

    /// Assigns a slot to a lock that has none. Returns `None` if the table is full.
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

    /// Frees a slot that is in use.
    pub(super) fn remove(&mut self, slot: u32) {
        let name = self.names[slot as usize].take().expect("the slot is in use");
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
