//! The block map: bitmaps of owned blocks, visited nodes, and boundaries of free extents.
//!
//! # Invariants
//!
//! * The map takes three bits per volume block, and nothing else in it grows with the volume.
//! * Both free trees toggle `edges` at each extent's first block and at the block after its last.
//!   The remaining bits therefore delimit exactly the blocks that are free in only one tree.
//! * Once the free trees are compared, `edges` holds the [counted](super::shared) blocks instead.
//! * Once the leaks are found, `owned` holds the [protected](super::snapshot_data) blocks instead.

use crate::arena::{Arena, ArenaFull};
use crate::format::BlockNo;
use crate::format::extent::Extent;
use crate::format::layout::{FIRST_BLKNO, spare_blkno};

pub(super) struct Map<'m> {
    owned: &'m mut [u64],
    nodes: &'m mut [u64],
    edges: &'m mut [u64],
    blocks: u64,
}

/// The word index and mask of a block's bit.
fn bit(blkno: u64) -> (usize, u64) {
    ((blkno / 64) as usize, 1 << (blkno % 64))
}

/// The first block in `at..end` whose bit equals `set`, or `end` if there is none.
fn find(words: &[u64], mut at: u64, end: u64, set: bool) -> u64 {
    while at < end {
        let word = if set { words[(at / 64) as usize] } else { !words[(at / 64) as usize] };
        let ahead = word >> (at % 64);
        if ahead != 0 {
            return end.min(at + u64::from(ahead.trailing_zeros()));
        }
        at = (at / 64 + 1) * 64;
    }
    end
}

/// The first range in `at..end` whose bits equal `set`.
fn find_range(words: &[u64], at: u64, end: u64, set: bool) -> Option<Extent> {
    let start = find(words, at, end, set);
    (start < end).then(|| Extent::between(BlockNo(start), BlockNo(find(words, start, end, !set))))
}

/// Sets the bits of an extent inside the volume.
fn mark(words: &mut [u64], extent: Extent) {
    let (mut at, end) = (extent.start().0, extent.end().0);
    while at < end {
        let upto = end.min((at / 64 + 1) * 64);
        words[(at / 64) as usize] |= (u64::MAX >> (64 - (upto - at))) << (at % 64);
        at = upto;
    }
}

impl<'m> Map<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, blocks: u64) -> Result<Map<'m>, ArenaFull> {
        let words = u32::try_from(blocks.div_ceil(64)).map_err(|_| ArenaFull)?;
        Ok(Map {
            owned: arena.slice(words, |_| 0)?,
            nodes: arena.slice(words, |_| 0)?,
            edges: arena.slice(words, |_| 0)?,
            blocks,
        })
    }

    /// Clears all bitmaps.
    pub(super) fn clear(&mut self) {
        self.owned.fill(0);
        self.nodes.fill(0);
        self.edges.fill(0);
    }

    /// Marks an extent inside the volume as owned, stopping after the first range that already had
    /// an owner. Returns that range, if any, and the remainder still to be claimed.
    pub(super) fn claim(&mut self, extent: Extent) -> (Option<Extent>, Extent) {
        let (start, end) = (extent.start().0, extent.end().0);
        let double = find(self.owned, start, end, true);
        mark(self.owned, Extent::between(BlockNo(start), BlockNo(double)));
        let upto = find(self.owned, double, end, false);
        let rest = Extent::between(BlockNo(upto), BlockNo(end));
        let double = Extent::between(BlockNo(double), BlockNo(upto));
        ((!double.is_empty()).then_some(double), rest)
    }

    /// Ends the comparison of the free trees. No block is counted yet.
    pub(super) fn begin_counted(&mut self) {
        self.edges.fill(0);
    }

    /// Marks an extent inside the volume as counted.
    pub(super) fn mark_counted(&mut self, extent: Extent) {
        mark(self.edges, extent);
    }

    /// The first range of counted blocks in an extent inside the volume.
    pub(super) fn counted(&self, within: Extent) -> Option<Extent> {
        find_range(self.edges, within.start().0, within.end().0, true)
    }

    /// Marks an extent inside the volume as protected.
    pub(super) fn protect(&mut self, extent: Extent) {
        mark(self.owned, extent);
    }

    /// The first range of an extent inside the volume that is not protected.
    pub(super) fn unprotected(&self, within: Extent) -> Option<Extent> {
        find_range(self.owned, within.start().0, within.end().0, false)
    }

    /// Marks a node, or the start of a held run, as visited. Returns whether it was not before.
    pub(super) fn visit(&mut self, blkno: BlockNo) -> bool {
        let (word, mask) = bit(blkno.0);
        let first = self.nodes[word] & mask == 0;
        self.nodes[word] |= mask;
        first
    }

    /// Toggles the edges of a free extent, which must end at or before the spare super block.
    pub(super) fn toggle(&mut self, extent: Extent) {
        for edge in [extent.start(), extent.end()] {
            let (word, mask) = bit(edge.0);
            self.edges[word] ^= mask;
        }
    }

    fn range(&self, from: BlockNo) -> (u64, u64) {
        (from.0.max(FIRST_BLKNO.0), spare_blkno(self.blocks).0)
    }

    /// The next range at or after `from` that has no owner.
    pub(super) fn leak(&self, from: BlockNo) -> Option<Extent> {
        let (at, end) = self.range(from);
        find_range(self.owned, at, end, false)
    }

    /// The next range at or after `from` that is free in only one tree.
    pub(super) fn uneven(&self, from: BlockNo) -> Option<Extent> {
        let (at, end) = self.range(from);
        let start = find(self.edges, at, end, true);
        let upto = find(self.edges, start + 1, end, true);
        (start < end).then(|| Extent::between(BlockNo(start), BlockNo(upto)))
    }
}

#[cfg(test)]
mod tests {
    use super::{Extent, Map};
    use crate::arena::Arena;
    use crate::arena::tests::region;
    use crate::format::BlockNo;
    use proptest::prelude::*;

    const BLOCKS: u64 = 1000;

    fn map() -> Map<'static> {
        let mut measure = Arena::measuring();
        Map::carve(&mut measure, BLOCKS).unwrap();
        Map::carve(&mut Arena::new(region(measure.bytes_used())).unwrap(), BLOCKS).unwrap()
    }

    fn extent(start: u64, blocks: u64) -> Extent {
        Extent::new(BlockNo(start), blocks)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn claims_match_array_model(
            claims in prop::collection::vec((256u64..999, 1u64..300), 1..12),
        ) {
            let (mut map, mut owned) = (map(), [0u32; BLOCKS as usize]);
            for (start, blocks) in claims {
                let mut rest = extent(start, blocks.min(999 - start));
                let whole = start..rest.end().0;
                let mut doubles = [false; BLOCKS as usize];
                while !rest.is_empty() {
                    let (double, left) = map.claim(rest);
                    for blkno in double.iter().flat_map(|d| d.start().0..d.end().0) {
                        doubles[blkno as usize] = true;
                    }
                    prop_assert!(left.len() < rest.len());
                    rest = left;
                }
                for blkno in whole {
                    prop_assert_eq!(doubles[blkno as usize], owned[blkno as usize] > 0);
                    owned[blkno as usize] += 1;
                }
            }
            let (mut at, mut leaked) = (BlockNo(0), [false; BLOCKS as usize]);
            while let Some(leak) = map.leak(at) {
                leaked[leak.start().0 as usize..leak.end().0 as usize].fill(true);
                at = leak.end();
            }
            for blkno in 256..999 {
                prop_assert_eq!(leaked[blkno], owned[blkno] == 0);
            }
        }
    }

    #[test]
    fn blocks_free_in_only_one_tree_are_found() {
        let mut map = map();
        for free in [extent(256, 10), extent(300, 699)] {
            map.toggle(free);
        }
        assert_eq!(map.uneven(BlockNo(0)), Some(extent(256, 10)));
        map.toggle(extent(256, 10));
        map.toggle(extent(300, 600));
        assert_eq!(map.uneven(BlockNo(0)), Some(extent(900, 99)));
        assert_eq!(map.uneven(BlockNo(999)), None);
        map.toggle(extent(900, 99));
        assert_eq!(map.uneven(BlockNo(0)), None);
    }

    #[test]
    fn second_visit_of_node_is_detected() {
        let mut map = map();
        assert!(map.visit(BlockNo(300)) && !map.visit(BlockNo(300)) && map.visit(BlockNo(301)));
    }
}
