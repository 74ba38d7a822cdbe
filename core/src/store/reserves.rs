//! The reserves of a volume: how much space must stay free after each kind of allocation.
//!
//! ```text
//!   free blocks
//!     data        -+-  file data and new metadata stop here; statfs reports zero
//!                  |   with the feature `snapshots`: blocks for overwrites of shared data
//!                 -+-
//!                  |   writes into preallocated extents, and the archiver, use its upper half
//!     lend        -+-  clients that state no purpose stop here
//!                  |   only deletes use the upper quarter of this part
//!     commits     -+-  compactions stop here
//!                  |   commit reserves
//!     0           -+-
//! ```
//!
//! # Invariants
//!
//! * Live data and metadata never take the space below [`Floors::runs`] of
//!   [`Convert`](LoanPurpose::Convert). What deletes write there is garbage that compaction
//!   removes.
//! * The only file data below [`Floors::data`] is that of [overwrites](Floors::overwrites).
//! * Below the floor for deletes there is room for the smallest compaction.
//! * Each floor also holds for the free space in [long](LONG_BLOCKS) extents: see [`long_floor`].

use super::finalize::{FREE_MIN, RESERVE_TARGET};
use crate::format::BlockNo;
use crate::format::layout::BLOCKS_MIN;
use crate::format::run::SEGMENT_BLOCKS;
use crate::format::super_block::Super;
use crate::format::wire::message::LoanPurpose;
use crate::mutant;

pub use crate::alloc::LONG_BLOCKS;

/// Blocks of the largest compaction: thirteen segments, and waste at the ends of its outputs.
pub const MERGE_BLOCKS_MAX: u64 = 14 * SEGMENT_BLOCKS;
/// Blocks of the smallest compaction that always exists: two full runs, and the same waste.
pub const MERGE_BLOCKS_MIN: u64 = 2 * SEGMENT_BLOCKS + SEGMENT_BLOCKS / 2;
/// The shortest extent that is used for a run: index, filter and two blocks of items.
pub const RUN_BLOCKS_MIN: u64 = 4;
/// The largest reserve for the transactions of deletes: full ones, of a few clients.
const DELETE_BLOCKS_MAX: u64 = 32 * SEGMENT_BLOCKS;
/// The largest reserve for overwrites of shared data: 4 GiB.
const OVERWRITE_BLOCKS_MAX: u64 = 1 << 20;
/// One loan takes at most that reserve divided by this, so that it serves several mounts.
const OVERWRITE_LOANS: u64 = 8;
/// The most that redundancy adds to [`FREE_MIN`], so that as many leaders in a row can take over as
/// without it. The smallest volume has no space for this, and has reserves for two.
const MIRROR_BLOCKS_MAX: u64 = 2048;

const _: () = assert!(BLOCKS_MIN / 16 * 3 / 4 >= MERGE_BLOCKS_MIN);

fn merge_reserve(volume_blocks: u64) -> u64 {
    MERGE_BLOCKS_MAX.min(volume_blocks / 16)
}

fn delete_reserve(volume_blocks: u64) -> u64 {
    DELETE_BLOCKS_MAX.min(volume_blocks / 32)
}

/// The floors of one volume, in blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Floors {
    volume_blocks: u64,
    commits: u64,
    /// What snapshots add to the floors for data and for splits.
    snapshots: u64,
    overwrites: u64,
}

impl Floors {
    /// The floors of this volume.
    #[must_use]
    pub fn of(volume: &Super) -> Floors {
        let most = if volume.has_snapshots() { OVERWRITE_BLOCKS_MAX } else { 0 };
        let overwrites = most.min(volume.blocks() / 128);
        Floors { overwrites, ..Floors::new(volume.blocks(), volume.is_redundant()) }
    }

    /// The floors of a volume of this size, without the feature `snapshots`.
    #[must_use]
    pub fn new(volume_blocks: u64, is_redundant: bool) -> Floors {
        let mirrors = match is_redundant {
            true => MIRROR_BLOCKS_MAX.min(volume_blocks.saturating_sub(BLOCKS_MIN) / 16),
            false => 0,
        };
        Floors { volume_blocks, commits: FREE_MIN + mirrors, snapshots: 0, overwrites: 0 }
    }

    /// The floors if the newest snapshot has runs of this many blocks. Compacting those frees
    /// nothing, and deleting their files adds records of held blocks.
    #[must_use]
    pub fn with_snapshots(self, run_blocks: u64) -> Floors {
        mutant!(FloorNotRaised => return self);
        Floors { snapshots: 2 * run_blocks, ..self }
    }

    /// The floors for the space in long extents. Fragments can serve snapshots and overwrites, so
    /// these floors leave out their reserves.
    #[must_use]
    pub fn for_long_extents(self) -> Floors {
        Floors { snapshots: 0, overwrites: 0, ..self }
    }

    /// The free blocks in long extents below which runs prefer fragments. Each snapshot keeps nodes
    /// of the manifest, and commits need long extents for their successors. So runs leave them more
    /// while snapshots exist.
    #[must_use]
    pub fn long_wanted(self) -> u64 {
        if self.snapshots > 0 { self.data() } else { self.for_long_extents().data() }
    }

    /// The blocks that must be free in long extents for a loan of runs for this purpose.
    #[must_use]
    pub fn long(self, purpose: LoanPurpose) -> u64 {
        long_floor(self.for_long_extents().runs(purpose))
    }

    /// The reserve that ends with the last snapshot.
    #[must_use]
    pub fn snapshots(self) -> u64 {
        self.snapshots
    }

    /// Free blocks reserved for commits.
    #[must_use]
    pub fn commits(self) -> u64 {
        self.commits
    }

    /// Free blocks reserved for commits and for the server's own compactions.
    #[must_use]
    pub fn lend(self) -> u64 {
        self.commits + merge_reserve(self.volume_blocks)
    }

    /// The size of the reserve for overwrites of shared data, which is part of
    /// [`data`](Self::data). It is the same whether or not snapshots exist.
    #[must_use]
    pub fn overwrites(self) -> u64 {
        self.overwrites
    }

    /// Free blocks that neither new file data nor new metadata may use.
    #[must_use]
    pub fn data(self) -> u64 {
        self.lend() + delete_reserve(self.volume_blocks) + self.snapshots + self.overwrites
    }

    /// How many of the free blocks a loan for this purpose may take for file data, after the `lent`
    /// ones.
    #[must_use]
    pub fn spare_for_data(self, purpose: LoanPurpose, free: u64, lent: u64) -> u64 {
        let reserve = if purpose == LoanPurpose::Overwrite { self.overwrites } else { 0 };
        mutant!(OverwriteReserveUnused => let reserve = 0);
        let share = (reserve / OVERWRITE_LOANS).saturating_sub(lent);
        free.saturating_sub(self.data()).max(share.min(free.saturating_sub(self.data() - reserve)))
    }

    /// Blocks that must stay free after blocks for runs are lent for this purpose.
    #[must_use]
    pub fn runs(self, purpose: LoanPurpose) -> u64 {
        let floor = self.lend();
        mutant!(GrowthUsesReserve => return floor);
        match purpose {
            LoanPurpose::Prefetch | LoanPurpose::Grow | LoanPurpose::Overwrite => self.data(),
            LoanPurpose::Convert => floor + delete_reserve(self.volume_blocks) / 2 + self.snapshots,
            LoanPurpose::Unstated => floor,
            LoanPurpose::Delete => floor - merge_reserve(self.volume_blocks) / 4,
        }
    }

    /// Free blocks below which no freed extent is withheld for readers of older roots.
    #[must_use]
    pub fn pins(self) -> u64 {
        self.data() + self.volume_blocks / 64
    }
}

/// The number of blocks below a floor that must be in long extents. Half of [`FREE_MIN`] may
/// be in fragments.
#[must_use]
pub fn long_floor(floor: u64) -> u64 {
    floor.saturating_sub(2 * RESERVE_TARGET)
}

/// The first block of the zone that runs use first and file data last. So the reserves
/// lie in this zone, between runs, and compaction keeps them long.
#[must_use]
pub fn run_zone(volume_blocks: u64) -> BlockNo {
    let floor = Floors::new(volume_blocks, false).data();
    BlockNo(volume_blocks - (4 * floor).min(volume_blocks / 4))
}
