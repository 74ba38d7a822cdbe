//! The dirty budget: the limit on uncommitted changes, and the space that they need in the runs of
//! one transaction.
//!
//! The bounds leave room for a parity block on every volume. A run returns what it does not use.

use super::items::CHUNK_BYTES;
use crate::format::parity::UNINDEXED_BLOCKS_MAX;
use crate::format::run::{self, FILTER_ITEMS, INDEX_KEYS, ITEMS_BYTES, SEGMENT_BLOCKS};
use crate::format::wire::message::RUNS_MAX;
use crate::lsm::build::{blocks_for, filter_blocks};

/// The item cache's dirty budget, or a fraction of it. One transaction can commit all of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DirtyBudget {
    /// [`items::Limits::dirty_items`](super::items::Limits).
    pub dirty_items: u32,
    /// [`items::Limits::dirty_chunks`](super::items::Limits).
    pub dirty_chunks: u32,
}

impl DirtyBudget {
    /// Blocks needed for the runs of the largest transaction, at most a segment per run. `None` if
    /// they exceed a transaction's number of runs, which makes the limits invalid.
    #[must_use]
    pub fn run_blocks(&self) -> Option<u64> {
        let mut share = self.unassigned();
        let mut blocks = 0;
        for _ in 0..RUNS_MAX {
            if share.bytes == 0 {
                break;
            }
            let run = share.blocks().unwrap_or(SEGMENT_BLOCKS);
            share.assign_run(run)?;
            blocks += run;
        }
        (share.bytes == 0 && blocks > 0).then_some(blocks)
    }

    /// Blocks of memory needed to build those runs, however the items are divided: each run may end
    /// with a nearly empty block of each kind, and finishing a run needs one more.
    pub(super) fn memory_blocks(&self) -> u32 {
        let Unassigned { items, bytes } = self.unassigned();
        let runs = RUNS_MAX as u64;
        let item_blocks = bytes.div_ceil(BYTES_USED_MIN) + runs;
        let index_blocks = item_blocks.div_ceil(INDEX_KEYS as u64) + runs;
        let filter_blocks = (items + runs) / u64::from(FILTER_ITEMS) + runs;
        let parity_blocks = runs;
        let blocks = item_blocks + index_blocks + filter_blocks + parity_blocks;
        blocks.min(runs * SEGMENT_BLOCKS) as u32 + 1
    }

    /// The granularity of budget fractions.
    pub(super) const PARTS: u32 = 1024;

    /// The fraction `count` / [`PARTS`](Self::PARTS) of the budget.
    pub(super) fn parts(&self, count: u32) -> DirtyBudget {
        let part = |of: u32| (u64::from(of) * u64::from(count) / u64::from(Self::PARTS)) as u32;
        DirtyBudget { dirty_items: part(self.dirty_items), dirty_chunks: part(self.dirty_chunks) }
    }

    /// Upper bound on the budget's size in runs.
    pub(super) fn unassigned(&self) -> Unassigned {
        let bytes = bytes_max(self.dirty_items, self.dirty_chunks);
        Unassigned { items: self.dirty_items.into(), bytes }
    }
}

/// Minimum bytes used in a full item block: the item that did not fit may have had the maximum
/// size.
const BYTES_USED_MIN: u64 = ITEMS_BYTES as u64 - (run::VALUE_BYTES_MAX as u64 + ITEM_BYTES);

/// Size of an item without a value.
const ITEM_BYTES: u64 = size_of::<run::RunItemHeader>() as u64 + 2;

/// Upper bound on the bytes that these cached items take in runs.
fn bytes_max(items: u32, chunks: u32) -> u64 {
    u64::from(items) * ITEM_BYTES + u64::from(chunks) * CHUNK_BYTES as u64
}

/// Items that are not yet assigned to a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Unassigned {
    /// Number of items.
    pub(super) items: u64,
    /// Their size in runs.
    pub(super) bytes: u64,
}

impl Unassigned {
    /// Blocks needed for a single run of all the items, or `None` if they do not fit one.
    pub(super) fn blocks(&self) -> Option<u64> {
        blocks_for(self.items, self.bytes)
    }

    /// Subtracts the minimum capacity of a run of `blocks` blocks, and returns its number of filter
    /// blocks. `None` if such a run is too small to hold anything.
    pub(super) fn assign_run(&mut self, blocks: u64) -> Option<usize> {
        // The item count is an estimate. An undersized filter only has more false positives.
        let bytes = bytes_held(blocks, 1).min(self.bytes);
        let items = (self.items * bytes).div_ceil(self.bytes.max(1));
        let filter = filter_blocks(items);
        let held = bytes_held(blocks, filter as u64);
        self.items -= items;
        self.bytes = self.bytes.saturating_sub(held);
        (held > 0).then_some(filter)
    }
}

/// Minimum bytes of items in a run of `blocks` blocks, `filter` of which hold its filter.
fn bytes_held(blocks: u64, filter: u64) -> u64 {
    let keys = INDEX_KEYS as u64;
    let room = blocks.saturating_sub(filter);
    // In a small run, the parity block takes the place of the index.
    let parity = u64::from(room > u64::from(UNINDEXED_BLOCKS_MAX) + 1);
    (room - parity) * keys / (keys + 1) * BYTES_USED_MIN
}

#[cfg(test)]
mod tests {
    use super::{BYTES_USED_MIN, SEGMENT_BLOCKS, Unassigned, bytes_held};
    use crate::lsm::build::run_blocks;

    #[test]
    fn bounds_leave_room_for_index_filter_and_parity() {
        for blocks in 3..=SEGMENT_BLOCKS {
            let bytes = bytes_held(blocks, 1);
            for has_parity in [false, true] {
                assert!(run_blocks(bytes / BYTES_USED_MIN, 1, has_parity) <= blocks);
            }
            let mut share = Unassigned { items: 1, bytes };
            assert_eq!(share.assign_run(share.blocks().unwrap()), Some(1));
            assert_eq!(share.bytes, 0, "{blocks} blocks");
        }
    }
}
