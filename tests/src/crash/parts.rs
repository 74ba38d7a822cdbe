//! The metadata blocks of a volume, by structure: the targets of corruption tests.

use crate::sim::disk_image::DiskImage;
use outrider_core::format::block::{Magic, Volume, header, seal};
use outrider_core::format::btree::{Node, TreeRoot};
use outrider_core::format::layout::{
    QUORUM_BLKNO, ROOT_BLKNO, ROOT_PAIRS, SUPER_BLKNO, spare_blkno,
};
use outrider_core::format::records::ManifestEntry;
use outrider_core::format::root::Root;
use outrider_core::format::super_block::Super;
use outrider_core::format::{Block, BlockNo};
use std::rc::Rc;
use zerocopy::FromBytes;

/// The structure that a block belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// The super block.
    Super,
    /// Its spare.
    Spare,
    /// A voter's block.
    Quorum,
    /// The newest root.
    Root,
    /// Another root of the ring.
    OldRoot,
    /// A node of a tree of this kind.
    Node(u8),
    /// Items of a run.
    Items,
    /// Its index.
    Index,
    /// Its filter.
    Filter,
    /// Its parity block.
    Parity,
}

impl Part {
    /// The kind of such a block.
    #[must_use]
    pub fn magic(self) -> Magic {
        match self {
            Part::Super | Part::Spare => Magic::Super,
            Part::Quorum => Magic::Quorum,
            Part::Root | Part::OldRoot => Magic::Root,
            Part::Node(_) => Magic::Btree,
            Part::Items => Magic::RunItems,
            Part::Index => Magic::RunIndex,
            Part::Filter => Magic::RunFilter,
            Part::Parity => Magic::RunParity,
        }
    }

    /// Whether a reference to such a block includes the expected version.
    #[must_use]
    pub fn has_version(self) -> bool {
        match self {
            Part::Node(_) | Part::Items | Part::Index | Part::Filter | Part::Parity => true,
            Part::Super | Part::Spare | Part::Quorum | Part::Root | Part::OldRoot => false,
        }
    }

    /// The checksum parameters of such blocks.
    #[must_use]
    pub fn volume(self, volume: &Super) -> Volume {
        match self {
            Part::Super | Part::Spare => Volume { crc_seed: 0, ..volume.volume() },
            _ => volume.volume(),
        }
    }
}

/// A metadata block and its structure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// The structure.
    pub part: Part,
    /// The block number.
    pub blkno: BlockNo,
}

impl Place {
    /// Modifies the block and reseals it with a valid checksum.
    pub fn forge(&self, image: &mut DiskImage, volume: &Super, change: impl FnOnce(&mut Block)) {
        let mut block = Block(image.block(self.blkno.0).0);
        let seq = header(&block).seq.get();
        change(&mut block);
        seal(&mut block, &self.part.volume(volume), self.part.magic(), self.blkno, seq);
        image.write(self.blkno.0, Rc::new(block));
    }
}

/// The newest root.
#[must_use]
pub fn newest(image: &DiskImage, volume: &Super) -> Option<(BlockNo, Root)> {
    let at = |number| {
        let blkno = ROOT_BLKNO.plus(number);
        let root = Root::open(image.block(blkno.0), &volume.volume(), blkno, volume.blocks());
        Some((blkno, root.ok()?))
    };
    (0..2 * ROOT_PAIRS).filter_map(at).max_by_key(|(_, root)| root.rank())
}

/// All metadata blocks of a consistent volume.
#[must_use]
pub fn parts(image: &DiskImage, volume: &Super) -> Vec<Place> {
    let mut places = vec![
        Place { part: Part::Super, blkno: SUPER_BLKNO },
        Place { part: Part::Spare, blkno: spare_blkno(volume.blocks()) },
        Place { part: Part::Quorum, blkno: QUORUM_BLKNO },
        Place { part: Part::Quorum, blkno: QUORUM_BLKNO.plus(1) },
    ];
    let Some((newest, root)) = newest(image, volume) else { return places };
    for blkno in (0..2 * ROOT_PAIRS).map(|number| ROOT_BLKNO.plus(number)) {
        if image.block(blkno.0).0 != Block::ZERO.0 {
            let part = if blkno == newest { Part::Root } else { Part::OldRoot };
            places.push(Place { part, blkno });
        }
    }
    let fields = root.fields();
    let trees = [
        fields.free_by_block,
        fields.free_by_length,
        fields.manifest,
        fields.clients,
        fields.loans,
        fields.open_seqs,
        fields.freed,
        fields.quarantine,
    ];
    for (number, tree) in trees.iter().enumerate() {
        add_nodes(image, tree, number as u8 + 1, &mut places);
    }
    places
}

fn add_nodes(image: &DiskImage, tree: &TreeRoot, kind: u8, places: &mut Vec<Place>) {
    if tree.height == 0 {
        return;
    }
    let blkno = tree.node.blkno();
    places.push(Place { part: Part::Node(kind), blkno });
    let node = Node::new(image.block(blkno.0));
    for index in 0..node.count() {
        if node.level() > 0 {
            let below = TreeRoot { node: node.child(index), height: tree.height - 1, ..*tree };
            add_nodes(image, &below, kind, places);
        } else if kind == MANIFEST
            && let Ok(entry) = ManifestEntry::ref_from_bytes(node.item(index).1)
        {
            add_run(entry, places);
        }
    }
}

/// The number of the manifest among the kinds of trees.
const MANIFEST: u8 = 3;

fn add_run(entry: &ManifestEntry, places: &mut Vec<Place>) {
    let counts = [
        (Part::Items, entry.item_blocks.get()),
        (Part::Index, entry.index_blocks.get()),
        (Part::Filter, entry.filter_blocks.get()),
        (Part::Parity, entry.parity_blocks.get()),
    ];
    let mut blkno = entry.extent().start();
    for (part, count) in counts {
        for _ in 0..count {
            places.push(Place { part, blkno });
            blkno = blkno.plus(1);
        }
    }
}
