//! The reserves of a volume: how much space must stay free after each kind of allocation.
//!
//! ```text
//!   free blocks
//!     data_floor  -+-  file data and new metadata stop here; statfs reports zero
//!                  |   writes into preallocated extents use the upper half of this part
//!     lend_floor  -+-  clients that state no purpose stop here
//!                  |   only deletes use the upper quarter of this part
//!     FREE_MIN    -+-  compactions stop here
//!                  |   commit reserves
//!     0           -+-
//! ```
//!
//! # Invariants
//!
//! * Live data and metadata never take the space below [`run_floor`] of
//!   [`Convert`](LoanPurpose::Convert). What deletes write there is garbage that compaction
//!   removes.
//! * Below the floor for deletes there is room for the smallest compaction.
//! * Each floor also holds for the free space in [long](LONG_BLOCKS) extents: see [`long_floor`].

use super::finalize::{FREE_MIN, RESERVE_TARGET};
use crate::format::BlockNo;
use crate::format::layout::BLOCKS_MIN;
use crate::format::run::SEGMENT_BLOCKS;
use crate::format::wire::message::LoanPurpose;
use crate::mutant::{Mutant, is_active};

/// Blocks of the largest compaction: thirteen segments, and waste at the ends of its outputs.
pub const MERGE_BLOCKS_MAX: u64 = 14 * SEGMENT_BLOCKS;
/// Blocks of the smallest compaction that always exists: two full runs, and the same waste.
pub const MERGE_BLOCKS_MIN: u64 = 2 * SEGMENT_BLOCKS + SEGMENT_BLOCKS / 2;
/// Length from which a free extent is long. The smallest compaction fits into the number of long
/// extents that one change of the manifest can name. Shorter extents are fragments.
pub const LONG_BLOCKS: u64 = 32;
/// The shortest extent that is used for a run: index, filter and two blocks of items.
pub const RUN_BLOCKS_MIN: u64 = 4;
/// The largest reserve for the transactions of deletes: full ones, of a few clients.
const DELETE_BLOCKS_MAX: u64 = 32 * SEGMENT_BLOCKS;

const _: () = assert!(BLOCKS_MIN / 16 * 3 / 4 >= MERGE_BLOCKS_MIN);

fn merge_reserve(volume_blocks: u64) -> u64 {
    MERGE_BLOCKS_MAX.min(volume_blocks / 16)
}

fn delete_reserve(volume_blocks: u64) -> u64 {
    DELETE_BLOCKS_MAX.min(volume_blocks / 32)
}

/// Free blocks reserved for commits and for the server's own compactions.
#[must_use]
pub fn lend_floor(volume_blocks: u64) -> u64 {
    FREE_MIN + merge_reserve(volume_blocks)
}

/// Free blocks that neither file data nor new metadata may use.
#[must_use]
pub fn data_floor(volume_blocks: u64) -> u64 {
    lend_floor(volume_blocks) + delete_reserve(volume_blocks)
}

/// Blocks that must stay free after blocks for runs are lent for this purpose.
#[must_use]
pub fn run_floor(purpose: LoanPurpose, volume_blocks: u64) -> u64 {
    let floor = lend_floor(volume_blocks);
    match purpose {
        _ if is_active(Mutant::GrowthUsesReserve) => floor,
        LoanPurpose::Prefetch | LoanPurpose::Grow => data_floor(volume_blocks),
        LoanPurpose::Convert => floor + delete_reserve(volume_blocks) / 2,
        LoanPurpose::Unstated => floor,
        LoanPurpose::Delete => floor - merge_reserve(volume_blocks) / 4,
    }
}

/// The number of blocks below a floor that must be in long extents. Half of the space for commit
/// reserves may be in fragments.
#[must_use]
pub fn long_floor(floor: u64) -> u64 {
    floor.saturating_sub(2 * RESERVE_TARGET)
}

/// Free blocks below which no freed extent is withheld for readers of older roots.
#[must_use]
pub fn pin_floor(volume_blocks: u64) -> u64 {
    data_floor(volume_blocks) + volume_blocks / 64
}

/// The first block of the zone that runs use first and file data last. Files take the lowest free
/// blocks, so the reserves lie in this zone, between runs, and compaction keeps them long.
#[must_use]
pub fn run_zone(volume_blocks: u64) -> BlockNo {
    BlockNo(volume_blocks - (4 * data_floor(volume_blocks)).min(volume_blocks / 4))
}
