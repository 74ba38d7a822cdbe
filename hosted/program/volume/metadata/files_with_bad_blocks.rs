//! The search for the files that have the blocks of an entry of the list of bad data.
//!
//! An entry names the file in which its blocks were found bad. Clones, snapshots and the target of
//! a move can have the same blocks, and keep them after that file is deleted or replaced. They are
//! the entry's *heirs*. No index leads from a block to its files, so the search reads all live
//! items, and then the differences between the snapshots.
//!
//! An address alone proves nothing, because the blocks may have been freed and used again. So the
//! search also reads them. `docs/protect/checksums.md` has the user's view.
//!
//! # Invariants
//!
//! * An heir has a name, maps some of the entry's blocks, and cannot read them: they fail its own
//!   checksums, or the device fails.
//! * Only the device is read, and all items are those of one commit.

use crate::failure::Failure;
use crate::volume::metadata::lookups::Lookups;
use outrider_core::client::fs::ROOT;
use outrider_core::error::Corruption;
use outrider_core::format::bad_data::{BadRange, Fault};
use outrider_core::format::checksums::{ChecksumItem, ITEM_UNITS, Unit, block_sum};
use outrider_core::format::extent::Extent;
use outrider_core::format::item::{FileExtent, Inode, Mapping};
use outrider_core::format::key::{FileBlock, ItemKey, Key};
use outrider_core::format::root::Root;
use outrider_core::format::snapshots::{Snapshot, SnapshotState};
use outrider_core::format::{BLOCK_BYTES, Block, BlockNo, Ino};
use outrider_direct::read::manifest::Manifest;
use outrider_direct::read::walk::Tree;
use outrider_hosted::sys::timed_call::RepeatedCall;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::{Duration, Instant};

/// The time for the search of one report.
const BUDGET: Duration = Duration::from_secs(2);
/// A report searches live items of up to this size, 8 MiB, even if no block is known to be shared.
const SMALL_ITEM_BLOCKS: u64 = 2048;

/// The bad blocks of one file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Heir {
    /// The entry that would list them. In a snapshot, it has the file's number in the root's view.
    pub(crate) range: BadRange,
    /// The entry that was searched for.
    pub(crate) origin: BadRange,
}

/// The heirs of these entries, which may include their own files. Live files come first.
pub(crate) fn search(
    lookups: &Lookups,
    root: &Root,
    entries: &[BadRange],
) -> Result<Vec<Heir>, Failure> {
    let mut search =
        Search { lookups, entries, mapped: BTreeMap::new(), unreadable: BTreeSet::new() };

    let mut newer = lookups.manifest(&root.fields().manifest, Tree::Manifest)?;
    lookups.find(&newer, all_inodes(), |key, value| {
        search.on_item(key, Some(value)).map(|()| None::<()>)
    })?;
    let mut heirs = search.confirm(&newer)?;

    let snapshots = lookups.volume.snapshots(root)?;
    let is_ready = |snapshot: &&Snapshot| snapshot.state == SnapshotState::Ready;
    for snapshot in snapshots.iter().rev().filter(is_ready) {
        let manifest = lookups.manifest(&snapshot.manifest, Tree::SnapshotManifest)?;
        lookups.diff([&manifest, &newer], all_inodes(), |key, [value, _]| {
            search.on_item(ItemKey::parse(key)?, value)
        })?;

        for Heir { range, origin } in search.confirm(&manifest)? {
            if let Some(ino) = snapshot.view_of(ROOT).and_then(|view| view.shown(range.ino)) {
                heirs.push(Heir { range: BadRange { ino, ..range }, origin });
            }
        }
        newer = manifest;
    }
    Ok(heirs)
}

/// The heirs of entries whose own files have lost the blocks, for a report. `None` if the search
/// has failed, or has not ended within [`BUDGET`].
///
/// The entry of a deleted file can stay for weeks, and must not make each report read the items of
/// a large volume. So those are searched only if clones or snapshots share some of the blocks.
pub(crate) fn search_briefly(device: &Path, entries: &[BadRange]) -> Option<Vec<Heir>> {
    static SEARCH: RepeatedCall = RepeatedCall::new();
    if entries.is_empty() {
        return Some(Vec::new());
    }

    let until = Instant::now() + BUDGET;
    let device = device.to_owned();
    let entries = entries.to_vec();
    let attempt = move || {
        let lookups = Lookups::open(&device, Some(until))?;
        let root = lookups.volume.newest_root()?;
        let runs = lookups.volume.runs_of(&root.fields().manifest, Tree::Manifest)?;
        let item_blocks: u64 = runs.iter().map(|run| u64::from(run.entry.item_blocks.get())).sum();
        let blocks = Vec::from_iter(entries.iter().map(device_blocks));

        match item_blocks <= SMALL_ITEM_BLOCKS || lookups.volume.shares_any(&root, &blocks)? {
            true => search(&lookups, &root, &entries),
            false => Ok(Vec::new()),
        }
    };

    // A busy leader may reuse the blocks being read; a retry uses a newer root.
    let attempts =
        move || (0..3).take_while(|_| Instant::now() < until).find_map(|_| attempt().ok());
    SEARCH.with_timeout(BUDGET, attempts).ok()?
}

/// The part of an entry that a file has, if it maps `blocks` from its block `first` on.
pub(crate) fn part_in(
    entry: &BadRange,
    ino: Ino,
    first: FileBlock,
    blocks: Extent,
) -> Option<BadRange> {
    let both = blocks.start().max(entry.blkno)..blocks.end().min(device_blocks(entry).end());
    (!both.is_empty()).then(|| BadRange {
        ino,
        first: FileBlock(first.0 + (both.start.0 - blocks.start().0)),
        blkno: both.start,
        blocks: u32::try_from(both.end.0 - both.start.0).expect("it is no longer than the entry"),
        fault: entry.fault,
    })
}

fn device_blocks(entry: &BadRange) -> Extent {
    Extent::new(entry.blkno, entry.blocks.into())
}

fn all_inodes() -> RangeInclusive<Key> {
    Key::inode(Ino(0))..=Key::inode(Ino(u64::MAX))
}

/// The state of a search, which goes from one manifest to the next older one.
struct Search<'a> {
    lookups: &'a Lookups,
    entries: &'a [BadRange],
    /// The candidates in the current manifest, by the file and the last block of their extent.
    mapped: BTreeMap<(Ino, FileBlock), Vec<Heir>>,
    /// The blocks whose read has failed. That can take long, so it is not repeated for each clone.
    unreadable: BTreeSet<BlockNo>,
}

impl Search<'_> {
    /// Takes the value that an item has in the current manifest.
    fn on_item(&mut self, key: ItemKey, value: Option<&[u8]>) -> Result<(), Corruption> {
        let ItemKey::Extent { ino, last } = key else { return Ok(()) };
        self.mapped.remove(&(ino, last));

        let Some(value) = value else { return Ok(()) };
        let extent = FileExtent::parse(last, value)?;
        let Mapping::Data(data) = extent.mapping else { return Ok(()) };

        for origin in self.entries {
            let blocks = Extent::new(data.at, extent.len);
            if let Some(range) = part_in(origin, ino, extent.first(), blocks) {
                self.mapped.entry((ino, last)).or_default().push(Heir { range, origin: *origin });
            }
        }
        Ok(())
    }

    /// The candidates that are heirs. `manifest` is the current one.
    fn confirm(&mut self, manifest: &Manifest) -> Result<Vec<Heir>, Failure> {
        let candidates = Vec::from_iter(self.mapped.values().flatten().copied());
        let mut heirs = Vec::new();
        for candidate in candidates {
            if self.is_bad(manifest, &candidate.range)? {
                heirs.push(candidate);
            }
        }
        Ok(heirs)
    }

    fn is_bad(&mut self, manifest: &Manifest, range: &BadRange) -> Result<bool, Failure> {
        let key = Key::inode(range.ino);
        let inode =
            self.lookups.find(manifest, key..=key, |_, value| Inode::parse(value).map(Some))?;
        let Some(inode) = inode.filter(|inode| inode.nlink > 0) else { return Ok(false) };

        // No read can clear such blocks.
        if range.fault == Fault::Doubtful {
            return Ok(true);
        }
        if range.fault == Fault::Unreadable {
            let mut skips = 0..u64::from(range.blocks);
            return Ok(skips.any(|skip| self.read(range.blkno.plus(skip)).is_none()));
        }

        let Some(unit) = inode.checksums.active_unit() else { return Ok(false) };
        let end = range.end().min(inode.size.div_ceil(BLOCK_BYTES as u64));
        for number in range.first.0 / unit.blocks()..end.div_ceil(unit.blocks()) {
            let find = |key: Key| {
                self.lookups.find(manifest, key..=key, |_, value| {
                    Ok(ChecksumItem::parse_part(key.fourth.checked_sub(1), value)?.get(number))
                })
            };
            let in_item = find(Key::checksums(range.ino, number / ITEM_UNITS))?;
            let stored = find(Key::single_sum(range.ino, number))?.or(in_item);
            let mut differs = || {
                self.checksum(manifest, range.ino, inode.size, unit, number)
                    .map(|sum| sum != stored)
            };
            // One read can be wrong.
            if stored.is_some() && differs()? && differs()? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The checksum of the data in a unit of a file of this size. `None` if it is unreadable.
    fn checksum(
        &mut self,
        manifest: &Manifest,
        ino: Ino,
        size: u64,
        unit: Unit,
        number: u64,
    ) -> Result<Option<u32>, Failure> {
        let bytes = unit.span(number..number + 1);
        let mut checksum = 0;
        for offset in (bytes.start..bytes.end.min(size)).step_by(BLOCK_BYTES) {
            let at = FileBlock(offset / BLOCK_BYTES as u64);
            let Some(blkno) = self.locate(manifest, ino, at)? else { continue };
            let Some(block) = self.read(blkno) else { return Ok(None) };

            let len = (size - offset).min(BLOCK_BYTES as u64) as usize;
            checksum ^= unit.combine(number, at, &[block_sum(0, &block.0[..len])]);
        }
        Ok(Some(checksum))
    }

    /// The device block with the data of a file's block, if it has any.
    fn locate(
        &self,
        manifest: &Manifest,
        ino: Ino,
        at: FileBlock,
    ) -> Result<Option<BlockNo>, Failure> {
        let keys = Key::extent(ino, at)..=Key::extent(ino, FileBlock::MAX);
        let extent = self.lookups.find(manifest, keys, |key, value| {
            let ItemKey::Extent { last, .. } = key else { return Ok(None) };
            FileExtent::parse(last, value).map(Some)
        })?;

        Ok(extent.and_then(|extent| {
            let Mapping::Data(data) = extent.mapping else { return None };
            Some(data.at.plus(at.0.checked_sub(extent.first().0)?))
        }))
    }

    /// A block of data, unless the device cannot read it.
    fn read(&mut self, blkno: BlockNo) -> Option<Box<Block>> {
        if self.unreadable.contains(&blkno) {
            return None;
        }
        self.lookups
            .volume
            .device
            .read(blkno)
            .inspect_err(|_| _ = self.unreadable.insert(blkno))
            .ok()
    }
}
