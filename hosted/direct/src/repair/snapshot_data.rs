//! The blocks that the files of snapshots map, with the oldest and the newest snapshot of each.
//!
//! # Invariants
//!
//! * Memory grows with the differences between the snapshots, not with their number.

use super::block_map::BlockMap;
use outrider_core::format::BlockNo;
use outrider_core::format::extent::Extent;
use outrider_core::format::item::{FileExtent, Mapping};
use outrider_core::format::references::Hold;
use outrider_core::format::snapshots::Era;
use std::collections::BTreeMap;

/// The written blocks of snapshots.
pub(crate) struct SnapshotData {
    pub(crate) all: BlockMap,
    /// Those on which a live extent must be cloned.
    pub(crate) cloned: BlockMap,
    area: Extent,
    /// The same blocks by their last one, each with the era before its oldest snapshot.
    births: BTreeMap<BlockNo, (Extent, Era)>,
    /// The blocks that a snapshot has and the next one lacks, oldest first.
    deaths: Vec<(Extent, Era)>,
    newest: (BlockMap, Era),
}

impl SnapshotData {
    pub(crate) fn new(volume_blocks: u64) -> SnapshotData {
        SnapshotData {
            all: BlockMap::new(volume_blocks),
            cloned: BlockMap::new(volume_blocks),
            area: Extent::new(BlockNo(0), volume_blocks),
            births: BTreeMap::new(),
            deaths: Vec::new(),
            newest: (BlockMap::new(volume_blocks), Era(0)),
        }
    }

    /// Adds the blocks of a snapshot that is newer than all so far.
    pub(crate) fn add(&mut self, era: Era, blocks: BlockMap) {
        let born = blocks.set_extents(self.area).flat_map(|it| self.all.clear_extents(it));
        self.births.extend(born.map(|it| (it.last(), (it, Era(era.0 - 1)))));
        let (before, death) = &self.newest;
        let gone = before.set_extents(self.area).flat_map(|it| blocks.clear_extents(it));
        self.deaths.extend(gone.map(|it| (it, *death)));
        self.all.union_with(&blocks);
        self.newest = (blocks, era);
    }

    /// The parts of these blocks that snapshots map, each with its latest safe birth.
    fn births(&self, blocks: Extent) -> impl Iterator<Item = (Extent, Era)> {
        self.births.range(blocks.start()..).map_while(move |(_, (part, birth))| {
            let (start, end) = (part.start().max(blocks.start()), part.end().min(blocks.end()));
            (start < end).then(|| (Extent::between(start, end), *birth))
        })
    }

    /// Whether a write to this live extent, or its deletion, could change a snapshot.
    pub(crate) fn is_exposed_by(&self, extent: &FileExtent) -> bool {
        let Some(at) = extent.mapping.blkno() else { return false };
        let is_safe = |latest| matches!(extent.mapping, Mapping::Data(it) if it.birth <= latest);
        self.births(Extent::new(at, extent.len)).any(|(_, latest)| !is_safe(latest))
    }

    /// Whether this live extent must be cloned, and is not.
    pub(crate) fn lacks_flag(&self, extent: &FileExtent) -> bool {
        let Mapping::Data(data) = extent.mapping else { return false };
        !data.is_cloned && self.cloned.overlaps(Extent::new(data.at, extent.len))
    }

    /// All blocks with their holds. A block may come again, with an earlier death.
    pub(crate) fn holds(&self) -> impl Iterator<Item = (Extent, Hold)> {
        let newest = self.newest.0.set_extents(self.area).map(|it| (it, self.newest.1));
        newest.chain(self.deaths.iter().rev().copied()).flat_map(|(blocks, death)| {
            self.births(blocks).map(move |(it, birth)| (it, Hold { birth, death, is_run: false }))
        })
    }
}
