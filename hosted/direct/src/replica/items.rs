//! The items of the snapshots on a replica, and the blocks that they map.
//!
//! A replica has no server to ask, so it reads the manifests and runs of its snapshots itself.
//! From their extents it learns which blocks a snapshot reaches, and which files have a block.
//! See `docs/internals/storage/replicas.md`.
//!
//! # Invariants
//!
//! * Blocks are cached, so a reader must not outlive a write of metadata.
//! * Every extent that is returned lies inside the volume.

use super::changes::UserChanges;
use super::disk::Disk;
use super::error::{Error, Files};
use crate::read::device::{Device, read_one};
use crate::read::diff::try_diff;
use crate::read::manifest::Manifest;
use crate::read::walk::{Place, Tree, Walk};
use crate::repair::block_map::BlockMap;
use crate::repair::run::{Record, parse_record};
use outrider_core::format::bad_data::{BadRange, Fault};
use outrider_core::format::block::Volume;
use outrider_core::format::btree::Node;
use outrider_core::format::extent::Extent;
use outrider_core::format::item::{FileExtent, Mapping, Written};
use outrider_core::format::key::{FileBlock, ItemKey, Key};
use outrider_core::format::snapshots::{Era, Snapshot};
use outrider_core::format::super_block::Super;
use outrider_core::format::{Block, BlockNo, Ino};
use outrider_hal::IoError;
use rangemap::RangeSet;
use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::ops::{Range, RangeInclusive};

/// The blocks that are read together.
const CHUNK_BLOCKS: u64 = 16;
/// The chunks in the cache: 16 MiB.
const CHUNKS_MAX: usize = 256;

/// The keys of all inodes' items.
pub(super) const FILE_KEYS: RangeInclusive<Key> = Key::inode(Ino(0))..=Key::inode(Ino(u64::MAX));

/// A set of block numbers that is small if it has few ranges.
pub(super) type Blocks = RangeSet<u64>;

pub(super) fn range(extent: Extent) -> Range<u64> {
    extent.start().0..extent.end().0
}

pub(super) fn extent(range: &Range<u64>) -> Extent {
    Extent::between(BlockNo(range.start), BlockNo(range.end))
}

/// The device blocks of an entry of a list of bad data.
pub(super) fn blocks_of(entry: &BadRange) -> Range<u64> {
    entry.blkno.0..entry.blkno.0 + u64::from(entry.blocks)
}

/// Written blocks of a file.
#[derive(Debug, Clone, Copy)]
pub(super) struct Mapped {
    pub(super) ino: Ino,
    /// The position of the first in the file.
    pub(super) first: u64,
    pub(super) blocks: Extent,
    pub(super) birth: Era,
    is_cloned: bool,
}

impl Mapped {
    /// The mapping of its first block.
    pub(super) fn written(&self) -> Written {
        Written { at: self.blocks.start(), is_cloned: self.is_cloned, birth: self.birth }
    }

    /// Those of its blocks that are in `part`, which overlaps it.
    pub(super) fn within(&self, part: &Range<u64>) -> Mapped {
        let all = range(self.blocks);
        let part = part.start.max(all.start)..part.end.min(all.end);
        Mapped { first: self.first + (part.start - all.start), blocks: extent(&part), ..*self }
    }

    /// The entry of a list of bad data for its blocks.
    pub(super) fn as_bad(&self, fault: Fault) -> BadRange {
        BadRange {
            ino: self.ino,
            first: FileBlock(self.first),
            blkno: self.blocks.start(),
            blocks: self.blocks.len().try_into().unwrap_or(u32::MAX),
            fault,
        }
    }

    /// The positions of its blocks in the file.
    pub(super) fn positions(&self) -> Range<u64> {
        self.first..self.first + self.blocks.len()
    }
}

/// The manifest of a snapshot.
pub(super) struct Tables {
    pub(super) manifest: Manifest,
    /// The first blocks of its nodes.
    pub(super) nodes: BTreeSet<BlockNo>,
}

/// Supplies a node that verifies. It gets the walk, which knows the nodes that follow.
pub(super) type Nodes<'a> = dyn FnMut(&Place, &Walk) -> Result<Box<Block>, Error> + 'a;

/// Whether the block from `blkno` is a copy of this node.
pub(super) fn is_node(place: &Place, block: &Block, volume: &Volume, blkno: BlockNo) -> bool {
    place.open(block, volume, blkno).is_ok_and(|node| place.admits(&node))
}

/// Walks the manifest of a snapshot. `lost` is the error for an invalid node.
pub(super) fn walk(
    snapshot: &Snapshot,
    volume: &Super,
    lost: fn(BlockNo) -> Error,
    node: &mut Nodes<'_>,
) -> Result<Tables, Error> {
    let mut records = Vec::<Record>::new();
    let mut nodes = BTreeSet::new();
    let mut walk = Walk::new(Tree::SnapshotManifest, &snapshot.manifest);
    while let Some(place) = walk.pop() {
        let copies = Extent::new(place.blkno(), volume.volume().node_blocks());
        if !copies.is_inside(volume.blocks()) || !nodes.insert(place.blkno()) {
            return Err(lost(place.blkno()));
        }

        let block = node(&place, &walk)?;
        for (key, value) in walk.enter(&place, Node::new(&block)) {
            let record = parse_record(key, value, volume.blocks());
            records.push(record.ok_or_else(|| lost(place.blkno()))?);
        }
    }
    Ok(Tables { manifest: Manifest::new(volume.volume(), records.into_iter()), nodes })
}

/// A reader of the replica's metadata.
pub(super) struct Items<'d> {
    disk: Disk<'d>,
    volume: Super,
    /// By their numbers. An empty one has an unreadable block.
    chunks: RefCell<HashMap<u64, Vec<Block>>>,
}

impl<'d> Items<'d> {
    pub(super) fn new(disk: Disk<'d>, volume: &Super) -> Items<'d> {
        Items { disk, volume: *volume, chunks: RefCell::default() }
    }

    pub(super) fn read(&self, blkno: BlockNo) -> Result<Box<Block>, IoError> {
        let mut chunks = self.chunks.borrow_mut();
        let number = blkno.0 / CHUNK_BLOCKS;
        if chunks.len() == CHUNKS_MAX && !chunks.contains_key(&number) {
            chunks.clear();
        }

        let chunk = chunks.entry(number).or_insert_with(|| {
            let mut blocks = vec![Block::ZERO; CHUNK_BLOCKS as usize];
            let read = self.disk.clone().read(BlockNo(number * CHUNK_BLOCKS), &mut blocks);
            read.map(|()| blocks).unwrap_or_default()
        });

        match chunk.get((blkno.0 % CHUNK_BLOCKS) as usize) {
            Some(block) => Ok(Box::new(block.clone())),
            // The chunk has an unreadable block, which may be another one.
            None => read_one(&mut self.disk.clone(), blkno),
        }
    }

    pub(super) fn tables(&self, snapshot: &Snapshot) -> Result<Tables, Error> {
        let volume = self.volume.volume();
        walk(snapshot, &self.volume, Error::Corrupt, &mut |place, _| {
            let mut copies = (0..volume.node_blocks()).map(|copy| place.blkno().plus(copy));
            let copy =
                |blkno| self.read(blkno).ok().filter(|block| is_node(place, block, &volume, blkno));
            copies.find_map(copy).ok_or(Error::Corrupt(place.blkno()))
        })
    }

    /// The manifest of a snapshot, or an empty one.
    pub(super) fn manifest(&self, snapshot: Option<&Snapshot>) -> Result<Manifest, Error> {
        match snapshot {
            Some(snapshot) => Ok(self.tables(snapshot)?.manifest),
            None => Ok(Manifest::new(self.volume.volume(), std::iter::empty())),
        }
    }

    /// The written blocks of an item. An invalid extent maps none, as for a mount.
    pub(super) fn mapped(&self, key: &Key, value: &[u8]) -> Option<Mapped> {
        let Ok(ItemKey::Extent { ino, last }) = ItemKey::parse(key) else { return None };
        let found = FileExtent::parse(last, value).ok()?;
        let Mapping::Data(data) = found.mapping else { return None };
        let blocks = Extent::new(data.at, found.len);
        let Written { birth, is_cloned, .. } = data;
        let mapped = Mapped { ino, first: found.first().0, blocks, birth, is_cloned };
        blocks.is_inside(self.volume.blocks()).then_some(mapped)
    }

    /// Visits the items of files that differ between two manifests.
    pub(super) fn diff(
        &self,
        both: [&Manifest; 2],
        mut visit: impl FnMut(&Key, [Option<&[u8]>; 2]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        try_diff(both, FILE_KEYS, &|blkno| self.read(blkno), &mut visit)
    }

    /// Visits all written extents of a manifest, by a merge of all its runs.
    pub(super) fn each_extent(
        &self,
        manifest: &Manifest,
        mut visit: impl FnMut(Mapped),
    ) -> Result<(), Error> {
        manifest.find(FILE_KEYS, &|blkno| self.read(blkno), |key, value| {
            if let Some(mapped) = self.mapped(key, value) {
                visit(mapped);
            }
            None::<()>
        })?;
        Ok(())
    }

    /// The parts of a manifest's extents that have these blocks.
    pub(super) fn owners(
        &self,
        manifest: &Manifest,
        blocks: &Blocks,
    ) -> Result<Vec<Mapped>, Error> {
        let mut found = Vec::new();
        self.each_extent(manifest, |mapped| {
            found.extend(blocks.overlapping(range(mapped.blocks)).map(|part| mapped.within(part)));
        })?;
        Ok(found)
    }

    /// The files of a snapshot that have these blocks.
    pub(super) fn files(&self, snapshot: &Snapshot, blocks: &Blocks) -> Result<Files, Error> {
        let mut files = Files::default();
        if !blocks.is_empty() {
            self.each_extent(&self.tables(snapshot)?.manifest, |mapped| {
                if blocks.overlaps(&range(mapped.blocks)) {
                    files.add(snapshot, mapped.ino);
                }
            })?;
        }
        Ok(files)
    }

    /// Those of the entries whose blocks a snapshot has in their file, each with the newest such.
    pub(super) fn locate(
        &self,
        entries: &[BadRange],
        snapshots: &[Snapshot],
    ) -> Result<Vec<(BadRange, Snapshot)>, Error> {
        let mut found = Vec::new();
        let mut left = entries.to_vec();
        left.retain(|entry| *entry != BadRange::MORE_FILES);
        for snapshot in snapshots.iter().rev() {
            if left.is_empty() {
                break;
            }

            let manifest = self.tables(snapshot)?.manifest;
            for entry in std::mem::take(&mut left) {
                if self.maps(&manifest, &entry)? {
                    found.push((entry, *snapshot));
                } else {
                    left.push(entry);
                }
            }
        }
        Ok(found)
    }

    /// Whether the entry's file has any of its blocks. An entry without blocks stands for all.
    pub(super) fn maps(&self, manifest: &Manifest, entry: &BadRange) -> Result<bool, Error> {
        let keys = Key::extent(entry.ino, entry.first)..=Key::extent(entry.ino, FileBlock::MAX);
        let found = manifest.find(keys, &|blkno| self.read(blkno), |key, value| {
            let Mapped { first, blocks, .. } = self.mapped(key, value)?;
            let is_mapped = entry.blocks == 0
                || entry.is_mapped_by(FileBlock(first), blocks.start(), blocks.len());
            (is_mapped || first >= entry.end()).then_some(is_mapped)
        })?;
        Ok(found == Some(true))
    }

    /// Whether a user has changed any file or quota between two snapshots.
    pub(super) fn has_changes(&self, older: &Snapshot, newer: &Snapshot) -> Result<bool, Error> {
        let older = self.tables(older)?.manifest;
        let newer = self.tables(newer)?.manifest;
        let mut changes = UserChanges::default();
        let mut has_changes = false;
        let mut visit = |key: &Key, values: [Option<&[u8]>; 2]| {
            has_changes |= changes.is_one(key, values);
            Ok::<(), Error>(())
        };
        try_diff([&older, &newer], Key::MIN..=Key::MAX, &|blkno| self.read(blkno), &mut visit)?;
        Ok(has_changes)
    }

    /// The file data of these snapshots. That of the newest is found without a diff.
    pub(super) fn data(&self, snapshots: &[Snapshot]) -> Result<BlockMap, Error> {
        let mut data = BlockMap::new(self.volume.blocks());
        let mut newer = self.manifest(snapshots.last())?;
        self.each_extent(&newer, |mapped| data.insert(mapped.blocks))?;
        for snapshot in snapshots.iter().rev().skip(1) {
            let older = self.tables(snapshot)?.manifest;
            self.diff([&newer, &older], |key, [_, value]| {
                if let Some(mapped) = value.and_then(|value| self.mapped(key, value)) {
                    data.insert(mapped.blocks);
                }
                Ok(())
            })?;
            newer = older;
        }
        Ok(data)
    }

    /// All blocks that these snapshots reach.
    pub(super) fn reach(&self, snapshots: &[Snapshot]) -> Result<BlockMap, Error> {
        let mut all = self.data(snapshots)?;
        let node_blocks = self.volume.volume().node_blocks();
        for snapshot in snapshots {
            let Tables { manifest, nodes } = self.tables(snapshot)?;
            for node in nodes {
                all.insert(Extent::new(node, node_blocks));
            }
            for run in &manifest.runs {
                all.insert(run.extent());
            }
        }
        Ok(all)
    }
}
