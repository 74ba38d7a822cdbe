//! Rewriting a node: finding it by its address, and moving it to a new one.
//!
//! # Invariants
//!
//! * A node is found by the reference to it, so the search reads no leaf and needs nothing from the
//!   node's own blocks.
//! * The search advances by key, so the tree may change between its steps. A node that is not
//!   copied keeps its keys, and the search passes every key.

use super::Tree;
use super::update::touch_path;
use super::walk::{Key, Probe, Range, node, owned};
use crate::block::{Cache, Pins};
use crate::error::Stop;
use crate::format::btree::BlockRef;

/// The result of one step of a search for a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Search {
    /// The node is on the path of this key.
    Found(Key),
    /// The search continues from this key.
    From(Key),
    /// The tree has no such node.
    Absent,
}

impl Tree {
    /// Searches for a reference that `is_wanted`, in the inner nodes on the path of `from`. A
    /// search begins with the empty key.
    pub fn search_node(
        &self,
        from: &[u8],
        is_wanted: impl Fn(BlockRef) -> bool,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Search, Stop> {
        if !self.is_empty() && is_wanted(self.node) {
            return Ok(Search::Found(Key::new()));
        }
        let (mut at, mut range, mut next) = (self.node, Range::default(), None);
        for level in (1..self.height).rev() {
            let frame = self.fetch(at, level, range, cache, pins)?;
            let inner = node(cache, frame);
            if let Some(slot) = (0..inner.count()).find(|slot| is_wanted(inner.child(*slot))) {
                let low = range.of_child(frame, &inner, slot).low;
                let key = low.map(|(parent, slot)| owned(node(cache, parent).key(slot)));
                return Ok(Search::Found(key.unwrap_or_default()));
            }
            let slot = Probe::At(from).slot(&inner);
            next = range.high;
            (at, range) = (inner.child(slot), range.of_child(frame, &inner, slot));
        }
        let next = next.map(|(parent, slot)| owned(node(cache, parent).key(slot)));
        Ok(next.map_or(Search::Absent, Search::From))
    }

    /// Moves the nodes on the path of `key` to addresses of the open commit, without changing their
    /// items. This is a whole update: it plans, reserves and applies.
    pub fn rewrite_path(
        &mut self,
        key: &[u8],
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<(), Stop> {
        let mut plan = cache.plan();
        let path = self.walk(Probe::At(key), cache, pins)?;
        touch_path(&path, &mut plan, cache)?;
        let update = cache.reserve(&plan, pins)?;
        self.dirty_path(key, &update, cache);
        cache.end_update();
        Ok(())
    }
}
