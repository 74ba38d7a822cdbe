//! A table of records with several ordered indexes, for tables with large limits.
//!
//! Each index is an AVL tree whose nodes are stored beside the records. A record derives its key
//! for each index from its own fields, so the indexes cannot disagree with the records. Nodes also
//! carry the size of their subtree, for counting, and its greatest [`Record::reach`], which makes
//! an index an interval tree (Cormen et al., *Introduction to Algorithms*, "Augmenting Data
//! Structures").
//!
//! # Invariants
//!
//! * A record keeps its slot until it is removed. Freed slots are reused first, so the memory that
//!   is touched follows the greatest number of records so far, not the capacity.
//! * Inserting, updating, removing, seeking and counting take logarithmic time.
//! * Records with equal keys are ordered by slot.

use crate::arena::{Arena, ArenaFull, LazyVec};
use crate::list::NONE;
use core::ops::{Index, RangeInclusive};

/// A row of an [`Indexed`] table.
pub(crate) trait Record: Copy {
    /// The keys of all indexes, usually an enum with one variant for each.
    type Key: Ord + Copy;

    /// The number of the index that a key belongs to.
    fn index_of(key: &Self::Key) -> usize;

    /// The record's key in an index, or `None` if that index leaves the record out.
    fn key(&self, index: usize) -> Option<Self::Key>;

    /// The end of the record's interval, for [`Indexed::reaching`].
    fn reach(&self) -> u64 {
        0
    }
}

/// A position in an index: a key, and a slot to order equal keys.
type Position<T> = (<T as Record>::Key, u32);

const LEFT: usize = 0;
const RIGHT: usize = 1;

/// A node's height takes the low bits of a word, and the size of its subtree the rest.
const HEIGHT_BITS: u32 = 6;

/// Kept to 16 bytes for the server image, which has no virtual memory.
#[derive(Debug, Clone, Copy)]
struct Node {
    children: [u32; 2],
    size_and_height: u32,
    /// The slot in the subtree whose record has the greatest reach.
    farthest: u32,
}

impl Node {
    /// An empty subtree.
    const EMPTY: Node = Node { children: [NONE; 2], size_and_height: 0, farthest: NONE };

    fn size(&self) -> u32 {
        self.size_and_height >> HEIGHT_BITS
    }

    fn height(&self) -> u32 {
        self.size_and_height & ((1 << HEIGHT_BITS) - 1)
    }
}

struct Row<T, const N: usize> {
    /// `None` in a free slot, whose first node then links to the next free slot.
    record: Option<T>,
    nodes: [Node; N],
}

/// A table of records with `N` indexes.
pub(crate) struct Indexed<'m, T, const N: usize> {
    rows: LazyVec<'m, Row<T, N>>,
    roots: [u32; N],
    free: u32,
    len: u32,
}

impl<'m, T: Record, const N: usize> Indexed<'m, T, N> {
    /// Reserves room for `capacity` records.
    pub(crate) fn carve(arena: &mut Arena<'m>, capacity: u32) -> Result<Self, ArenaFull> {
        if capacity > u32::MAX >> HEIGHT_BITS {
            return Err(ArenaFull);
        }
        Ok(Indexed { rows: arena.lazy(capacity)?, roots: [NONE; N], free: NONE, len: 0 })
    }

    /// Removes all records.
    pub(crate) fn clear(&mut self) {
        self.rows.clear();
        (self.roots, self.free, self.len) = ([NONE; N], NONE, 0);
    }

    /// The number of records.
    pub(crate) fn len(&self) -> u32 {
        self.len
    }

    /// Whether there are no records.
    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The remaining capacity, in records.
    pub(crate) fn room(&self) -> u32 {
        self.rows.capacity() as u32 - self.len
    }

    /// All records are in slots below this one.
    pub(crate) fn slots_end(&self) -> u32 {
        self.rows.len() as u32
    }

    /// The record in a slot.
    pub(crate) fn get(&self, slot: u32) -> Option<&T> {
        self.rows.get(slot as usize)?.record.as_ref()
    }

    /// All records, in the order of their slots.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.rows.iter().filter_map(|row| row.record.as_ref())
    }

    /// Adds a record and returns its slot, or `None` if the table is full.
    pub(crate) fn insert(&mut self, record: T) -> Option<u32> {
        if self.room() == 0 {
            return None;
        }
        let mut slot = self.free;
        if slot == NONE {
            slot = self.slots_end();
            self.rows.grow_to(slot as usize + 1, || Row { record: None, nodes: [Node::EMPTY; N] });
        } else {
            self.free = self.rows[slot as usize].nodes[0].children[LEFT];
        }
        self.rows[slot as usize].record = Some(record);
        self.len += 1;
        (0..N).for_each(|index| self.link(index, slot));
        Some(slot)
    }

    /// Removes the record in a slot, which must have one.
    pub(crate) fn remove(&mut self, slot: u32) -> T {
        let record = self[slot];
        (0..N).for_each(|index| self.unlink(index, slot));
        let row = &mut self.rows[slot as usize];
        (row.record, row.nodes[0].children[LEFT]) = (None, self.free);
        self.free = slot;
        self.len -= 1;
        record
    }

    /// Changes the record in a slot, and moves it in the indexes whose keys have changed.
    pub(crate) fn update(&mut self, slot: u32, change: impl FnOnce(&mut T)) {
        let old = self[slot];
        let mut new = old;
        change(&mut new);
        let moves: [bool; N] = core::array::from_fn(|index| {
            old.key(index) != new.key(index) || old.reach() != new.reach()
        });
        let moving = || (0..N).filter(|index| moves[*index]);
        moving().for_each(|index| self.unlink(index, slot));
        self.rows[slot as usize].record = Some(new);
        moving().for_each(|index| self.link(index, slot));
    }

    /// The slot of the first record whose key is in the range.
    pub(crate) fn first(&self, keys: RangeInclusive<T::Key>) -> Option<u32> {
        self.range(keys).next()
    }

    /// The slot of the first record with this key.
    pub(crate) fn find(&self, key: T::Key) -> Option<u32> {
        self.first(key..=key)
    }

    /// The slots of the records whose keys are in the range, in order.
    pub(crate) fn range(&self, keys: RangeInclusive<T::Key>) -> impl Iterator<Item = u32> {
        self.reaching(keys, 0)
    }

    /// Like [`range`](Self::range), but skips records whose reach is below `reach`.
    pub(crate) fn reaching(
        &self,
        keys: RangeInclusive<T::Key>,
        reach: u64,
    ) -> impl Iterator<Item = u32> {
        let (start, end) = keys.into_inner();
        let index = T::index_of(&start);
        let mut from = (start, 0);
        core::iter::from_fn(move || {
            let (key, slot) = self.seek(index, self.roots[index], &from, reach)?;
            from = (key, slot + 1);
            (key <= end).then_some(slot)
        })
    }

    /// The number of records with keys in the range.
    pub(crate) fn count(&self, keys: RangeInclusive<T::Key>) -> u32 {
        let (start, end) = keys.into_inner();
        self.rank(&(end, NONE)).saturating_sub(self.rank(&(start, 0)))
    }

    /// The slot of the record that follows `skip` others in the range.
    pub(crate) fn nth(&self, keys: RangeInclusive<T::Key>, skip: u32) -> Option<u32> {
        let (start, end) = keys.into_inner();
        let index = T::index_of(&start);
        let (mut at, mut rank) = (self.roots[index], self.rank(&(start, 0)).checked_add(skip)?);
        while at != NONE {
            let [left, right] = self.node(index, at).children;
            let before = self.node(index, left).size();
            if rank == before {
                return (self.position(index, at).0 <= end).then_some(at);
            }
            (at, rank) = if rank < before { (left, rank) } else { (right, rank - before - 1) };
        }
        None
    }

    /// The number of records in the position's index that come before it.
    fn rank(&self, position: &Position<T>) -> u32 {
        let index = T::index_of(&position.0);
        let (mut at, mut rank) = (self.roots[index], 0);
        while at != NONE {
            let [left, right] = self.node(index, at).children;
            if self.position(index, at) < *position {
                rank += self.node(index, left).size() + 1;
                at = right;
            } else {
                at = left;
            }
        }
        rank
    }

    /// The first record of a subtree that is not before `from` and has at least this reach.
    fn seek(&self, index: usize, at: u32, from: &Position<T>, reach: u64) -> Option<Position<T>> {
        let node = self.node(index, at);
        if at == NONE || reach > 0 && self[node.farthest].reach() < reach {
            return None;
        }
        let position = self.position(index, at);
        if position >= *from {
            let found = self.seek(index, node.children[LEFT], from, reach);
            if found.is_some() || self[at].reach() >= reach {
                return found.or(Some(position));
            }
        }
        self.seek(index, node.children[RIGHT], from, reach)
    }

    fn node(&self, index: usize, at: u32) -> &Node {
        self.rows.get(at as usize).map_or(&Node::EMPTY, |row| &row.nodes[index])
    }

    fn position(&self, index: usize, at: u32) -> Position<T> {
        (self[at].key(index).expect("a record in an index has a key"), at)
    }

    fn link(&mut self, index: usize, slot: u32) {
        if let Some(key) = self[slot].key(index) {
            debug_assert_eq!(T::index_of(&key), index);
            self.roots[index] = self.with(index, self.roots[index], &(key, slot));
        }
    }

    fn unlink(&mut self, index: usize, slot: u32) {
        if let Some(key) = self[slot].key(index) {
            self.roots[index] = self.without(index, self.roots[index], &(key, slot));
        }
    }

    /// Adds a node to the subtree at `at`, and returns the subtree's new root.
    fn with(&mut self, index: usize, at: u32, new: &Position<T>) -> u32 {
        if at == NONE {
            return self.join(index, new.1, [NONE; 2]);
        }
        let mut children = self.node(index, at).children;
        let side = usize::from(*new > self.position(index, at));
        children[side] = self.with(index, children[side], new);
        self.balance(index, at, children)
    }

    /// Takes a node out of the subtree at `at`, and returns the subtree's new root.
    fn without(&mut self, index: usize, at: u32, old: &Position<T>) -> u32 {
        let mut children = self.node(index, at).children;
        if at != old.1 {
            let side = usize::from(*old > self.position(index, at));
            children[side] = self.without(index, children[side], old);
            return self.balance(index, at, children);
        }
        if children[RIGHT] == NONE {
            return children[LEFT];
        }
        let mut next = children[RIGHT];
        while self.node(index, next).children[LEFT] != NONE {
            next = self.node(index, next).children[LEFT];
        }
        children[RIGHT] = self.without(index, children[RIGHT], &self.position(index, next));
        self.balance(index, next, children)
    }

    /// Joins two subtrees whose heights differ by at most two, rotating if they do.
    fn balance(&mut self, index: usize, at: u32, children: [u32; 2]) -> u32 {
        let heights = children.map(|child| self.node(index, child).height());
        if heights[LEFT].abs_diff(heights[RIGHT]) < 2 {
            return self.join(index, at, children);
        }
        let high = usize::from(heights[RIGHT] > heights[LEFT]);
        let low = 1 - high;
        // Orders two subtrees that are named from the high side to the low side.
        let pair = |first, second| if high == LEFT { [first, second] } else { [second, first] };
        let child = children[high];
        let below = self.node(index, child).children;
        let (outer, inner) = (below[high], below[low]);
        if self.node(index, outer).height() >= self.node(index, inner).height() {
            let at = self.join(index, at, pair(inner, children[low]));
            return self.join(index, child, pair(outer, at));
        }
        let middle = self.node(index, inner).children;
        let child = self.join(index, child, pair(outer, middle[high]));
        let at = self.join(index, at, pair(middle[low], children[low]));
        self.join(index, inner, pair(child, at))
    }

    /// Makes `at` the root of two subtrees.
    fn join(&mut self, index: usize, at: u32, children: [u32; 2]) -> u32 {
        let (left, right) = (self.node(index, children[LEFT]), self.node(index, children[RIGHT]));
        let (size, height) =
            (left.size() + right.size() + 1, left.height().max(right.height()) + 1);
        let mut farthest = at;
        for other in [left.farthest, right.farthest] {
            if other != NONE && self[other].reach() > self[farthest].reach() {
                farthest = other;
            }
        }
        let node = Node { children, size_and_height: size << HEIGHT_BITS | height, farthest };
        self.rows[at as usize].nodes[index] = node;
        at
    }
}

impl<T: Record, const N: usize> Index<u32> for Indexed<'_, T, N> {
    type Output = T;

    fn index(&self, slot: u32) -> &T {
        self.get(slot).expect("the slot has a record")
    }
}

#[cfg(test)]
mod tests {
    extern crate std;

    use super::{Indexed, NONE, Record};
    use crate::arena::tests::carved;
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use std::vec::Vec;

    /// An interval. Index 0 orders all by their start, index 1 those of odd length by their end.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    struct Interval(u64, u64);

    impl Record for Interval {
        type Key = (usize, u64);

        fn index_of(key: &Self::Key) -> usize {
            key.0
        }

        fn key(&self, index: usize) -> Option<Self::Key> {
            match index {
                0 => Some((0, self.0)),
                _ => ((self.1 - self.0) % 2 == 1).then_some((1, self.1)),
            }
        }

        fn reach(&self) -> u64 {
            self.1
        }
    }

    fn balanced_height(table: &Indexed<'_, Interval, 2>, index: usize, at: u32) -> u8 {
        if at == NONE {
            return 0;
        }
        let children = table.node(index, at).children;
        let [left, right] = children.map(|child| balanced_height(table, index, child));
        assert!(left.abs_diff(right) < 2, "subtrees of height {left} and {right}");
        left.max(right) + 1
    }

    proptest! {
        #[test]
        fn queries_match_a_sorted_list_and_trees_stay_balanced(
            steps in prop::collection::vec((0..5u8, 0..48u32, 0..30u64, 0..9u64), 0..160),
        ) {
            let mut table = carved(|arena| Indexed::<Interval, 2>::carve(arena, 40));
            let mut model = BTreeMap::new();
            for (what, slot, start, len) in steps {
                let new = Interval(start, start + len);
                match (what, model.contains_key(&slot)) {
                    (0 | 1, true) => prop_assert_eq!(Some(table.remove(slot)), model.remove(&slot)),
                    (2, true) => {
                        table.update(slot, |record| *record = new);
                        model.insert(slot, new);
                    }
                    _ => match table.insert(new) {
                        Some(slot) => prop_assert_eq!(model.insert(slot, new), None),
                        None => prop_assert_eq!(model.len(), 40),
                    },
                }
                prop_assert!(table.iter().eq(model.values()));
                for index in 0..2 {
                    balanced_height(&table, index, table.roots[index]);
                    let keys = (index, start / 2)..=(index, start + len);
                    let keyed = model.iter().filter_map(|(slot, it)| Some((it.key(index)?, *slot)));
                    let mut sorted: Vec<_> = keyed.filter(|(key, _)| keys.contains(key)).collect();
                    sorted.sort_unstable();
                    let slots = || sorted.iter().map(|(_, slot)| *slot);
                    prop_assert!(table.range(keys.clone()).eq(slots()));
                    prop_assert_eq!(table.count(keys.clone()) as usize, sorted.len());
                    prop_assert_eq!(table.nth(keys.clone(), len as u32), slots().nth(len as usize));
                    let reaching = slots().filter(|slot| model[slot].1 >= start);
                    prop_assert!(table.reaching(keys, start).eq(reaching));
                }
            }
        }
    }
}
