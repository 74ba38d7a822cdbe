//! The unit in which a device frees space.
//!
//! A thin pool or an array ignores the part of a discard that covers only some of a unit.

use crate::format::extent::Extent;
use crate::format::{BLOCK_BYTES, BlockNo};

/// A device's discard granularity and alignment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiscardUnit {
    /// At least 1, and not always a power of two.
    blocks: u64,
    /// The blocks of the device's first unit that lie before the device, as with a partition.
    skew: u64,
}

impl DiscardUnit {
    /// The unit of a device that frees single blocks.
    pub const BLOCK: DiscardUnit = DiscardUnit { blocks: 1, skew: 0 };

    /// Units of `granularity` bytes, of which one begins at the byte `alignment`. Units that do not
    /// consist of whole blocks give [`BLOCK`](Self::BLOCK).
    #[must_use]
    pub fn of_bytes(granularity: u32, alignment: u32) -> DiscardUnit {
        let [granularity, alignment] = [granularity, alignment].map(u64::from);
        let block = BLOCK_BYTES as u64;
        if granularity == 0 || granularity % block != 0 || alignment % block != 0 {
            return DiscardUnit::BLOCK;
        }
        let blocks = granularity / block;
        DiscardUnit { blocks, skew: (blocks - alignment / block % blocks) % blocks }
    }

    /// Its size in blocks.
    #[must_use]
    pub const fn blocks(self) -> u64 {
        self.blocks
    }

    /// The whole units in an extent, if there are any.
    pub(super) fn within(self, extent: Extent) -> Option<Extent> {
        let start = (extent.start().0 + self.skew).next_multiple_of(self.blocks);
        let end = (extent.end().0 + self.skew) / self.blocks * self.blocks;
        (start < end).then(|| Extent::new(BlockNo(start - self.skew), end - start))
    }

    /// The most blocks in whole units that do not exceed `blocks`, but at least one unit.
    pub(super) fn round(self, blocks: u64) -> u64 {
        (blocks / self.blocks).max(1) * self.blocks
    }

    /// The blocks from `start` to the next boundary between pieces of `piece` blocks, which are
    /// whole units.
    pub(super) fn rest_of_piece(self, start: BlockNo, piece: u64) -> u64 {
        piece - (start.0 + self.skew) % piece
    }
}
