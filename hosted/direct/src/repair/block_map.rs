//! A set of blocks, with one bit for each block of the volume.

use outrider_core::format::BlockNo;
use outrider_core::format::extent::Extent;

/// A set of blocks. Blocks past the end of the volume are never in it, and are ignored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BlockMap {
    words: Vec<u64>,
    blocks: u64,
}

impl BlockMap {
    /// The empty set, for a volume of `blocks` blocks.
    pub(crate) fn new(blocks: u64) -> BlockMap {
        BlockMap { words: vec![0; blocks.div_ceil(64) as usize], blocks }
    }

    /// The index and mask of each word that holds a part of the extent.
    fn masks(&self, extent: Extent) -> impl Iterator<Item = (usize, u64)> + use<> {
        let (mut at, end) = (extent.start().0, extent.end().0.min(self.blocks));
        std::iter::from_fn(move || {
            (at < end).then(|| {
                let upto = end.min((at / 64 + 1) * 64);
                let part = ((at / 64) as usize, (u64::MAX >> (64 - (upto - at))) << (at % 64));
                at = upto;
                part
            })
        })
    }

    pub(crate) fn insert(&mut self, extent: Extent) {
        self.masks(extent).for_each(|(word, mask)| self.words[word] |= mask);
    }

    pub(crate) fn remove(&mut self, extent: Extent) {
        self.masks(extent).for_each(|(word, mask)| self.words[word] &= !mask);
    }

    /// Whether any block of the extent is in the set.
    pub(crate) fn overlaps(&self, extent: Extent) -> bool {
        self.masks(extent).any(|(word, mask)| self.words[word] & mask != 0)
    }

    /// Adds all blocks of another set of the same volume.
    pub(crate) fn union_with(&mut self, other: &BlockMap) {
        self.words.iter_mut().zip(&other.words).for_each(|(mine, theirs)| *mine |= theirs);
    }

    /// Removes all blocks of another set of the same volume.
    pub(crate) fn subtract(&mut self, other: &BlockMap) {
        self.words.iter_mut().zip(&other.words).for_each(|(mine, theirs)| *mine &= !theirs);
    }

    /// The first block in `at..end` whose bit equals `is_set`, or `end` if there is none.
    fn find(&self, mut at: u64, end: u64, is_set: bool) -> u64 {
        while at < end {
            let word = self.words[(at / 64) as usize];
            let ahead = (if is_set { word } else { !word }) >> (at % 64);
            if ahead != 0 {
                return end.min(at + u64::from(ahead.trailing_zeros()));
            }
            at = (at / 64 + 1) * 64;
        }
        end
    }

    fn extents(&self, within: Extent, is_set: bool) -> impl Iterator<Item = Extent> {
        let (mut at, end) = (within.start().0, within.end().0.min(self.blocks));
        std::iter::from_fn(move || {
            let start = self.find(at, end, is_set);
            at = self.find(start, end, !is_set);
            (start < end).then(|| Extent::between(BlockNo(start), BlockNo(at)))
        })
    }

    /// The maximal extents in `within` that are not in the set, in ascending order.
    pub(crate) fn clear_extents(&self, within: Extent) -> impl Iterator<Item = Extent> {
        self.extents(within, false)
    }

    /// The maximal extents in `within` that are in the set, in ascending order.
    pub(crate) fn set_extents(&self, within: Extent) -> impl Iterator<Item = Extent> {
        self.extents(within, true)
    }
}

#[cfg(test)]
mod tests {
    use super::{BlockMap, BlockNo, Extent};

    fn extent(start: u64, blocks: u64) -> Extent {
        Extent::new(BlockNo(start), blocks)
    }

    #[test]
    fn extents_cross_words_and_stop_at_the_end_of_the_volume() {
        let mut map = BlockMap::new(300);
        map.insert(extent(60, 140));
        map.insert(extent(290, u64::MAX));
        map.remove(extent(127, 2));
        let all = extent(0, 1000);
        let set: Vec<_> = map.set_extents(all).collect();
        assert_eq!(set, [extent(60, 67), extent(129, 71), extent(290, 10)]);
        let clear: Vec<_> = map.clear_extents(all).collect();
        assert_eq!(clear, [extent(0, 60), extent(127, 2), extent(200, 90)]);
        assert!(map.overlaps(extent(0, 61)) && !map.overlaps(extent(0, 60)));
        assert!(map.overlaps(extent(299, 1)) && !map.overlaps(extent(300, 1)));
    }
}
