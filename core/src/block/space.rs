//! Block allocation for the open commit: the blocks it may write and those it has freed.
//!
//! # Invariants
//!
//! * Space is allocated and freed by the node: one block or, with redundancy, two adjacent ones.
//!   Every extent in these lists holds a whole number of nodes.
//! * Blocks are allocated only from `fresh`, the extents given to the commit, which the last
//!   durable root lists.
//! * A block that was in use when the commit began and that the commit frees is not reused in this
//!   commit. It goes to `freed`, a sorted list of extents in which adjacent ones are merged.
//! * If such a block has a version that a reader of an old root may still need, it goes to `kept`
//!   instead. The next commit must not reuse it either.
//! * A block that is allocated and freed within this commit was never referenced by anything
//!   durable. It goes to `returned` and is reused first. `fresh` is used only while `returned` is
//!   empty, so `returned` never holds more blocks than were in use at one time. At the end of the
//!   commit, [`Space::free_returned`] may move some of them to `freed`.
//! * Room for the blocks that an update may free is checked when it is planned, so freeing cannot
//!   fail.
//!
//! The caller supplies the fresh extents and collects the freed ones.

use super::Limits;
use crate::arena::{Arena, ArenaFull};
use crate::format::extent::Extent;
use crate::format::extents::{CarvedExtents, NotChanged};
use crate::mutant;
use outrider_hal::BlockNo;

/// The nodes for which [`Space::prefer_adjacent`] looks for room: those of a transaction and a
/// compaction.
const ADJACENT_NODES: u64 = 16;
/// With more fresh extents than this, the short ones are not passed over, so that they get used.
const ADJACENT_EXTENTS_MAX: usize = 24;

/// The list of fresh extents is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpaceFull;

/// The blocks that a commit may write, and those it has freed.
pub struct Space<'m> {
    /// The blocks of one node.
    node_blocks: u64,
    fresh: &'m mut [Extent],
    fresh_at: usize,
    fresh_end: usize,
    fresh_blocks: u64,
    returned: &'m mut [BlockNo],
    returned_len: usize,
    freed: CarvedExtents<'m>,
    kept: CarvedExtents<'m>,
    /// Freed blocks with a version up to this one go to `kept`.
    keep_to: u64,
    touched: bool,
}

impl<'m> Space<'m> {
    /// Carves the lists: `limits.fresh` extents to write to, `limits.freed` freed extents including
    /// the kept ones, and one returned block per dirty frame.
    pub(super) fn carve(arena: &mut Arena<'m>, limits: &Limits) -> Result<Space<'m>, ArenaFull> {
        Ok(Space {
            node_blocks: 1,
            fresh: arena.slice(limits.fresh, |_| Extent::NONE)?,
            fresh_at: 0,
            fresh_end: 0,
            fresh_blocks: 0,
            returned: arena.slice(limits.dirty, |_| BlockNo(0))?,
            returned_len: 0,
            freed: CarvedExtents::carve(arena, limits.freed, u64::MAX)?,
            kept: CarvedExtents::carve(arena, limits.freed, u64::MAX)?,
            keep_to: 0,
            touched: false,
        })
    }

    /// Empties all lists, for a volume whose nodes have `node_blocks` blocks.
    pub fn begin(&mut self, node_blocks: u64) {
        self.clear();
        self.node_blocks = node_blocks;
    }

    /// Returns the number of blocks of one node.
    #[must_use]
    pub fn node_blocks(&self) -> u64 {
        self.node_blocks
    }

    /// Empties all lists.
    pub fn clear(&mut self) {
        (self.fresh_at, self.fresh_end, self.fresh_blocks) = (0, 0, 0);
        (self.returned_len, self.touched) = (0, false);
        self.freed.clear();
        self.kept.clear();
    }

    /// Gives the commit an extent to write to. Empty extents are ignored, and so is a remainder
    /// that is too short for a node.
    pub fn give(&mut self, extent: Extent) -> Result<(), SpaceFull> {
        let (extent, _) = extent.split(extent.len() - extent.len() % self.node_blocks);
        if extent.is_empty() {
            return Ok(());
        }
        *self.fresh.get_mut(self.fresh_end).ok_or(SpaceFull)? = extent;
        self.fresh_end += 1;
        self.fresh_blocks += extent.len();
        Ok(())
    }

    /// Allocates next from the first extent that has room for a small commit, so that its nodes
    /// are written in one request.
    pub fn prefer_adjacent(&mut self) {
        let fresh = &mut self.fresh[self.fresh_at..self.fresh_end];
        let is_long = |extent: &Extent| extent.len() >= ADJACENT_NODES * self.node_blocks;
        if fresh.len() <= ADJACENT_EXTENTS_MAX
            && let Some(at) = fresh.iter().position(is_long)
        {
            fresh[..=at].rotate_right(1);
        }
    }

    /// Returns the number of nodes that can still be allocated.
    #[must_use]
    pub fn available(&self) -> u64 {
        self.fresh_blocks / self.node_blocks + self.returned_len as u64
    }

    /// Returns the number of extents that the available blocks form, which is how many
    /// [`pop_unused`](Self::pop_unused) would return.
    #[must_use]
    pub fn extents_available(&self) -> usize {
        self.fresh_end - self.fresh_at + self.returned_len
    }

    /// Returns true if no block was allocated or freed since [`clear`](Self::clear).
    #[must_use]
    pub fn is_untouched(&self) -> bool {
        !self.touched
    }

    /// Allocates the blocks of a node, if they are available, and returns the first.
    pub fn take(&mut self) -> Option<BlockNo> {
        self.touched = true;
        if self.returned_len > 0 {
            self.returned_len -= 1;
            return Some(self.returned[self.returned_len]);
        }
        let extent = self.fresh[..self.fresh_end].get_mut(self.fresh_at)?;
        let (first, rest) = extent.split(self.node_blocks);
        *extent = rest;
        if rest.is_empty() {
            self.fresh_at += 1;
        }
        self.fresh_blocks -= self.node_blocks;
        Some(first.start())
    }

    /// Returns true if the block was given to this commit and has not been allocated.
    #[must_use]
    pub fn is_fresh(&self, blkno: BlockNo) -> bool {
        let fresh = &self.fresh[self.fresh_at..self.fresh_end];
        fresh.iter().any(|extent| extent.contains(blkno))
    }

    /// Returns a node that was allocated in this commit, for reuse.
    pub fn put_back(&mut self, blkno: BlockNo) {
        self.returned[self.returned_len] = blkno;
        self.returned_len += 1;
    }

    /// Returns the number of nodes that were allocated and put back.
    #[must_use]
    pub fn returned(&self) -> usize {
        self.returned_len
    }

    /// Moves up to `nodes` returned nodes to the freed list, using at most half of its
    /// [room](Self::freed_room).
    pub fn free_returned(&mut self, nodes: usize) {
        let nodes = nodes.min(self.returned_len).min(self.freed_room() as usize / 2);
        for _ in 0..nodes {
            self.returned_len -= 1;
            list(&mut self.freed, Extent::new(self.returned[self.returned_len], self.node_blocks));
        }
    }

    /// Removes and returns the next extent that was given to the commit but not used.
    pub fn pop_unused(&mut self) -> Option<Extent> {
        if self.returned_len > 0 {
            return self.take().map(|blkno| Extent::new(blkno, self.node_blocks));
        }
        let extent = *self.fresh[..self.fresh_end].get(self.fresh_at)?;
        self.fresh_at += 1;
        self.fresh_blocks -= extent.len();
        Some(extent)
    }

    /// Returns how many more extents the freed and kept lists can hold in total.
    #[must_use]
    pub fn freed_room(&self) -> u32 {
        // Their total length never exceeds the capacity of one list, so either can be merged into
        // the other.
        (self.freed.room() - self.kept.len()) as u32
    }

    /// Returns the freed extents that are not kept, sorted and merged.
    #[must_use]
    pub fn freed(&self) -> &[Extent] {
        self.freed.extents()
    }

    /// Removes and returns the last freed extent.
    pub fn pop_freed(&mut self) -> Option<Extent> {
        self.freed.pop()
    }

    /// From now on, keeps freed blocks whose version is at most `version`. 0 keeps none.
    pub fn keep_to(&mut self, version: u64) {
        self.keep_to = version;
    }

    /// Returns the kept extents, sorted and merged.
    #[must_use]
    pub fn kept(&self) -> &[Extent] {
        self.kept.extents()
    }

    /// Removes and returns the last kept extent.
    pub fn pop_kept(&mut self) -> Option<Extent> {
        self.kept.pop()
    }

    /// Moves all kept extents to the freed list, once no reader needs them.
    pub fn free_kept(&mut self) {
        while let Some(extent) = self.kept.pop() {
            list(&mut self.freed, extent);
        }
    }

    /// Frees a node of this version that was in use when the commit began. There must be
    /// [room](Self::freed_room) for it.
    pub fn free(&mut self, blkno: BlockNo, version: u64) {
        self.touched = true;
        mutant!(FreedWrittenAtOnce if self.returned_len < self.returned.len() => {
            return self.put_back(blkno);
        });
        let set = if version <= self.keep_to { &mut self.kept } else { &mut self.freed };
        mutant!(MirrorNotFreed => return list(set, Extent::new(blkno, 1)));
        list(set, Extent::new(blkno, self.node_blocks));
    }
}

/// Adds an extent to a list that has room for it. Only a corrupt tree can free a block twice; the
/// block is then listed once.
fn list(set: &mut CarvedExtents<'_>, extent: Extent) {
    let added = set.add(extent);
    assert!(added != Err(NotChanged::Full), "the plan reserved room for the extent");
}
