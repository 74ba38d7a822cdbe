//! Reading what is left of a btree, and building a new one from sorted records.
//!
//! # Invariants
//!
//! * A walk visits each node once, and verifies it against its reference, level and key range.
//!   It uses the mirror of a bad node, and otherwise records the key range that is lost.
//! * New nodes are at most three quarters full, so the first commits after a repair split none.

use super::context::Context;
use super::error::Error;
use super::overlay::{Overlay, Stage};
use super::report::NoteKind;
use crate::read::device::read_each;
use crate::read::walk::{Bounds, Tree, Walk};
use outrider_core::format::block::{self, BlockHeader, Magic, Volume};
use outrider_core::format::btree::{
    BlockRef, INNER_ITEMS_MAX, NODE_BYTES, Node, NodeHeader, NodeItemHeader, SLOTS_AT, TreeRoot,
    item_cost,
};
use outrider_core::format::extent::Extent;
use outrider_core::format::{BLOCK_BYTES, Block, BlockNo, CommitNo};
use std::collections::BTreeSet;
use zerocopy::{FromZeros, Immutable, IntoBytes};

/// The children of a new inner node.
const CHILDREN: usize = INNER_ITEMS_MAX * 3 / 4;

/// The result of a walk.
#[derive(Debug, Default)]
pub(crate) struct Walked {
    /// The first blocks of all referenced nodes.
    pub(crate) nodes: BTreeSet<BlockNo>,
    /// The nodes that are lost, or have an invalid record.
    pub(crate) lost: Vec<(BlockNo, Bounds)>,
    /// The bad blocks whose node has a good copy.
    bad_copies: Vec<BlockNo>,
}

impl Walked {
    pub(crate) fn is_whole(&self) -> bool {
        self.lost.is_empty()
    }

    /// Notes the bad nodes.
    pub(crate) fn note(&self, cx: &mut Context<'_, '_>, tree: Tree) {
        let kind = if tree == Tree::Manifest { NoteKind::Manifest } else { NoteKind::Tree };
        let name = tree.name();
        for blkno in &self.bad_copies {
            let text = format!("a node of {name} is {}; its copy is used", cx.fault(*blkno));
            cx.note(kind, Some(*blkno), text);
        }
        for (blkno, _) in &self.lost {
            let text = format!("a node of {name} is {}; the tree is rebuilt", cx.fault(*blkno));
            cx.note(kind, Some(*blkno), text);
        }
    }
}

/// Passes each readable record of a tree to `visit`, which returns `None` for an invalid one.
pub(crate) fn walk(
    cx: &mut Context<'_, '_>,
    tree: Tree,
    root: &TreeRoot,
    mut visit: impl FnMut(&[u8], &[u8]) -> Option<()>,
) -> Walked {
    let (mut walked, volume) = (Walked::default(), cx.volume.volume());
    let mut walk = Walk::new(tree, root);
    let mut copies = vec![Block::ZERO; volume.node_blocks() as usize];
    while let Some(place) = walk.pop() {
        let blkno = place.blkno();
        if !Extent::new(blkno, 1).is_inside(cx.volume.blocks()) || !walked.nodes.insert(blkno) {
            walked.lost.push((blkno, place.bounds));
            continue;
        }
        read_each(cx.device, blkno, &mut copies);
        let (good, bad): (Vec<usize>, Vec<usize>) = (0..copies.len()).partition(|copy| {
            let blkno = blkno.plus(*copy as u64);
            place.open(&copies[*copy], &volume, blkno).is_ok_and(|node| place.admits(&node))
        });
        let Some(node) = good.first().map(|copy| Node::new(&copies[*copy])) else {
            walked.lost.push((blkno, place.bounds));
            continue;
        };
        walked.bad_copies.extend(bad.iter().map(|copy| blkno.plus(*copy as u64)));
        let records = walk.enter(&place, node);
        if records.filter(|(key, value)| visit(key, value).is_none()).count() > 0 {
            walked.lost.push((blkno, place.bounds));
        }
    }
    walked
}

/// The number of nodes on each level of a new tree, leaves first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Shape(Vec<usize>);

impl Shape {
    /// The shape for up to `records` records with keys of type `K` and values of type `V`.
    pub(crate) fn of<K, V>(records: usize) -> Shape {
        let per_leaf = NODE_BYTES * 3 / 4 / item_cost(size_of::<K>(), size_of::<V>());
        let leaves = (records > 0).then(|| records.div_ceil(per_leaf));
        let above = |nodes: &usize| (*nodes > 1).then(|| nodes.div_ceil(CHILDREN));
        Shape(std::iter::successors(leaves, above).collect())
    }

    pub(crate) fn nodes(&self) -> usize {
        self.0.iter().sum()
    }
}

/// Writes new trees into an overlay.
pub(crate) struct Builder<'a, 's> {
    pub(crate) overlay: &'a mut Overlay<'s>,
    pub(crate) volume: Volume,
    pub(crate) commit: CommitNo,
    /// The places for the nodes.
    pub(crate) places: std::vec::IntoIter<BlockNo>,
}

impl Builder<'_, '_> {
    /// Spreads the sorted records evenly over a tree of this shape.
    pub(crate) fn build<K: IntoBytes + Immutable, V: AsRef<[u8]>>(
        &mut self,
        tree: Tree,
        shape: &Shape,
        mut records: impl ExactSizeIterator<Item = (K, V)>,
    ) -> Result<TreeRoot, Error> {
        let Some((leaves, inner)) = shape.0.split_first() else { return Ok(TreeRoot::EMPTY) };
        // The lowest key and the reference of each node of the last level.
        let mut below: Vec<(Vec<u8>, BlockRef)> = Vec::new();
        for left in (1..=*leaves).rev() {
            let count = records.len().div_ceil(left);
            let part: Vec<(K, V)> = records.by_ref().take(count).collect();
            let items = part.iter().map(|(key, value)| (key.as_bytes(), value.as_ref()));
            let low = part.first().map_or(Vec::new(), |(key, _)| key.as_bytes().to_vec());
            below.push((low, self.write(tree, 0, items)?));
        }
        for (level, nodes) in (1..).zip(inner) {
            let (mut rest, mut above) = (&below[..], Vec::new());
            for left in (1..=*nodes).rev() {
                let (part, after) = rest.split_at(rest.len().div_ceil(left));
                let items = part.iter().enumerate().map(|(slot, (low, child))| {
                    (if slot == 0 { &[][..] } else { &low[..] }, child.as_bytes())
                });
                above.push((part[0].0.clone(), self.write(tree, level, items)?));
                rest = after;
            }
            below = above;
        }
        Ok(TreeRoot { node: below[0].1, height: shape.0.len() as u8, ..TreeRoot::EMPTY })
    }

    fn write<'i>(
        &mut self,
        tree: Tree,
        level: u8,
        items: impl Iterator<Item = (&'i [u8], &'i [u8])>,
    ) -> Result<BlockRef, Error> {
        let (mut block, mut heap, mut count) = (Block::ZERO, BLOCK_BYTES, 0u16);
        for (key, value) in items {
            let value_bytes = (value.len() as u16).into();
            let header = NodeItemHeader { key_bytes: key.len() as u8, reserved: 0, value_bytes };
            for bytes in [value, key, header.as_bytes()] {
                heap -= bytes.len();
                block.0[heap..][..bytes.len()].copy_from_slice(bytes);
            }
            let slot = SLOTS_AT + usize::from(count) * size_of::<u16>();
            block.0[slot..][..size_of::<u16>()].copy_from_slice(&(heap as u16).to_le_bytes());
            count += 1;
        }
        let header = NodeHeader {
            block: BlockHeader::new_zeroed(),
            kind: tree as u8,
            level,
            count: count.into(),
            heap: (heap as u16).into(),
            holes: 0.into(),
            reserved: [0; 8],
        };
        block.0[..SLOTS_AT].copy_from_slice(header.as_bytes());
        let blkno = self.places.next().expect("there is a place for each node of the shape");
        let mut copies = vec![block; self.volume.node_blocks() as usize];
        for (copy, block) in (0..).zip(&mut copies) {
            block::seal(block, &self.volume, Magic::Btree, blkno.plus(copy), self.commit.0);
        }
        self.overlay.write(Stage::Nodes, blkno, &copies)?;
        Ok(BlockRef::new(blkno, self.commit.0))
    }
}
