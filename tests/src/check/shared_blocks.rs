//! The checker of shared blocks. It counts block by block, and shares no code with `check`.
//!
//! # Invariants
//!
//! * In every state that a crash can leave, the table, the queue and the journals give each block
//!   as many references as extents map it. Only a clone out of a snapshot raises a count
//!   of 0. A block without a record has one reference.
//! * The blocks of an extent that is not cloned have no count.
//! * No write or discard is in flight to a block of a durable cloned extent.

use super::Checker;
use super::image::amended;
use super::root_of;
use super::snapshots::SnapshotChecker;
use crate::fixtures::journals::{self, items, newest_root, recovered_items};
use crate::sim::disk_image::DiskImage;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::format::CommitNo;
use outrider_core::format::item::FileExtent;
use outrider_core::format::key::ItemKey;
use outrider_core::format::references::{SharedExtent, queued};
use outrider_core::format::root::Root;
use outrider_core::format::snapshots::Era;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::message::{Pool, PoolPart};
use std::collections::BTreeMap;

/// The name of the count of verified blocks that several extents map.
pub const COUNTED: &str = "shared blocks counted";
/// A volume with this many more items is counted one commit later.
const ITEMS_PER_COMMIT: u64 = 1000;

/// The number of references to each block of a table and its queue.
#[derive(Debug, Default)]
pub struct Counts(pub BTreeMap<u64, u32>, Era);

impl Counts {
    /// No counts, under the horizon of this root.
    #[must_use]
    pub fn under(root: &Root) -> Counts {
        Counts(BTreeMap::new(), Era(root.fields().horizon.get()))
    }

    /// Takes an item of the table.
    pub fn take_record(&mut self, key: &[u8], value: &[u8], blocks: u64) -> Result<(), String> {
        let record = SharedExtent::parse(key, value, blocks).map_err(|it| format!("{it:?}"))?;
        self.0
            .extend((record.extent.start().0..record.extent.end().0).map(|at| (at, record.count)));
        Ok(())
    }

    /// Takes the next list of the queue, after the whole table.
    pub fn take_list(&mut self, value: &[u8], blocks: u64) -> Result<(), String> {
        queued(value, blocks)
            .map_err(|it| format!("{it:?}"))?
            .iter()
            .try_for_each(|it| self.apply(it))
    }

    fn apply(&mut self, entry: PoolPart) -> Result<(), String> {
        for block in entry.start..entry.extent().end().0 {
            match self.0.entry(block).or_insert(1) {
                count @ 0 if entry.pool == Pool::Add && self.1 > Era(0) => *count = 1,
                0 => return Err(format!("{entry:?} follows the last drop of block {block}")),
                count if entry.pool == Pool::Add => *count += 1,
                count => *count -= 1,
            }
        }
        Ok(())
    }
}

/// Verifies the counts that a recovery of the image would find. Returns those of the blocks that
/// cloned extents map, and the number of items.
pub fn census(image: &DiskImage, volume: &Super) -> Result<(Counts, u64), String> {
    let volume = amended(image, volume);
    if !volume.has_clones() {
        return Ok((Counts::default(), 0));
    }
    let root = newest_root(image, &volume).ok_or("there is no root")?;
    let mut counts = Counts::under(&root);
    for (key, value) in items(image, &volume, &root.fields().shared) {
        counts.take_record(key, value, image.blocks())?;
    }
    for value in items(image, &volume, &root.fields().references).into_values() {
        counts.take_list(value, image.blocks())?;
    }
    let journals = journals::read(image, &volume, &root).into_iter();
    journals.flat_map(|it| it.references).try_for_each(|entry| counts.apply(entry))?;

    let (all, mut mapped) = (recovered_items(image, &volume)?, BTreeMap::new());
    for (key, value) in &all {
        let Ok(ItemKey::Extent { last, .. }) = ItemKey::parse(key) else { continue };
        let extent = FileExtent::parse(last, value).map_err(|it| format!("{key}: {it:?}"))?;
        let Some(blocks) = extent.mapping.blkno().map(|at| at.0..at.0 + extent.len) else {
            continue;
        };
        if extent.mapping.is_shared(Era(0)) {
            blocks.for_each(|block| *mapped.entry(block).or_insert(0) += 1);
        } else if let Some((block, _)) = counts.0.range(blocks).next() {
            return Err(format!("block {block} is counted, but {key} is not cloned"));
        }
    }
    mapped.keys().for_each(|block| _ = counts.0.entry(*block).or_insert(1));
    counts.0.retain(|_, count| *count > 0);
    if counts.0 == mapped {
        return Ok((counts, all.len() as u64));
    }
    let both =
        counts.0.keys().chain(mapped.keys()).map(|at| (at, counts.0.get(at), mapped.get(at)));
    let wrong = both.min_by_key(|(_, count, extents)| count == extents);
    Err(format!("a block, its count and its extents are {wrong:?}"))
}

/// Takes a census after each commit, and at the end.
#[derive(Debug)]
pub struct SharedBlockChecker {
    volume: Super,
    due: CommitNo,
    /// The blocks of cloned extents, and the number of items, at the last census.
    last: (Counts, u64),
    counted: u64,
}

impl SharedBlockChecker {
    /// Checks this volume and its snapshots, from the moment at which it has their features.
    pub fn add_to(world: &mut World, volume: Super) {
        let (due, last, counted) = Default::default();
        world.add_checker(SharedBlockChecker { volume, due, last, counted });
        SnapshotChecker::add_to(world, volume);
    }

    fn check_writes(&self, world: &World) -> Result<(), String> {
        let writes = world.disk().writes().map(|(host, at)| (host, at.0..at.0 + 1));
        for (host, blocks) in writes.chain(world.disk().discards()) {
            if let Some((block, _)) = self.last.0.0.range(blocks).next() {
                return Err(format!("{host} changes the shared block {block}"));
            }
        }
        Ok(())
    }
}

impl Checker for SharedBlockChecker {
    fn name(&self) -> &'static str {
        "shared blocks"
    }

    fn after_step(&mut self, world: &World, host: HostId) -> Result<(), String> {
        let root = root_of(world, host);
        if let Some(commit) = root.map(|root| root.commit()).filter(|commit| *commit >= self.due) {
            self.due = CommitNo(commit.0 + 1 + self.last.1 / ITEMS_PER_COMMIT);
            return self.at_rest(world);
        }
        // The block may have been freed since the last census.
        self.check_writes(world).or_else(|_| self.at_rest(world))
    }

    fn at_rest(&mut self, world: &World) -> Result<(), String> {
        self.last = census(world.disk().durable(), &self.volume)?;
        self.counted += self.last.0.0.values().filter(|count| **count > 1).count() as u64;
        self.check_writes(world)
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        vec![(COUNTED, self.counted)]
    }
}
