//! The comparison of the counts of shared blocks with the extents that map those blocks.
//!
//! A block is *counted* if the table of shared blocks or the queue of references has it. With a
//! keyed hash h, a reference to a range weighs `h(end) - h(start)`, however the range is split. In
//! each region of the volume, the extents on counted blocks must weigh as much as the counts.
//!
//! # Invariants
//!
//! * A counted block is claimed once, however many extents map it, and also if none does.
//! * Memory is fixed: [`REGIONS`] sums, and a bitmap that the free trees have finished with.
//! * A region with a saturated count is not compared, because its true count is unknown.

use super::finding::{FindingQueue, Id, Place, Problem};
use super::map::Map;
use crate::arena::{Arena, ArenaFull};
use crate::error::Corruption;
use crate::format::BlockNo;
use crate::format::extent::Extent;
use crate::format::key::{NameSecret, name_hash};
use crate::format::records::Pool;
use crate::format::references::{COUNT_MAX, SharedExtent, queued};
use crate::format::root::Root;
use crate::format::super_block::Super;

/// The number of regions, each of which is compared as one sum.
const REGIONS: u32 = 1024;

/// References to the counted blocks of a region. Both fields wrap.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Sum {
    blocks: i64,
    weight: i64,
}

#[derive(Clone, Copy, Default)]
struct Region {
    /// According to the table and the queue.
    stored: Sum,
    /// According to the extents.
    mapped: Sum,
    is_saturated: bool,
}

impl Region {
    fn is_wrong(&self) -> bool {
        self.stored != self.mapped && !self.is_saturated
    }
}

pub(super) struct Shared<'m> {
    secret: NameSecret,
    volume_blocks: u64,
    regions: &'m mut [Region],
    /// The volume lacks the feature `clones`, and no use of it has been reported yet.
    lacks_feature: bool,
    /// The block after the last record of the table.
    table_end: BlockNo,
    queued_references: u64,
    /// The queue has an addition or a drop.
    has_counts: bool,
    saved_blocks: u64,
    held_blocks: u64,
}

impl<'m> Shared<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, volume: &Super) -> Result<Shared<'m>, ArenaFull> {
        Ok(Shared {
            secret: NameSecret(volume.fields().name_key),
            volume_blocks: volume.blocks(),
            regions: arena.slice(REGIONS, |_| Region::default())?,
            lacks_feature: false,
            table_end: BlockNo(0),
            queued_references: 0,
            has_counts: false,
            saved_blocks: 0,
            held_blocks: 0,
        })
    }

    /// Restarts with this root, which may have gained the feature since `volume` was read.
    pub(super) fn begin(&mut self, volume: &Super, root: &Root) {
        self.regions.fill(Region::default());
        self.lacks_feature =
            !volume.has_clones() && !volume.with_settings(root.settings().as_ref()).has_clones();
        (self.table_end, self.queued_references, self.saved_blocks) = (BlockNo(0), 0, 0);
        (self.held_blocks, self.has_counts) = (0, false);
    }

    fn region_blocks(&self) -> u64 {
        self.volume_blocks.div_ceil(REGIONS.into())
    }

    /// Adds `times` references to an extent inside the volume, to one sum of each of its regions.
    fn weigh(&mut self, mut extent: Extent, times: i64, side: impl Fn(&mut Region) -> &mut Sum) {
        let size = self.region_blocks();
        let hash = |blkno: BlockNo| name_hash(&self.secret, &blkno.0.to_le_bytes()) as i64;
        while !extent.is_empty() {
            let (part, rest) = extent.split(size - extent.start().0 % size);
            let sum = side(&mut self.regions[(part.start().0 / size) as usize]);
            let weight = hash(part.end()).wrapping_sub(hash(part.start()));
            sum.weight = sum.weight.wrapping_add(weight.wrapping_mul(times));
            sum.blocks = sum.blocks.wrapping_add((part.len() as i64).wrapping_mul(times));
            extent = rest;
        }
    }

    /// Takes a list of the queue.
    pub(super) fn take_queued(&mut self, list: &[u8], map: &mut Map<'_>) -> Result<(), Corruption> {
        for part in queued(list, self.volume_blocks)?.iter() {
            let extent = part.extent();
            self.queued_references += 1;
            self.has_counts |= part.pool != Pool::Exposed;
            map.mark_counted(extent);
            self.weigh(extent, if part.pool == Pool::Add { 1 } else { -1 }, |it| &mut it.stored);
        }
        Ok(())
    }

    /// Takes a record of the table, in key order.
    pub(super) fn take_record(
        &mut self,
        key: &[u8],
        value: &[u8],
        map: &mut Map<'_>,
    ) -> Result<SharedExtent, Corruption> {
        let record = SharedExtent::parse(key, value, self.volume_blocks)?;
        let SharedExtent { extent, count, .. } = record;
        if extent.start() < core::mem::replace(&mut self.table_end, extent.end()) {
            return Err(Corruption::Order);
        }
        self.saved_blocks = self.saved_blocks.wrapping_add(record.saved_blocks());
        self.held_blocks += record.held_blocks();
        map.mark_counted(extent);
        self.weigh(extent, i64::from(count) - 1, |region| {
            region.is_saturated |= count == COUNT_MAX;
            &mut region.stored
        });
        Ok(record)
    }

    /// Takes the first reference of counted blocks, which they have without any record.
    pub(super) fn take_counted(&mut self, extent: Extent) {
        self.weigh(extent, 1, |region| &mut region.stored);
    }

    /// Takes the part of a file's extent that is on counted blocks.
    pub(super) fn take_mapped(&mut self, extent: Extent) {
        self.weigh(extent, 1, |region| &mut region.mapped);
    }

    /// Takes an item with a flag that needs the feature.
    pub(super) fn take_flag(&mut self, place: Place, log: &mut FindingQueue) {
        if core::mem::take(&mut self.lacks_feature) {
            log.put_item(Id::Feature, place, Problem::MISMATCH);
        }
    }

    /// Checks the root against both trees, which were read completely.
    pub(super) fn check_root(&mut self, root: &Root, log: &mut FindingQueue) {
        let (fields, at) = (root.fields(), Extent::new(root.blkno(), 1));
        let has_trees = self.has_counts || fields.shared.height > 0;
        if has_trees && core::mem::take(&mut self.lacks_feature) {
            log.put(Id::Feature, at, Problem::MISMATCH);
        }
        for (id, stored, expected) in [
            (Id::QueuedReferences, fields.queued_references.get(), self.queued_references),
            (Id::SavedBlocks, fields.saved_blocks.get(), self.saved_blocks),
            (Id::HeldBlocks, fields.held_blocks.get(), self.held_blocks),
        ] {
            if stored != expected {
                log.put(id, at, Problem::Count { stored, expected });
            }
        }
    }

    /// Reports the first adjacent regions from index `from` on whose counts are wrong, after all
    /// extents. Returns the index after them.
    pub(super) fn compare(&self, from: usize, log: &mut FindingQueue) -> Option<usize> {
        let first = from + self.regions[from..].iter().position(Region::is_wrong)?;
        let end = first + self.regions[first..].iter().take_while(|it| it.is_wrong()).count();
        let total = |side: fn(&Region) -> i64| {
            u64::try_from(self.regions[first..end].iter().map(side).fold(0, i64::wrapping_add))
        };
        let wrong = match (total(|it| it.stored.blocks), total(|it| it.mapped.blocks)) {
            (Ok(stored), Ok(expected)) if stored != expected => Problem::Count { stored, expected },
            (_, _) => Problem::MISMATCH,
        };
        let start = |at: usize| BlockNo(self.volume_blocks.min(at as u64 * self.region_blocks()));
        log.put(Id::SharedCount, Extent::between(start(first), start(end)), wrong);
        Some(end)
    }
}
