//! The checker of snapshots. It reads the durable image, and shares no code with `check`.
//!
//! # Invariants
//!
//! * A snapshot has the items and the data that were durable in the commit that first recorded it.
//! * While it is ready or closing, no block of its runs and files is written, discarded or free,
//!   and the horizon is not below it.
//! * The diff of two snapshots equals a comparison of all their items.
//! * Without a snapshot, no block is held.

use super::image::amended;
use super::{Checker, root_of};
use crate::fixtures::journals::{items, merged_items, newest_root, recovered_items};
use crate::sim::disk_image::DiskImage;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::format::extent::Extent;
use outrider_core::format::item::{FileExtent, Mapping};
use outrider_core::format::key::{ItemKey, Key};
use outrider_core::format::records::{BlockKey, Length, ManifestEntry, ManifestKey, extent, list};
use outrider_core::format::root::Root;
use outrider_core::format::snapshots::{Era, Snapshot, SnapshotState};
use outrider_core::format::super_block::Super;
use outrider_core::format::{Block, BlockNo, CommitNo};
use outrider_direct::read::diff::diff;
use outrider_direct::read::manifest::Manifest;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use zerocopy::FromBytes;

/// The name of the count of snapshots that were compared with their instant.
pub const VERIFIED: &str = "snapshots verified";

/// The snapshots of an image's newest root.
#[must_use]
pub fn records(image: &DiskImage, volume: &Super) -> Vec<Snapshot> {
    newest_root(image, volume).map_or(Vec::new(), |root| records_of(image, volume, &root))
}

fn records_of(image: &DiskImage, volume: &Super, root: &Root) -> Vec<Snapshot> {
    let all = items(image, volume, &root.fields().snapshots).into_iter();
    all.map(|(key, value)| Snapshot::parse_item(key, value).expect("a valid record")).collect()
}

fn range(extent: Extent) -> Range<u64> {
    extent.start().0..extent.end().0
}

/// Compares a snapshot with the image of its instant. Returns the blocks of its runs and files.
pub fn compare(
    image: &DiskImage,
    volume: &Super,
    snapshot: &Snapshot,
    instant: &DiskImage,
) -> Result<BTreeSet<u64>, String> {
    let (era, found) = (snapshot.era, merged_items(image, volume, &snapshot.manifest, [])?);
    if found != recovered_items(instant, &amended(instant, volume))? {
        return Err(format!("snapshot {era} has other items than its instant"));
    }
    let mut blocks = BTreeSet::new();
    for (key, value) in found {
        if let Ok(ItemKey::Extent { last, .. }) = ItemKey::parse(&key)
            && let Ok(FileExtent { len, mapping: Mapping::Data(data), .. }) =
                FileExtent::parse(last, value)
        {
            blocks.extend(data.at.0..data.at.0 + len);
        }
    }
    if let Some(at) = blocks.iter().find(|at| image.block(**at).0 != instant.block(**at).0) {
        return Err(format!("block {at} of snapshot {era} has changed"));
    }
    for value in items(image, volume, &snapshot.manifest).into_values() {
        blocks.extend(range(ManifestEntry::ref_from_bytes(value).expect("it was merged").extent()));
    }
    Ok(blocks)
}

/// Requires that the diff of two snapshots has exactly the items that differ.
fn check_diff(image: &DiskImage, volume: &Super, both: [&Snapshot; 2]) -> Result<(), String> {
    let [old, new] = both.map(|it| merged_items(image, volume, &it.manifest, []));
    let all = [old?, new?];
    let values = |key: &Key| (*key, all.each_ref().map(|it| it.get(key).map(|it| it.to_vec())));
    let keys = all.iter().flat_map(BTreeMap::keys).filter(|it| all[0].get(it) != all[1].get(it));
    let manifests = both.map(|it| {
        let runs = items(image, volume, &it.manifest).into_iter().filter_map(|(key, value)| {
            ManifestKey::read_from_bytes(key).ok().zip(ManifestEntry::read_from_bytes(value).ok())
        });
        Manifest::new(volume.volume(), runs)
    });
    let read = |at: BlockNo| Ok::<_, ()>(Box::new(Block(image.block(at.0).0)));
    let mut found = Vec::new();
    let result = diff(manifests.each_ref(), Key::MIN..=Key::MAX, &read, &mut |key, values| {
        found.push((*key, values.map(|it| it.map(<[u8]>::to_vec))));
    });
    match result.is_ok() && found.into_iter().eq(BTreeMap::from_iter(keys.map(values))) {
        true => Ok(()),
        false => Err(format!("the diff to snapshot {} is wrong: {result:?}", both[1].era)),
    }
}

/// Follows the snapshots through each commit.
pub struct SnapshotChecker {
    volume: Super,
    seen: CommitNo,
    /// The image in which each snapshot that is being created was first recorded.
    instants: BTreeMap<Era, DiskImage>,
    /// The blocks of those that are ready or closing.
    blocks: BTreeMap<Era, BTreeSet<u64>>,
    verified: u64,
}

impl SnapshotChecker {
    pub(super) fn add_to(world: &mut World, volume: Super) {
        let (seen, instants, blocks, verified) = Default::default();
        world.add_checker(SnapshotChecker { volume, seen, instants, blocks, verified });
    }

    fn require_unused(&self, blocks: &Range<u64>, what: &str) -> Result<(), String> {
        let mut all = self.blocks.iter();
        match all.find_map(|(era, own)| Some((era, own.range(blocks.clone()).next()?))) {
            Some((era, at)) => Err(format!("block {at} of snapshot {era} is {what}")),
            None => Ok(()),
        }
    }

    fn check_writes(&self, world: &World) -> Result<(), String> {
        let writes = world.disk().writes().map(|(host, at)| (host, at.0..at.0 + 1));
        writes
            .chain(world.disk().discards())
            .try_for_each(|it| self.require_unused(&it.1, "written"))
    }

    fn check_root(&mut self, image: &DiskImage) -> Result<(), String> {
        let volume = amended(image, &self.volume);
        let root = newest_root(image, &volume).ok_or("there is no root")?;
        let (fields, all) = (root.fields(), records_of(image, &volume, &root));
        if all.is_empty() && (fields.held_blocks != 0 || fields.horizon != 0) {
            return Err("blocks are held without a snapshot".to_owned());
        }
        let is_holding = |era: &Era| all.iter().any(|it| it.era == *era && it.is_holding());
        self.instants.retain(|era, _| is_holding(era));
        self.blocks.retain(|era, _| is_holding(era));
        for snapshot in all.iter().filter(|it| it.is_holding()) {
            let era = snapshot.era;
            if fields.horizon.get() < era.0 {
                return Err(format!("the horizon is below snapshot {era}"));
            } else if snapshot.state == SnapshotState::Creating {
                self.instants.entry(era).or_insert_with(|| image.clone());
            } else if let Some(instant) = self.instants.remove(&era) {
                self.blocks.insert(era, compare(image, &volume, snapshot, &instant)?);
                let oldest = all.iter().find(|it| it.state == SnapshotState::Ready && it.era < era);
                oldest.map_or(Ok(()), |old| check_diff(image, &volume, [old, snapshot]))?;
                self.verified += 1;
            }
        }
        for (key, value) in items(image, &volume, &fields.free_by_block) {
            let (key, length) =
                (BlockKey::ref_from_bytes(key).ok(), Length::ref_from_bytes(value).ok());
            let free =
                key.zip(length).and_then(|(key, it)| extent(key.last, it, image.blocks()).ok());
            self.require_unused(&range(free.ok_or("a free extent is invalid")?), "free")?;
        }
        let lists = items(image, &volume, &fields.freed).into_values();
        let mut freed =
            lists.flat_map(|value| list(value).unwrap_or_default()).chain(root.reserve());
        freed.try_for_each(|extent| self.require_unused(&range(*extent), "freed"))
    }
}

impl Checker for SnapshotChecker {
    fn name(&self) -> &'static str {
        "snapshots"
    }

    fn after_step(&mut self, world: &World, host: HostId) -> Result<(), String> {
        let root = root_of(world, host);
        if let Some(root) = root.filter(|root| root.commit() > self.seen && root.fields().era != 0)
        {
            self.seen = root.commit();
            return self.at_rest(world);
        }
        // A new leader may have repeated the number of a commit.
        self.check_writes(world).or_else(|_| self.at_rest(world))
    }

    fn at_rest(&mut self, world: &World) -> Result<(), String> {
        self.check_root(world.disk().durable())?;
        self.check_writes(world)
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        vec![(VERIFIED, self.verified)]
    }
}
