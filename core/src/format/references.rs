//! The reference counts of the blocks that files share: a table, and a queue of its changes.
//!
//! | tree | key | value |
//! |---|---|---|
//! | references | [`FreedKey`](super::records::FreedKey) | a list of additions and drops |
//! | shared | [`BlockKey`] | [`SharedRecord`], and at the count 0 a [`HoldRecord`] |
//!
//! # Invariants
//!
//! * A block's count, plus its queued additions, minus its queued drops, is the number of live
//!   extents that map it. A block without a record has the count 1.
//! * Each live extent that maps a block of the table or the queue is
//!   [cloned](super::item::Written::is_cloned).
//! * Blocks of the count 0 are *held* for [snapshots](super::snapshots). Runs have no other count.
//! * The ranges of the records are disjoint.

use super::extent::Extent;
use super::records::{self, BlockKey, LIST_MAX, Length};
use super::snapshots::{Era, Snapshot};
use super::wire::message::{PoolPartRecord, PoolParts};
use crate::error::Corruption;
use crate::record;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, IntoBytes};

/// A count that has reached this value keeps it, and its blocks are never freed.
pub const COUNT_MAX: u32 = u32::MAX;

const _: () = assert!(size_of::<PoolPartRecord>() == size_of::<Extent>());

record! {
    /// The count of a range of blocks, whose last block is stored in the key.
    pub struct SharedRecord [12] {
        /// Length in blocks.
        blocks: U64,
        /// The references to each block. At 2^32 - 1 it no longer changes.
        count: U32,
    }

    /// Follows a `SharedRecord` whose count is 0. Snapshot n holds the blocks if `birth < n <=
    /// death`.
    pub struct HoldRecord [7] {
        /// The birth of the blocks.
        birth: [u8; 3],
        /// The era in which their count reached 0.
        death: [u8; 3],
        /// 1 for the blocks of one run, 0 for file data.
        is_run: u8,
    }
}

/// The value of an item of the table.
pub type SharedValue = heapless::Vec<u8, { size_of::<SharedRecord>() + size_of::<HoldRecord>() }>;

/// The snapshots that may map blocks which nothing live maps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hold {
    /// None up to this one does.
    pub birth: Era,
    /// None after this one does.
    pub death: Era,
    /// The blocks are those of one run.
    pub is_run: bool,
}

impl Hold {
    /// Those of these snapshots, which are in order, that hold the blocks.
    pub fn holders(self, all: &[Snapshot]) -> impl Iterator<Item = &Snapshot> {
        let later = all[all.partition_point(|it| it.era <= self.birth)..].iter();
        later.take_while(move |it| it.era <= self.death).filter(|it| it.is_holding())
    }

    fn parse(value: &[u8]) -> Result<Hold, Corruption> {
        let record = HoldRecord::read_from_bytes(value).map_err(|_| Corruption::Value)?;
        let [birth, death] = [record.birth, record.death].map(Era::from_bytes);
        let hold = Hold { birth, death, is_run: record.is_run == 1 };
        if birth < death && record.is_run <= 1 { Ok(hold) } else { Err(Corruption::Value) }
    }
}

/// A verified record of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SharedExtent {
    /// The blocks.
    pub extent: Extent,
    /// The references to each of them.
    pub count: u32,
    /// Present exactly if that is 0.
    pub hold: Option<Hold>,
}

impl SharedExtent {
    /// Parses an item of the table, in a volume of `blocks` blocks.
    pub fn parse(key: &[u8], value: &[u8], blocks: u64) -> Result<SharedExtent, Corruption> {
        let key = BlockKey::read_from_bytes(key).map_err(|_| Corruption::Bounds)?;
        let (record, rest) =
            SharedRecord::read_from_prefix(value).map_err(|_| Corruption::Bounds)?;
        let extent = records::extent(key.last, &Length { count: record.blocks }, blocks)?;
        match record.count.get() {
            0 => Ok(SharedExtent { extent, count: 0, hold: Some(Hold::parse(rest)?) }),
            count if rest.is_empty() => Ok(SharedExtent { extent, count, hold: None }),
            _ => Err(Corruption::Bounds),
        }
    }

    /// Its key.
    #[must_use]
    pub fn key(&self) -> BlockKey {
        BlockKey::of(&self.extent)
    }

    /// Its value.
    #[must_use]
    pub fn emit(&self) -> SharedValue {
        let record = SharedRecord { blocks: self.extent.len().into(), count: self.count.into() };
        let hold = self.hold.map(|Hold { birth, death, is_run }| HoldRecord {
            birth: birth.to_bytes(),
            death: death.to_bytes(),
            is_run: is_run.into(),
        });
        record.as_bytes().iter().chain(hold.as_slice().as_bytes()).copied().collect()
    }

    /// Its blocks, if they are held.
    #[must_use]
    pub fn held_blocks(&self) -> u64 {
        self.hold.map_or(0, |_| self.extent.len())
    }

    /// The blocks that copies would take in addition. Sums of these wrap around.
    #[must_use]
    pub fn saved_blocks(&self) -> u64 {
        self.extent.len().wrapping_mul(self.count.saturating_sub(1).into())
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
