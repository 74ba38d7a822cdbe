//! What the decisions about items start from, and what they yield.

use crate::repair::block_map::BlockMap;
use crate::repair::error::Error;
use crate::repair::report::{AffectedFile, Gap, Note};
use crate::repair::shared::Counts;
use crate::repair::snapshot_data::SnapshotData;
use outrider_core::format::extent::Extent;
use outrider_core::format::item::Time;
use outrider_core::format::key::{Key, KeyRange};
use outrider_core::format::references::SharedExtent;
use outrider_core::format::{Block, BlockNo, Ino, RunId};
use std::collections::BTreeMap;

/// The root directory.
pub(super) const ROOT: Ino = Ino(1);

/// The most entries in each table that grows with the corruption.
pub(super) const LIMIT: usize = 1_000_000;

/// The capacities for differences. A pass is repeated with the next if one is too small.
pub(super) const CAPACITIES: [usize; 3] = [8192, 131_072, LIMIT];

/// Fails if a table has outgrown [`LIMIT`].
pub(super) fn check_limit(len: usize) -> Result<(), Error> {
    if len > LIMIT { Err(Error::TooCorrupt { limit: LIMIT }) } else { Ok(()) }
}

/// Whether a counter can continue above this inode or sequence number. No volume gets that far, so
/// a higher number is corrupt.
pub(super) fn is_usable(number: u64) -> bool {
    number < 1 << 59
}

/// A run, as far as it is readable.
pub(crate) struct Source {
    /// A smaller value is newer. Runs of equal age do not overlap.
    pub(crate) age: (u8, u64),
    pub(crate) run: RunId,
    /// The run's first block.
    pub(crate) start: BlockNo,
    /// Covers all its keys, and its holes.
    pub(crate) range: KeyRange,
    /// The positions of the usable item blocks in the run. Keys ascend across them.
    pub(crate) blocks: Vec<u16>,
    /// The ranges in which items are lost. Readable items in them are ignored.
    pub(crate) holes: Vec<KeyRange>,
    /// The run's filter blocks, if it has holes. A bad one is `None`.
    pub(crate) filter: Vec<Option<Box<Block>>>,
}

/// Reads item blocks.
pub(crate) trait ItemBlocks {
    /// Reads and verifies the block at position `index` of the run.
    fn read(&mut self, source: &Source, index: u16, into: &mut Block) -> Result<(), Error>;
}

/// The runs, and what else is known about the volume.
pub(crate) struct Input<'a> {
    pub(crate) sources: &'a [Source],
    pub(crate) name_key: [u8; 16],
    pub(crate) volume_blocks: u64,
    /// The blocks that no extent may keep.
    pub(crate) metadata: &'a BlockMap,
    /// The blocks that intact trees prove to hold no file data. An uncertain extent loses them, and
    /// a certain one that has them makes its file private.
    pub(crate) not_data: Option<&'a BlockMap>,
    /// The references to each block beyond its first, if the trees that count them are current.
    pub(crate) further_references: Option<&'a Counts>,
    /// The blocks of the files of snapshots, if there are any.
    pub(crate) snapshots: Option<&'a SnapshotData>,
    /// The blocks that must not be written before the new root is durable.
    pub(crate) in_use: &'a BlockMap,
    /// The number of unused blocks that copies of file data must leave.
    pub(crate) blocks_kept_free: u64,
    /// Whether the volume can have quota limits.
    pub(crate) has_quotas: bool,
    /// Whether its files can have marks and single sums.
    pub(crate) has_marks: bool,
    /// The runs are an older state, and files may have blocks that others have written since.
    pub(crate) has_reused_blocks: bool,
    /// A lower bound on the inode numbers that were never lent.
    pub(crate) next_ino: u64,
    /// A lower bound on the unused sequence numbers.
    pub(crate) next_seq: u64,
    pub(crate) now: Time,
}

/// The changes that make the items consistent, once the holes are dropped from the runs.
pub(crate) struct Plan {
    /// The items of the newest runs. `None` is a tombstone.
    pub(crate) corrections: BTreeMap<Key, Option<Vec<u8>>>,
    /// File data to copy, and the first block of each copy.
    pub(crate) copies: Vec<(Extent, BlockNo)>,
    /// The blocks of all extents after the corrections.
    pub(crate) data: BlockMap,
    /// Blocks that only removed extents have. They must not be written before the new root.
    pub(crate) released: Vec<Extent>,
    /// Whether an item has a flag of the feature `clones`.
    pub(crate) needs_clones: bool,
    /// Whether a file could write to the blocks of a snapshot.
    pub(crate) has_exposed_snapshots: bool,
    /// The records of the table of shared blocks.
    pub(crate) shared: Vec<SharedExtent>,
    /// The counter for the new root.
    pub(crate) next_ino: u64,
    /// The counter for the new root.
    pub(crate) next_seq: u64,
    pub(crate) files: Vec<AffectedFile>,
    pub(crate) gaps: Vec<Gap>,
    pub(crate) notes: Vec<Note>,
    /// The number of inodes after the corrections.
    pub(crate) inodes: u64,
}
