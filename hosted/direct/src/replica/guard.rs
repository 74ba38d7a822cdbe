//! The guard, which keeps the source's blocks from replacing those of a listed snapshot.
//!
//! A new file can map old blocks: a clone, or a file that was restored from a snapshot. If the
//! source's copy of such a block differs, one of the two is corrupt, and the replica's may be the
//! only good one.

use super::disk::{Disk, part_of};
use super::error::Error;
use super::items::{Blocks, Items};
use super::storage::Replica;
use crate::repair::block_map::BlockMap;
use outrider_core::format::extent::Extent;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::super_block::Super;
use outrider_core::format::{Block, BlockNo};
use outrider_core::mutant;

pub(super) struct Guard<'d> {
    disk: Disk<'d>,
    volume: Super,
    listed: Vec<Snapshot>,
    /// What the listed snapshots reach. It takes a scan of all their metadata, and is rarely
    /// needed.
    reached: Option<BlockMap>,
    /// The blocks that differ, and were not written.
    pub(super) kept: Blocks,
}

impl<'d> Guard<'d> {
    pub(super) fn new(replica: &Replica<'d>) -> Guard<'d> {
        Guard {
            disk: replica.disk.clone(),
            volume: replica.volume,
            listed: replica.state.listed.clone(),
            reached: None,
            kept: Blocks::new(),
        }
    }

    /// What the listed snapshots reach.
    fn reached(&mut self) -> Result<&BlockMap, Error> {
        if self.reached.is_none() {
            let listed = &self.listed[..];
            mutant!(ReplicaUnguarded => let listed = &listed[..0]);
            self.reached = Some(Items::new(self.disk.clone(), &self.volume).reach(listed)?);
        }
        Ok(self.reached.as_ref().expect("it has been set"))
    }

    /// Whether a listed snapshot reaches this block.
    pub(super) fn reaches(&mut self, blkno: u64) -> Result<bool, Error> {
        Ok(self.reached()?.overlaps(Extent::new(BlockNo(blkno), 1)))
    }

    /// Writes those of the blocks that no listed snapshot reaches.
    pub(super) fn write(&mut self, start: BlockNo, theirs: &[Block]) -> Result<(), Error> {
        self.reached()?;
        let reached = self.reached.as_ref().expect("it has been set");
        let extent = Extent::new(start, theirs.len() as u64);

        for free in reached.clear_extents(extent) {
            self.disk.put(free.start(), part_of(theirs, start, free))?;
        }

        for used in reached.set_extents(extent) {
            for (blkno, _) in self.disk.differing(used.start(), part_of(theirs, start, used)) {
                self.kept.insert(blkno..blkno + 1);
            }
        }
        Ok(())
    }
}
