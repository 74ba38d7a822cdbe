//! The allocation of blocks for the new state.
//!
//! # Invariants
//!
//! * Blocks that repair writes are in no structure and no file of the old state. Those that the old
//!   trees list as unused come first: any other may hold the data of a file that was lost.
//! * Reserves are only named, not written, so they may have any block that ends up free.

use super::block_map::BlockMap;
use super::error::Error;
use outrider_core::format::block::Volume;
use outrider_core::format::extent::Extent;
use outrider_core::format::root::{RootBlock, TAKEOVER_ROUNDS, takeover_blocks};
use outrider_core::store::finalize::{RESERVE_TARGET, with_mirrors};
use outrider_core::store::reserves::{LONG_BLOCKS, long_floor};
use std::cmp::Reverse;

/// The most extents in a new commit reserve. Finalization needs room for more.
pub(crate) const RESERVE_PIECES: usize = 32;

/// The number of blocks in the reserves of a new root.
pub(crate) fn reserve_blocks(volume: &Volume) -> u64 {
    with_mirrors(RESERVE_TARGET, volume.node_blocks())
        + TAKEOVER_ROUNDS as u64 * takeover_blocks(volume)
}

/// The number of blocks by which these free extents fall short of a floor. As for the server, most
/// of a floor must be in long extents.
pub(crate) fn shortfall(free: &[Extent], floor: u64) -> u64 {
    let lengths = free.iter().map(Extent::len);
    let (all, long) = (lengths.clone().sum(), lengths.filter(|len| *len >= LONG_BLOCKS).sum());
    floor.saturating_sub(all).max(long_floor(floor).saturating_sub(long))
}

/// The owned blocks of the new state, and the blocks that may be written.
pub(crate) struct Space {
    area: Extent,
    owned: BlockMap,
    /// The extents that may be written, in ascending order: the preferred ones, and the others.
    writable: [Vec<Extent>; 2],
    /// In each list, the extents before this one are too short for a node.
    node_cursors: [usize; 2],
}

impl Space {
    /// `owned` has the blocks that keep their owner, and `blocked` all that must not be written.
    pub(crate) fn new(
        area: Extent,
        owned: BlockMap,
        mut blocked: BlockMap,
        unused: Option<&BlockMap>,
    ) -> Space {
        blocked.union_with(&owned);
        let mut writable = [Vec::new(), Vec::new()];
        for extent in blocked.clear_extents(area) {
            match unused {
                Some(unused) => {
                    writable[0].extend(unused.set_extents(extent));
                    writable[1].extend(unused.clear_extents(extent));
                }
                None => writable[1].push(extent),
            }
        }
        Space { area, owned, writable, node_cursors: [0; 2] }
    }

    /// Takes blocks as near to the end of the volume as possible, where the server puts runs.
    pub(crate) fn take_last(&mut self, blocks: u64) -> Option<Extent> {
        let mut extents = self.writable.iter_mut().flat_map(|list| list.iter_mut().rev());
        let extent = extents.find(|extent| extent.len() >= blocks)?;
        let (rest, taken) = extent.split(extent.len() - blocks);
        *extent = rest;
        self.owned.insert(taken);
        Some(taken)
    }

    /// Takes the blocks of a node, as near to the start as possible. `blocks` is always the same.
    pub(crate) fn take_node(&mut self, blocks: u64) -> Result<Extent, Error> {
        for (list, cursor) in self.writable.iter_mut().zip(&mut self.node_cursors) {
            *cursor += list[*cursor..].iter().take_while(|extent| extent.len() < blocks).count();
            if let Some(extent) = list.get_mut(*cursor) {
                let (taken, rest) = extent.split(blocks);
                *extent = rest;
                self.owned.insert(taken);
                return Ok(taken);
            }
        }
        Err(Error::NoSpace)
    }

    /// The lengths of the extents that may be written.
    pub(crate) fn lengths(&self) -> impl Iterator<Item = u64> {
        self.writable.iter().flatten().map(Extent::len)
    }

    /// Keeps blocks from being free. They must not be writable.
    pub(crate) fn keep(&mut self, extent: Extent) {
        self.owned.insert(extent);
    }

    /// Frees blocks of the old state. They cannot be written.
    pub(crate) fn release(&mut self, extent: Extent) {
        self.owned.remove(extent);
    }

    /// The extents without an owner.
    pub(crate) fn free(&self) -> impl Iterator<Item = Extent> {
        self.owned.clear_extents(self.area)
    }

    /// Names the reserves of the new root, around the blocks in `bad`, and returns the remaining
    /// free extents. Only the takeover reserve of the next round is required: its leader refills
    /// the others.
    pub(crate) fn finish(
        mut self,
        volume: &Volume,
        bad: &[Extent],
        root: &mut RootBlock,
    ) -> Result<Vec<Extent>, Error> {
        let mut excluded = self.owned.clone();
        bad.iter().for_each(|extent| excluded.insert(*extent));
        let mut free: Vec<Extent> = excluded.clear_extents(self.area).collect();
        let mut take = |extent: &mut Extent, blocks: u64| {
            let (taken, rest) = extent.split(blocks);
            *extent = rest;
            self.owned.insert(taken);
            taken
        };
        let (node, takeover) = (volume.node_blocks(), takeover_blocks(volume));
        let first =
            free.iter_mut().find(|extent| extent.len() >= takeover).ok_or(Error::NoSpace)?;
        root.takeover[0] = take(first, takeover).blkno;
        let (mut wanted, mut reserve) = (with_mirrors(RESERVE_TARGET, node), Vec::new());
        while wanted > 0 && reserve.len() < RESERVE_PIECES {
            let fit = |extent: &&mut Extent| Reverse(extent.len().min(wanted));
            let Some(best) = free.iter_mut().min_by_key(fit).filter(|it| it.len() >= node) else {
                break;
            };
            let blocks = wanted.min(best.len() / node * node);
            reserve.push(take(best, blocks));
            wanted -= blocks;
        }
        reserve.sort_by_key(Extent::start);
        root.reserve[..reserve.len()].copy_from_slice(&reserve);
        for start in &mut root.takeover[1..] {
            if let Some(extent) = free.iter_mut().find(|extent| extent.len() >= takeover) {
                *start = take(extent, takeover).blkno;
            }
        }
        Ok(self.free().collect())
    }
}
