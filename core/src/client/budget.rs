//! The dirty budget: how much may have been changed and not be durable, and what that takes in the
//! runs of one transaction.
//!
//! What this module deliberately doesn't know: what is dirty, and which blocks are lent for runs.

use super::items::CHUNK_BYTES;
use crate::format::run::{self, FILTER_ITEMS, INDEX_KEYS, ITEMS_BYTES, SEGMENT_BLOCKS};
use crate::format::wire::message::RUNS_MAX;
use crate::lsm::build::{blocks_for, filter_blocks};

/// The dirty budget of the item cache, all of which one transaction can take. Or a part of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DirtyBudget {
    /// [`items::Limits::dirty_items`](super::items::Limits).
    pub dirty_items: u32,
    /// [`items::Limits::dirty_chunks`](super::items::Limits).
    pub dirty_chunks: u32,
}

impl DirtyBudget {
    /// Blocks that the runs of the largest transaction need, in segments. None: they don't fit the
    /// runs that a transaction can have, and so the limits are not valid.
    #[must_use]
    pub fn run_blocks(&self) -> Option<u64> {
        let mut share = self.share();
        let mut blocks = 0;
        for _ in 0..RUNS_MAX {
            if share.bytes == 0 {
                break;
            }
            let run = share.blocks().unwrap_or(SEGMENT_BLOCKS);
            share.part(run)?;
            blocks += run;
        }
        (share.bytes == 0 && blocks > 0).then_some(blocks)
    }

    /// Blocks of memory for them, however the runs divide the items: each run may end with a block
    /// of each kind that is nearly empty, and one is needed to end a run.
    pub(super) fn memory_blocks(&self) -> u32 {
        let Share { items, bytes } = self.share();
        let runs = RUNS_MAX as u64;
        let item_blocks = bytes.div_ceil(BYTES_USED_MIN) + runs;
        let index_blocks = item_blocks.div_ceil(INDEX_KEYS as u64) + runs;
        let filter_blocks = (items + runs) / u64::from(FILTER_ITEMS) + runs;
        (item_blocks + index_blocks + filter_blocks).min(runs * SEGMENT_BLOCKS) as u32 + 1
    }

    /// The number of parts in which a budget is measured out.
    pub(super) const PARTS: u32 = 1024;

    /// So many [parts](Self::PARTS) of it.
    pub(super) fn parts(&self, count: u32) -> DirtyBudget {
        let part = |of: u32| (u64::from(of) * u64::from(count) / u64::from(Self::PARTS)) as u32;
        DirtyBudget { dirty_items: part(self.dirty_items), dirty_chunks: part(self.dirty_chunks) }
    }

    /// What it takes in runs at the most.
    pub(super) fn share(&self) -> Share {
        let bytes = bytes_max(self.dirty_items, self.dirty_chunks);
        Share { items: self.dirty_items.into(), bytes }
    }
}

/// Bytes of a full item block that are used at the least: the next item may have been of the
/// largest.
const BYTES_USED_MIN: u64 = ITEMS_BYTES as u64 - (run::VALUE_BYTES_MAX as u64 + ITEM_BYTES);

/// Bytes that an item without a value takes.
const ITEM_BYTES: u64 = size_of::<run::RunItemHeader>() as u64 + 2;

/// Bytes that so many items of the cache take in runs, at the most.
fn bytes_max(items: u32, chunks: u32) -> u64 {
    u64::from(items) * ITEM_BYTES + u64::from(chunks) * CHUNK_BYTES as u64
}

/// Items that have no run yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Share {
    /// How many.
    pub(super) items: u64,
    /// How many bytes they take in runs.
    pub(super) bytes: u64,
}

impl Share {
    /// Blocks of a run of all of them, if they make one.
    pub(super) fn blocks(&self) -> Option<u64> {
        blocks_for(self.items, self.bytes)
    }

    /// Takes out what a run of so many blocks holds at the least, and says how many of them are for
    /// its filter. None: a run of so few holds nothing.
    pub(super) fn part(&mut self, blocks: u64) -> Option<usize> {
        // How many items those are can be estimated only. A filter that is too small for them is
        // less sharp.
        let bytes = bytes_held(blocks, 1).min(self.bytes);
        let items = (self.items * bytes).div_ceil(self.bytes.max(1));
        let filter = filter_blocks(items);
        let held = bytes_held(blocks, filter as u64);
        self.items -= items;
        self.bytes = self.bytes.saturating_sub(held);
        (held > 0).then_some(filter)
    }
}

/// Bytes of items that a run of so many blocks, with so many for its filter, holds at the least.
fn bytes_held(blocks: u64, filter: u64) -> u64 {
    let keys = INDEX_KEYS as u64;
    blocks.saturating_sub(filter) * keys / (keys + 1) * BYTES_USED_MIN
}
