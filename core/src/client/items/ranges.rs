//! The known ranges: an ordered, bounded set of key ranges that neither overlap nor adjoin.
//!
//! # Invariants
//!
//! * At least one uncovered key lies between two ranges: adjacent ranges are merged.
//! * Dropping a range is always safe, so a full set evicts the least recently used one.

use super::index::Index;
use super::key::{FIRST, Key, LAST, predecessor, successor};
use crate::arena::{Arena, ArenaFull, LazyVec};
use crate::list::{Link, List};

/// The single mark of all index entries.
const ANY: u8 = 1;

/// Keys from `first` to `last`, both included.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    /// The lowest key.
    pub first: Key,
    /// The highest key.
    pub last: Key,
}

impl Range {
    /// Whether the range contains the key.
    #[must_use]
    pub fn contains(&self, key: &Key) -> bool {
        self.first <= *key && *key <= self.last
    }

    /// Whether the ranges have a key in common.
    #[must_use]
    pub fn overlaps(&self, other: &Range) -> bool {
        self.first <= other.last && other.first <= self.last
    }
}

/// The set.
pub(super) struct Ranges<'m> {
    index: Index<'m>,
    slots: LazyVec<'m, Range>,
    links: LazyVec<'m, Link>,
    used: List,
    /// The first free slot; `next_free` links the rest.
    free: u32,
    next_free: LazyVec<'m, u32>,
    evicted: u64,
}

impl<'m> Ranges<'m> {
    /// Allocates a set of up to `count` ranges.
    pub(super) fn carve(arena: &mut Arena<'m>, count: u32) -> Result<Ranges<'m>, ArenaFull> {
        Ok(Ranges {
            index: Index::carve(arena, count)?,
            slots: arena.lazy(count)?,
            links: arena.lazy(count)?,
            next_free: arena.lazy(count)?,
            used: List::EMPTY,
            free: 0,
            evicted: 0,
        })
    }

    /// Number of ranges.
    pub(super) fn len(&self) -> u32 {
        self.used.len()
    }

    /// Number of ranges evicted for lack of slots.
    pub(super) fn evicted(&self) -> u64 {
        self.evicted
    }

    fn find_id(&mut self, key: &Key) -> Option<u32> {
        let id = self.index.floor(key, ANY)?.id;
        (self.slots[id as usize].last >= *key).then_some(id)
    }

    /// The range that contains the key.
    pub(super) fn find(&mut self, key: &Key) -> Option<Range> {
        self.find_id(key).map(|id| self.slots[id as usize])
    }

    /// The range that contains the key, which is marked as recently used.
    pub(super) fn touch(&mut self, key: &Key) -> Option<Range> {
        let id = self.find_id(key)?;
        self.used.move_to_back(&mut self.links, id);
        Some(self.slots[id as usize])
    }

    /// The uncovered interval around an uncovered key.
    pub(super) fn gap(&mut self, key: &Key) -> Range {
        let (before, after) = self.index.around(key);
        let before = before.map(|entry| self.slots[entry.id as usize].last);
        let after = after.map(|entry| entry.key);
        let first = before.and_then(|last| successor(&last)).unwrap_or(FIRST);
        let last = after.and_then(|first| predecessor(&first)).unwrap_or(LAST);
        Range { first, last }
    }

    /// Adds a range and marks it as recently used.
    pub(super) fn add(&mut self, range: Range) {
        let Range { mut first, mut last } = range;
        // Merge all ranges that overlap or adjoin the new one.
        let reach = successor(&last).unwrap_or(LAST);
        while let Some(entry) = self.index.floor(&reach, ANY) {
            let old = self.slots[entry.id as usize];
            if successor(&old.last).is_some_and(|after| after < first) {
                break;
            }
            if old.first <= first && old.last >= last {
                self.used.move_to_back(&mut self.links, entry.id);
                return;
            }
            if old.first <= first {
                // The common case, a fill in progress: the range grows in place.
                self.slots[entry.id as usize].last = last;
                self.used.move_to_back(&mut self.links, entry.id);
                return;
            }
            last = last.max(old.last);
            first = first.min(old.first);
            self.release(entry.id);
        }
        self.insert(Range { first, last });
    }

    /// Removes the keys of a range. Remainders keep their LRU position, except the upper half of a
    /// split range, which takes a new slot and becomes the most recent.
    pub(super) fn subtract(&mut self, range: &Range) {
        while let Some(entry) = self.index.floor(&range.last, ANY) {
            let old = self.slots[entry.id as usize];
            if old.last < range.first {
                return;
            }
            let below = predecessor(&range.first).filter(|last| *last >= old.first);
            let above = successor(&range.last).filter(|first| *first <= old.last);
            match (below, above) {
                (None, None) => self.release(entry.id),
                (Some(last), None) => self.slots[entry.id as usize].last = last,
                (None, Some(first)) => {
                    self.index.remove(&old.first);
                    self.slots[entry.id as usize].first = first;
                    self.index.insert(&first, ANY, entry.id);
                }
                (Some(last), Some(first)) => {
                    self.slots[entry.id as usize].last = last;
                    self.insert(Range { first, last: old.last });
                }
            }
        }
    }

    /// Inserts a range that adjoins no other, evicting the least recently used one if no slot is
    /// free.
    fn insert(&mut self, range: Range) {
        if self.free as usize == self.slots.capacity()
            && let Some(oldest) = self.used.front()
        {
            self.release(oldest);
            self.evicted += 1;
        }
        let id = self.free;
        self.slots.grow_to(id as usize + 1, || range);
        self.links.grow_to(id as usize + 1, || Link::FREE);
        self.next_free.grow_to(id as usize + 1, || id + 1);
        self.free = self.next_free[id as usize];
        self.slots[id as usize] = range;
        self.index.insert(&range.first, ANY, id);
        self.used.push_back(&mut self.links, id);
    }

    /// Removes all ranges.
    pub(super) fn clear(&mut self) {
        while let Some(oldest) = self.used.front() {
            self.release(oldest);
        }
    }

    fn release(&mut self, id: u32) {
        self.index.remove(&self.slots[id as usize].first).expect("each range is in the index");
        self.used.remove(&mut self.links, id);
        self.next_free[id as usize] = self.free;
        self.free = id;
    }

    /// The first range that begins at or after the key.
    #[cfg(test)]
    pub(super) fn next(&mut self, key: &Key) -> Option<Range> {
        self.index.ceil(key, ANY).map(|entry| self.slots[entry.id as usize])
    }
}
