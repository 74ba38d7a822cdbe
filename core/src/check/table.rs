//! A fixed-capacity, append-only table in arena memory that records overflow.

use crate::arena::{Arena, ArenaFull};
use core::ops::{Deref, DerefMut};

/// The table. Dereferences to a slice of its entries.
pub(super) struct Table<'m, T> {
    slots: &'m mut [T],
    len: usize,
    is_full: bool,
}

impl<'m, T: Copy> Table<'m, T> {
    /// Carves an empty table for up to `count` entries. `blank` only initializes the memory.
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        count: u32,
        blank: T,
    ) -> Result<Table<'m, T>, ArenaFull> {
        Ok(Table { slots: arena.slice(count, |_| blank)?, len: 0, is_full: false })
    }

    pub(super) fn clear(&mut self) {
        (self.len, self.is_full) = (0, false);
    }

    /// Appends an entry, or records an overflow if the table is full.
    pub(super) fn push(&mut self, value: T) {
        match self.slots.get_mut(self.len) {
            Some(slot) => {
                *slot = value;
                self.len += 1;
            }
            None => self.is_full = true,
        }
    }

    /// Whether the table overflowed.
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }
}

impl<T> Deref for Table<'_, T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.slots[..self.len]
    }
}

impl<T> DerefMut for Table<'_, T> {
    fn deref_mut(&mut self) -> &mut [T] {
        &mut self.slots[..self.len]
    }
}
