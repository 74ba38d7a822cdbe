//! Eviction of clean items, and its effect on known ranges.
//!
//! Clean items are on two LRU lists. Filled items start on *probation*; items that an operation
//! uses are *protected*. The victim is the oldest item on probation, or else the oldest protected
//! one, so a long scan evicts its own items before the working set (segmented LRU: Karedla, Love,
//! Wherry 1994).
//!
//! A victim inside a known range is evicted with a *window* of clean neighbours, because each hole
//! in a range costs a range slot. The hole spans only the keys from the window's first item to its
//! last, and extends to the end of the range only if no item is left there. The rest of the range
//! stays known.
//!
//! A hole among the entries of a large directory would be the first of many. Such a directory is
//! tracked in [`evicted_names`] from then on, and its entries are removed from the known ranges.
//!
//! [`evicted_names`]: super::evicted_names
//!
//! # Invariants
//!
//! * Protected items leave a quarter of the clean slots and chunks to probation, unless one
//!   operation's reads need more. Otherwise a fill would evict its own items as it inserts them.
//! * Dirty items are on no list. A dirty or protected item ends a window.
//! * An eviction removes at least one item, and examines at most [`WINDOW`] + 1 in each direction.
//! * Splitting a range never exceeds the range slots: the least recently used range is evicted, and
//!   its items stay cached outside every range.

use super::index::Entry;
use super::key::{predecessor, successor};
use super::ranges::Range;
use super::{ANY, DIRTY, ItemCache, Key, PROTECTED};

/// Maximum number of neighbours evicted on each side of a victim.
const WINDOW: u32 = 16;

/// Limits a window to this fraction (1/n) of the clean items, so that a small cache does not lose
/// freshly filled items at once.
const WINDOW_PART: u32 = 64;

impl ItemCache<'_> {
    /// Evicts until this much is free. The caller guarantees that there are enough clean items.
    pub(super) fn make_room(&mut self, items: u32, chunks: u32) {
        while !self.has_room(items, chunks) {
            assert!(self.evict(), "the limits leave enough clean items");
        }
    }

    fn has_room(&self, items: u32, chunks: u32) -> bool {
        self.free_count >= items && self.values.free_count() >= chunks
    }

    /// Marks a clean item as recently used.
    pub(super) fn touch(&mut self, id: u32) {
        let slot = &mut self.slots[id as usize];
        if slot.flags & DIRTY != 0 {
            return;
        }
        if slot.flags & PROTECTED != 0 {
            self.protected.move_to_back(&mut self.links, id);
            return;
        }
        slot.flags |= PROTECTED;
        self.probation.remove(&mut self.links, id);
        self.protected.push_back(&mut self.links, id);
        self.protected_chunks += self.chunks(id);
        while self.protected.len() > self.limits.clean_items() / 4 * 3
            || self.protected_chunks > self.protected_chunks_max
        {
            let oldest = self.protected.front().expect("it is not empty");
            self.unlist(oldest);
            self.probation.push_back(&mut self.links, oldest);
        }
    }

    /// Takes a clean item off its list.
    pub(super) fn unlist(&mut self, id: u32) {
        let slot = &mut self.slots[id as usize];
        if slot.flags & PROTECTED == 0 {
            return self.probation.remove(&mut self.links, id);
        }
        slot.flags &= !PROTECTED;
        self.protected.remove(&mut self.links, id);
        self.protected_chunks -= self.chunks(id);
    }

    /// Evicts one victim and its window. Returns false if there is no clean item.
    pub(super) fn evict(&mut self) -> bool {
        let Some(victim) = self.probation.front().or(self.protected.front()) else {
            return false;
        };
        self.evicted_names.clear_if_full();
        let key = self.slots[victim as usize].key;
        let Some(range) = self.ranges.find(&key) else {
            self.evict_item(&key, victim);
            return true;
        };
        let (first, bound_first) = self.window_first(&key, &range);
        let (last, bound_last) = self.window_last(&key, &range);
        let hole = Range { first: bound_first, last: bound_last };
        let is_inside = hole == Range { first, last };
        let tracked = if is_inside { self.evicted_names.track(&range, &hole) } else { None };
        self.ranges.subtract(&tracked.unwrap_or(hole));
        let mut item = (key, victim);
        if first < last {
            item = self.item_from(&first);
        }
        loop {
            self.evict_item(&item.0, item.1);
            if item.0 == last {
                return true;
            }
            item = self.item_from(&item.0);
        }
    }

    fn evict_item(&mut self, key: &Key, id: u32) {
        self.evicted_names.on_evicted(key);
        self.drop_item(key, id);
        self.counters.items_evicted += 1;
    }

    /// The first remaining item of a window, from this key on.
    fn item_from(&mut self, key: &Key) -> (Key, u32) {
        let entry = self.index.ceil(key, ANY).expect("a window ends with an item");
        (entry.key, entry.id)
    }

    fn window_size(&self) -> u32 {
        (self.limits.clean_items() / WINDOW_PART).min(WINDOW)
    }

    /// Searches down from a victim. Returns its window's first item and the first key of the hole.
    fn window_first(&mut self, key: &Key, range: &Range) -> (Key, Key) {
        let mut first = *key;
        for taken in 0..=self.window_size() {
            let before = predecessor(&first).and_then(|before| self.index.floor(&before, ANY));
            let Some(entry) = before.filter(|entry| entry.key >= range.first) else {
                return (first, range.first);
            };
            if taken == self.window_size() || self.ends_window(&entry) {
                break;
            }
            first = entry.key;
        }
        (first, first)
    }

    /// Searches up from a victim. Returns its window's last item and the last key of the hole.
    fn window_last(&mut self, key: &Key, range: &Range) -> (Key, Key) {
        let mut last = *key;
        for taken in 0..=self.window_size() {
            let after = successor(&last).and_then(|after| self.index.ceil(&after, ANY));
            let Some(entry) = after.filter(|entry| entry.key <= range.last) else {
                return (last, range.last);
            };
            if taken == self.window_size() || self.ends_window(&entry) {
                break;
            }
            last = entry.key;
        }
        (last, last)
    }

    fn ends_window(&self, entry: &Entry) -> bool {
        self.slots[entry.id as usize].flags & (DIRTY | PROTECTED) != 0
    }
}
