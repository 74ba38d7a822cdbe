//! An ordered index: a B+-tree in the arena that maps keys to slot numbers.
//!
//! Keys are stored in the nodes, 32 bytes per entry. A search therefore touches a few contiguous
//! cache lines per node instead of one per comparison, and adjacent keys are adjacent in memory.
//! This costs up to 68 bytes per item, where a treap over slot numbers would take 12; a test
//! measures both, and the standard library's map. Each entry has *marks*, and each inner entry has
//! the union of the marks below it, so a search for a mark skips unmarked subtrees.
//!
//! Batches and evictions visit items in key order, so most keys are in the leaf where the last
//! descent ended (`recent`). That leaf is tried first, also by updates: one that leaves the union
//! of the leaf's marks unchanged affects no other node.
//!
//! # Invariants
//!
//! * Every node but the root is at least half full, so [`nodes_max`] nodes always suffice.
//! * An inner entry's key is at most every key below it, and greater than every key below the
//!   previous entry. An inner node's first entry has the key of the node's entry in its parent, so
//!   entries can move between siblings unchanged.
//! * An inner entry's marks are exactly the union of the marks below it.
//! * A free node has no entries, so `recent` is safe to consult even if that node was freed or
//!   reused.

use super::Key;
use super::key::FIRST;
use crate::arena::{Arena, ArenaFull, LazyVec};
use heapless::Vec;

/// Maximum entries per node.
const FANOUT: usize = 32;
/// Minimum entries in every node but the root.
const HALF: usize = FANOUT / 2;
/// Maximum height: a half-full tree of this height holds more than 2^32 entries.
const LEVELS_MAX: usize = 9;

/// An entry of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Entry {
    /// The key.
    pub(super) key: Key,
    /// Bit flags that searches can filter by.
    pub(super) marks: u8,
    /// The slot, or the child node.
    pub(super) id: u32,
}

const _: () = assert!(size_of::<Entry>() == 32);

const NO_ENTRY: Entry = Entry { key: FIRST, marks: 0, id: 0 };

struct Node {
    len: u16,
    is_leaf: bool,
    entries: [Entry; FANOUT],
}

impl Node {
    /// An empty leaf that links to this free node.
    fn free(next: u32) -> Node {
        Node { len: 0, is_leaf: true, entries: [Entry { id: next, ..NO_ENTRY }; FANOUT] }
    }

    fn used(&self) -> &[Entry] {
        &self.entries[..self.len as usize]
    }

    fn marks(&self) -> u8 {
        self.marks_among(u8::MAX)
    }

    /// The union of all marks, given that it is a subset of `most`. Usually stops after a few
    /// entries.
    fn marks_among(&self, most: u8) -> u8 {
        let mut marks = 0;
        for entry in self.used() {
            marks |= entry.marks;
            if marks == most {
                break;
            }
        }
        marks
    }

    /// Position of the first entry at or above the key, in a leaf.
    fn ceil(&self, key: &Key) -> usize {
        let key = number(key);
        self.used().partition_point(|entry| number(&entry.key) < key)
    }

    /// The first entry at or after the key that has one of the marks, in a leaf.
    fn first_from(&self, key: &Key, marks: u8) -> Option<Entry> {
        let from = &self.used()[self.ceil(key)..];
        from.iter().find(|entry| entry.marks & marks != 0).copied()
    }

    /// The last entry at or before the key that has one of the marks, in a leaf.
    fn last_to(&self, key: &Key, marks: u8) -> Option<Entry> {
        let key = number(key);
        let end = self.used().partition_point(|entry| number(&entry.key) <= key);
        self.used()[..end].iter().rfind(|entry| entry.marks & marks != 0).copied()
    }

    /// Position of the child whose subtree covers the key, in an inner node.
    fn child(&self, key: &Key) -> usize {
        let key = number(key);
        self.used()[1..].partition_point(|entry| number(&entry.key) <= key)
    }

    fn first(&self, marks: u8) -> Option<Entry> {
        self.used().iter().find(|entry| entry.marks & marks != 0).copied()
    }

    fn last(&self, marks: u8) -> Option<Entry> {
        self.used().iter().rfind(|entry| entry.marks & marks != 0).copied()
    }

    fn insert(&mut self, at: usize, entry: Entry) {
        let len = self.len as usize;
        self.entries.copy_within(at..len, at + 1);
        self.entries[at] = entry;
        self.len += 1;
    }

    fn remove(&mut self, at: usize) {
        self.entries.copy_within(at + 1..self.len as usize, at);
        self.len -= 1;
    }

    /// Whether the entries, except the one at `but`, together have all these marks.
    fn has_all(&self, marks: u8, but: Option<usize>) -> bool {
        let mut missing = marks;
        let others = self.used().iter().enumerate().filter(|(at, _)| Some(*at) != but);
        for (_, entry) in others {
            if missing == 0 {
                break;
            }
            missing &= !entry.marks;
        }
        missing == 0
    }
}

/// A key as two integers with the same order, which compare inline. They overlap by 5 bytes, which
/// are equal whenever the second integer decides.
fn number(key: &Key) -> (u128, u128) {
    let (first, last) = (key.first_chunk::<16>(), key.last_chunk::<16>());
    (u128::from_be_bytes(*first.expect("27 bytes")), u128::from_be_bytes(*last.expect("27 bytes")))
}

/// The node and position at each level of a descent.
type Path = Vec<(u32, usize), LEVELS_MAX>;

/// The most nodes a tree of `entries` entries can have.
pub(super) fn nodes_max(entries: u32) -> u32 {
    let mut level = (entries / HALF as u32).max(1);
    let mut nodes = level;
    while level > 1 {
        level = (level / HALF as u32).max(1);
        nodes += level;
    }
    nodes
}

/// The index.
pub(super) struct Index<'m> {
    nodes: LazyVec<'m, Node>,
    root: u32,
    /// Inner levels above the leaves.
    height: usize,
    /// The first free node. A free node's first entry links to the next.
    free: u32,
    /// The node that the last descent ended in.
    recent: u32,
}

impl<'m> Index<'m> {
    /// Allocates an index for up to `entries` entries.
    pub(super) fn carve(arena: &mut Arena<'m>, entries: u32) -> Result<Index<'m>, ArenaFull> {
        let mut nodes = arena.lazy(nodes_max(entries))?;
        // A measuring arena has no room for the root.
        nodes.grow_to(nodes.capacity().min(1), || Node::free(1));
        Ok(Index { nodes, root: 0, height: 0, free: 1, recent: 0 })
    }

    /// The leaf where the last descent ended, if the key lies between its first and last entry and
    /// so can be in no other leaf.
    fn recent(&self, key: &Key) -> Option<u32> {
        let id = self.recent;
        let node = &self.nodes[id as usize];
        let key = number(key);
        let (first, last) = (node.used().first()?, node.used().last()?);
        let is_within = number(&first.key) <= key && key <= number(&last.key);
        (is_within && node.is_leaf).then_some(id)
    }

    /// The leaf that this key belongs to.
    fn leaf(&mut self, key: &Key) -> &Node {
        if let Some(id) = self.recent(key) {
            return &self.nodes[id as usize];
        }
        let mut id = self.root;
        for _ in 0..self.height {
            let node = &self.nodes[id as usize];
            id = node.entries[node.child(key)].id;
        }
        self.recent = id;
        &self.nodes[id as usize]
    }

    /// The entry of this key.
    pub(super) fn find(&mut self, key: &Key) -> Option<Entry> {
        let node = self.leaf(key);
        node.used().get(node.ceil(key)).filter(|entry| entry.key == *key).copied()
    }

    /// The first entry at or after the key that has one of the marks.
    pub(super) fn ceil(&mut self, key: &Key, marks: u8) -> Option<Entry> {
        let recent = self.recent(key).map(|id| &self.nodes[id as usize]);
        if let Some(found) = recent.and_then(|leaf| leaf.first_from(key, marks)) {
            return Some(found);
        }
        let (mut id, mut right) = (self.root, None);
        for level in (0..self.height).rev() {
            let node = &self.nodes[id as usize];
            let at = node.child(key);
            if let Some(next) = node.used()[at + 1..].iter().find(|e| e.marks & marks != 0) {
                right = Some((next.id, level));
            }
            id = node.entries[at].id;
        }
        if let Some(found) = self.nodes[id as usize].first_from(key, marks) {
            self.recent = id;
            return Some(found);
        }
        self.first_below(right?, marks)
    }

    /// The last entry at or before the key that has one of the marks.
    pub(super) fn floor(&mut self, key: &Key, marks: u8) -> Option<Entry> {
        let recent = self.recent(key).map(|id| &self.nodes[id as usize]);
        if let Some(found) = recent.and_then(|leaf| leaf.last_to(key, marks)) {
            return Some(found);
        }
        let (mut id, mut left) = (self.root, None);
        for level in (0..self.height).rev() {
            let node = &self.nodes[id as usize];
            let at = node.child(key);
            if let Some(before) = node.used()[..at].iter().rfind(|e| e.marks & marks != 0) {
                left = Some((before.id, level));
            }
            id = node.entries[at].id;
        }
        if let Some(found) = self.nodes[id as usize].last_to(key, marks) {
            self.recent = id;
            return Some(found);
        }
        self.last_below(left?, marks)
    }

    /// [`floor`](Self::floor) and [`ceil`](Self::ceil) for any mark, in one descent.
    pub(super) fn around(&mut self, key: &Key) -> (Option<Entry>, Option<Entry>) {
        if let Some(id) = self.recent(key) {
            let node = &self.nodes[id as usize];
            let at = node.ceil(key);
            let before = if node.entries[at].key == *key { at } else { at - 1 };
            return (Some(node.entries[before]), Some(node.entries[at]));
        }
        let mut node = &self.nodes[self.root as usize];
        let (mut left, mut right) = (None, None);
        for level in (0..self.height).rev() {
            let at = node.child(key);
            left = at.checked_sub(1).map(|at| (node.entries[at].id, level)).or(left);
            right = node.used().get(at + 1).map(|next| (next.id, level)).or(right);
            node = &self.nodes[node.entries[at].id as usize];
        }
        let at = node.ceil(key);
        let (ceil, below) =
            (node.used().get(at).copied(), at.checked_sub(1).map(|at| node.entries[at]));
        let ceil = ceil.or_else(|| self.first_below(right?, u8::MAX));
        if ceil.is_some_and(|entry| entry.key == *key) {
            return (ceil, ceil);
        }
        (below.or_else(|| self.last_below(left?, u8::MAX)), ceil)
    }

    /// The first entry with one of the marks below a node that is `levels` above the leaves.
    fn first_below(&mut self, (mut id, levels): (u32, usize), marks: u8) -> Option<Entry> {
        for _ in 0..levels {
            id = self.nodes[id as usize].first(marks)?.id;
        }
        self.recent = id;
        self.nodes[id as usize].first(marks)
    }

    /// The last such entry.
    fn last_below(&mut self, (mut id, levels): (u32, usize), marks: u8) -> Option<Entry> {
        for _ in 0..levels {
            id = self.nodes[id as usize].last(marks)?.id;
        }
        self.recent = id;
        self.nodes[id as usize].last(marks)
    }

    /// Adds an entry. The key must be new, and the index must not be full.
    pub(super) fn insert(&mut self, key: &Key, marks: u8, id: u32) {
        if let Some(leaf) = self.recent(key) {
            let node = &mut self.nodes[leaf as usize];
            if usize::from(node.len) < FANOUT && node.has_all(marks, None) {
                let at = node.ceil(key);
                assert!(node.entries[at].key != *key);
                node.insert(at, Entry { key: *key, marks, id });
                return;
            }
        }
        let mut path = self.path(key);
        let mut new = Some(Entry { key: *key, marks, id });
        while let Some((id, at)) = path.pop() {
            let leaf = path.len() == self.height;
            let node = &mut self.nodes[id as usize];
            let Some(entry) = new.take() else {
                node.entries[at].marks |= marks;
                continue;
            };
            // In an inner node `at` is the child that was split: its right half follows it.
            let at = if leaf { at } else { at + 1 };
            assert!(!leaf || node.used().get(at).is_none_or(|entry| entry.key != *key));
            if (node.len as usize) < FANOUT {
                node.insert(at, entry);
                continue;
            }
            new = Some(self.split(id, at, entry));
            if let Some((parent, at)) = path.last() {
                self.nodes[*parent as usize].entries[*at].marks = self.nodes[id as usize].marks();
            }
        }
        if let Some(right) = new {
            let old = self.root;
            let marks = self.nodes[old as usize].marks();
            self.root = self.alloc_node(false);
            let root = &mut self.nodes[self.root as usize];
            root.insert(0, Entry { key: FIRST, marks, id: old });
            root.insert(1, right);
            self.height += 1;
        }
    }

    /// Removes the entry of this key and returns its slot.
    pub(super) fn remove(&mut self, key: &Key) -> Option<u32> {
        if let Some(leaf) = self.recent(key) {
            let node = &mut self.nodes[leaf as usize];
            let at = node.ceil(key);
            let found = *node.used().get(at).filter(|entry| entry.key == *key)?;
            if usize::from(node.len) > HALF && node.has_all(found.marks, Some(at)) {
                node.remove(at);
                return Some(found.id);
            }
        }
        let mut path = self.path(key);
        let (leaf, at) = path.pop().expect("a path ends in a leaf");
        let node = &mut self.nodes[leaf as usize];
        let found = *node.used().get(at).filter(|entry| entry.key == *key)?;
        node.remove(at);
        let mut child = leaf;
        while let Some((parent, at)) = path.pop() {
            if (self.nodes[child as usize].len as usize) < HALF {
                self.rebalance(parent, at);
            } else {
                let before = self.nodes[parent as usize].entries[at].marks;
                let marks = self.nodes[child as usize].marks_among(before);
                if marks == before {
                    // No node at this level or above changes.
                    return Some(found.id);
                }
                self.nodes[parent as usize].entries[at].marks = marks;
            }
            child = parent;
        }
        if self.height > 0 && self.nodes[self.root as usize].len == 1 {
            let old = self.root;
            self.root = self.nodes[old as usize].entries[0].id;
            self.height -= 1;
            self.free_node(old);
        }
        Some(found.id)
    }

    /// Replaces the marks of an entry that exists.
    pub(super) fn mark(&mut self, key: &Key, marks: u8) {
        if let Some(leaf) = self.recent(key) {
            let node = &mut self.nodes[leaf as usize];
            let at = node.ceil(key);
            assert!(node.entries[at].key == *key);
            if node.has_all(node.entries[at].marks ^ marks, Some(at)) {
                node.entries[at].marks = marks;
                return;
            }
        }
        let mut path = self.path(key);
        let (mut child, at) = path.pop().expect("a path ends in a leaf");
        let entry = &mut self.nodes[child as usize].entries[at];
        assert!(entry.key == *key);
        entry.marks = marks;
        while let Some((parent, at)) = path.pop() {
            let before = self.nodes[parent as usize].entries[at].marks;
            let marks = self.nodes[child as usize].marks_among(before | marks);
            if marks == before {
                return;
            }
            self.nodes[parent as usize].entries[at].marks = marks;
            child = parent;
        }
    }

    /// The path to the key's position, or to its insertion point.
    fn path(&mut self, key: &Key) -> Path {
        let mut path = Path::new();
        let mut id = self.root;
        for _ in 0..self.height {
            let at = self.nodes[id as usize].child(key);
            path.push((id, at)).expect("the height is bounded");
            id = self.nodes[id as usize].entries[at].id;
        }
        self.recent = id;
        path.push((id, self.nodes[id as usize].ceil(key))).expect("the height is bounded");
        path
    }

    /// Splits a full node in halves, one of which takes the entry for position `at`. Returns the
    /// parent's entry for the right half.
    fn split(&mut self, id: u32, at: usize, entry: Entry) -> Entry {
        let right_id = self.alloc_node(self.nodes[id as usize].is_leaf);
        let [left, right] = self.pair(id, right_id);
        right.entries[..HALF].copy_from_slice(&left.entries[HALF..]);
        (left.len, right.len) = (HALF as u16, HALF as u16);
        match at <= HALF {
            true => left.insert(at, entry),
            false => right.insert(at - HALF, entry),
        }
        Entry { key: right.entries[0].key, marks: right.marks(), id: right_id }
    }

    /// Merges the child at `at`, which has too few entries, with a neighbour, or balances the two.
    fn rebalance(&mut self, parent_id: u32, at: usize) {
        let at = at.max(1);
        let parent = &self.nodes[parent_id as usize];
        let (left_id, right_id) = (parent.entries[at - 1].id, parent.entries[at].id);
        let [left, right] = self.pair(left_id, right_id);
        let (left_len, right_len) = (left.len as usize, right.len as usize);
        let merge = left_len + right_len <= FANOUT;
        let left_want = if merge { left_len + right_len } else { (left_len + right_len) / 2 };
        if left_want >= left_len {
            let moved = left_want - left_len;
            left.entries[left_len..left_want].copy_from_slice(&right.entries[..moved]);
            right.entries.copy_within(moved..right_len, 0);
        } else {
            let moved = left_len - left_want;
            right.entries.copy_within(..right_len, moved);
            right.entries[..moved].copy_from_slice(&left.entries[left_want..left_len]);
        }
        left.len = left_want as u16;
        right.len = (left_len + right_len - left_want) as u16;
        let (left_marks, right_marks) = (left.marks(), right.marks());
        let right_key = right.entries[0].key;
        let parent = &mut self.nodes[parent_id as usize];
        parent.entries[at - 1].marks = left_marks;
        if merge {
            parent.remove(at);
            self.free_node(right_id);
        } else {
            parent.entries[at].marks = right_marks;
            parent.entries[at].key = right_key;
        }
    }

    fn pair(&mut self, left: u32, right: u32) -> [&mut Node; 2] {
        let pair = self.nodes.get_disjoint_mut([left as usize, right as usize]);
        pair.expect("siblings are two nodes")
    }

    fn alloc_node(&mut self, is_leaf: bool) -> u32 {
        let id = self.free;
        self.nodes.grow_to(id as usize + 1, || Node::free(id + 1));
        let node = &mut self.nodes[id as usize];
        self.free = node.entries[0].id;
        (node.len, node.is_leaf) = (0, is_leaf);
        id
    }

    fn free_node(&mut self, id: u32) {
        let node = &mut self.nodes[id as usize];
        (node.len, node.entries[0].id) = (0, self.free);
        self.free = id;
    }
}

#[cfg(test)]
mod tests;
