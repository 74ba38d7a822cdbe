//! The reference counts of the blocks that files share: a table, and a queue of its changes.
//!
//! | tree | key | value |
//! |---|---|---|
//! | references | [`FreedKey`](super::records::FreedKey) | a list of additions and drops |
//! | shared | [`BlockKey`] | [`SharedRecord`] |
//!
//! # Invariants
//!
//! * A block's count, plus its queued additions, minus its queued drops, is the number of file
//!   extents that map it. A block without a record has the count 1.
//! * Each extent that maps a block of the table or the queue is
//!   [cloned](super::item::Written::is_cloned).
//! * The ranges of the records are disjoint.

use super::extent::Extent;
use super::records::{self, BlockKey, LIST_MAX, Length};
use super::wire::message::{PoolPartRecord, PoolParts};
use crate::error::Corruption;
use crate::record;
use zerocopy::FromBytes;
use zerocopy::little_endian::{U32, U64};

/// A count that has reached this value keeps it, and its blocks are never freed.
pub const COUNT_MAX: u32 = u32::MAX;

const _: () = assert!(size_of::<PoolPartRecord>() == size_of::<Extent>());

record! {
    /// The count of a range of blocks, whose last block is stored in the key.
    pub struct SharedRecord [12] {
        /// Length in blocks.
        blocks: U64,
        /// The references to each block, at least 1. At 2^32 - 1 it no longer changes.
        count: U32,
    }
}

/// A verified record of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SharedExtent {
    /// The blocks.
    pub extent: Extent,
    /// The references to each of them.
    pub count: u32,
}

impl SharedExtent {
    /// Parses an item of the table, in a volume of `blocks` blocks.
    pub fn parse(key: &[u8], value: &[u8], blocks: u64) -> Result<SharedExtent, Corruption> {
        let key = BlockKey::read_from_bytes(key).map_err(|_| Corruption::Bounds)?;
        let record = SharedRecord::read_from_bytes(value).map_err(|_| Corruption::Bounds)?;
        let extent = records::extent(key.last, &Length { count: record.blocks }, blocks)?;
        match record.count.get() {
            0 => Err(Corruption::Value),
            count => Ok(SharedExtent { extent, count }),
        }
    }

    /// Its key.
    #[must_use]
    pub fn key(&self) -> BlockKey {
        BlockKey::of(&self.extent)
    }

    /// Its value.
    #[must_use]
    pub fn emit(&self) -> SharedRecord {
        SharedRecord { blocks: self.extent.len().into(), count: self.count.into() }
    }

    /// The blocks that copies would take in addition. Sums of these wrap around.
    #[must_use]
    pub fn saved_blocks(&self) -> u64 {
        self.extent.len().wrapping_mul(u64::from(self.count) - 1)
    }
}

/// Parses a list of the queue, in a volume of `blocks` blocks.
pub fn queued(value: &[u8], blocks: u64) -> Result<PoolParts<'_>, Corruption> {
    let records = <[PoolPartRecord]>::ref_from_bytes(value).map_err(|_| Corruption::Bounds)?;
    let parts = PoolParts::new(records).map_err(|_| Corruption::Value)?;
    if !parts.iter().all(|part| part.pool.is_reference()) {
        return Err(Corruption::Value);
    }
    let is_inside = parts.iter().all(|part| part.is_inside(blocks));
    match is_inside && (1..=LIST_MAX).contains(&parts.len()) {
        true => Ok(parts),
        false => Err(Corruption::Bounds),
    }
}
