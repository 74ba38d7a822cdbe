//! A contiguous range of blocks. The same type is used in memory and on the device.

use super::BlockNo;
use super::layout::{FIRST_BLKNO, spare_blkno};
use crate::record;
use zerocopy::little_endian::U64;

record! {
    /// A contiguous range of blocks or, in a loan, of inode numbers or run IDs.
    pub struct Extent [16] {
        /// First block.
        blkno: U64,
        /// Number of blocks.
        blocks: U64,
    }
}

impl Extent {
    /// The empty extent.
    pub const NONE: Extent = Extent { blkno: U64::new(0), blocks: U64::new(0) };

    /// The extent of `blocks` blocks from `blkno`.
    #[must_use]
    pub fn new(blkno: BlockNo, blocks: u64) -> Extent {
        Extent { blkno: blkno.0.into(), blocks: blocks.into() }
    }

    /// The extent `start..end`. Requires `start <= end`.
    #[must_use]
    pub fn between(start: BlockNo, end: BlockNo) -> Extent {
        Extent::new(start, end.0 - start.0)
    }

    /// First block.
    #[must_use]
    pub fn start(&self) -> BlockNo {
        BlockNo(self.blkno.get())
    }

    /// Number of blocks.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.blocks.get()
    }

    /// Whether the extent has no blocks.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The block after the last.
    #[must_use]
    pub fn end(&self) -> BlockNo {
        self.start().plus(self.len())
    }

    /// The block after the last, or `None` on overflow, which unverified input can cause.
    #[must_use]
    pub fn checked_end(&self) -> Option<BlockNo> {
        self.blkno.get().checked_add(self.len()).map(BlockNo)
    }

    /// Last block of an extent that isn't empty.
    #[must_use]
    pub fn last(&self) -> BlockNo {
        BlockNo(self.end().0 - 1)
    }

    /// Whether the extent contains the block.
    #[must_use]
    pub fn contains(&self, blkno: BlockNo) -> bool {
        self.start() <= blkno && blkno < self.end()
    }

    /// Whether the extent contains all blocks of `other`.
    #[must_use]
    pub fn covers(&self, other: &Extent) -> bool {
        self.start() <= other.start() && other.end() <= self.end()
    }

    /// Whether the extent is non-empty and lies within the allocatable area of a volume of `blocks`
    /// blocks.
    #[must_use]
    pub fn is_inside(&self, blocks: u64) -> bool {
        !self.is_empty()
            && self.start() >= FIRST_BLKNO
            && self.len() <= blocks
            && self.end() <= spare_blkno(blocks)
    }

    /// Splits the extent into at most `blocks` leading blocks and the rest.
    #[must_use]
    pub fn split(&self, blocks: u64) -> (Extent, Extent) {
        let first = Extent::new(self.start(), self.len().min(blocks));
        (first, Extent::between(first.end(), self.end()))
    }

    /// Returns the remainders before and after `part`, which the extent must cover.
    #[must_use]
    pub fn without(&self, part: &Extent) -> (Extent, Extent) {
        (Extent::between(self.start(), part.start()), Extent::between(part.end(), self.end()))
    }

    /// Concatenates the two extents if `next` starts where this one ends.
    #[must_use]
    pub fn joined(&self, next: &Extent) -> Option<Extent> {
        (self.end() == next.start()).then(|| Extent::new(self.start(), self.len() + next.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::Extent;
    use crate::format::BlockNo;

    fn extent(start: u64, blocks: u64) -> Extent {
        Extent::new(BlockNo(start), blocks)
    }

    #[test]
    fn split_join_and_containment() {
        let whole = extent(10, 5);
        assert_eq!((whole.end(), whole.last()), (BlockNo(15), BlockNo(14)));
        let contained =
            |range: core::ops::Range<u64>| range.filter(|at| whole.contains(BlockNo(*at)));
        assert!(contained(0..30).eq(10..15));
        assert_eq!(whole.split(2), (extent(10, 2), extent(12, 3)));
        assert_eq!(whole.split(9), (whole, extent(15, 0)));
        assert_eq!(whole.without(&extent(11, 1)), (extent(10, 1), extent(12, 3)));
        assert_eq!(whole.without(&whole), (extent(10, 0), extent(15, 0)));
        assert!(whole.covers(&extent(12, 3)) && !whole.covers(&extent(12, 4)));
        assert_eq!(extent(10, 2).joined(&extent(12, 3)), Some(whole));
        assert_eq!(extent(10, 2).joined(&extent(13, 2)), None);
    }
}
