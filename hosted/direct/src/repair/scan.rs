//! A search of the device for metadata blocks that no readable reference leads to.
//!
//! Every metadata block has its own address and a checksum with the volume's secret seed, so file
//! data never pass for one. Old versions do: the callers must tell the live from the dead.

use super::context::Context;
use super::options::Phase;
use crate::read::device::{REQUEST_BLOCKS, read_each, requests};
use crate::read::walk::{self, Tree};
use outrider_core::crc32c::crc32c;
use outrider_core::format::block::{self, BlockHeader, ExpectedHeader, Magic, Volume};
use outrider_core::format::btree::{BlockRef, TreeRoot};
use outrider_core::format::extent::Extent;
use outrider_core::format::key::ItemKey;
use outrider_core::format::records::ManifestEntry;
use outrider_core::format::run::{INDEX_KEYS, Items, RunBlock, RunHeader, SEGMENT_BLOCKS};
use outrider_core::format::{Block, BlockNo, RunId, parity};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use zerocopy::{FromBytes, FromZeros};

/// A tree node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FoundNode {
    pub(crate) at: BlockRef,
    kind: u8,
    pub(crate) level: u8,
}

/// The positions at which blocks of one run were found.
#[derive(Debug, Clone, Copy, Default)]
struct FoundRun {
    items_end: u16,
    first_index: Option<u16>,
    /// The first filter block, and the block after the last.
    filter: Option<(u16, u16)>,
    /// The position of the parity block, and the number of item blocks that it records.
    parity: Option<(u16, u16)>,
}

/// The result of a scan.
#[derive(Debug, Default)]
pub(crate) struct Found {
    nodes: Vec<FoundNode>,
    /// The address and version of each node that another refers to, and of its mirror.
    children: BTreeSet<(BlockNo, u64)>,
    runs: BTreeMap<(BlockNo, RunId), FoundRun>,
    /// The blocks with journal entries.
    pub(crate) entries: Vec<BlockNo>,
    /// The two highest sequence numbers in the change index of any run, be it live or not.
    pub(crate) highest_seqs: BTreeSet<u64>,
    /// The first two blocks that could not be read, and so may have been any of these.
    pub(crate) unreadable: Vec<BlockNo>,
    /// The address, version and body checksum of the last node, to recognize its mirror.
    last_node: Option<(BlockNo, u64, u32)>,
}

/// Reads these extents.
pub(crate) fn scan(cx: &mut Context<'_, '_>, extents: &[Extent]) -> Found {
    cx.meter.begin(Phase::Scan, extents.iter().map(Extent::len).sum());
    let (mut found, volume) = (Found::default(), cx.volume.volume());
    let mut buffer = vec![Block::ZERO; REQUEST_BLOCKS as usize];
    for request in extents.iter().flat_map(|extent| requests(*extent)) {
        let blocks = &mut buffer[..request.len() as usize];
        let unreadable = read_each(cx.device, request.start(), blocks);
        if cx.device.is_down() {
            break;
        }
        found.unreadable.extend(unreadable.iter().map(|at| request.start().plus(*at as u64)));
        found.unreadable.truncate(2);
        for (index, block) in (0..).zip(&*blocks) {
            found.take(block, &volume, request.start().plus(index));
        }
        cx.meter.advance(request.len());
    }
    found
}

impl Found {
    fn take(&mut self, block: &Block, volume: &Volume, blkno: BlockNo) -> Option<()> {
        let header = block::header(block);
        if header.blkno.get() != blkno.0 || header.fsid.get() != volume.fsid {
            return None;
        }
        if header.magic.get() == Magic::Btree as u32 {
            return self.take_node(block, volume, blkno);
        }
        let magics = [
            Magic::RunItems,
            Magic::RunIndex,
            Magic::RunFilter,
            Magic::RunParity,
            Magic::JournalEntry,
        ];
        let magic = magics.into_iter().find(|magic| *magic as u32 == header.magic.get())?;
        block::open(block, volume, &ExpectedHeader { magic, blkno, seq: None }).ok()?;
        if magic == Magic::JournalEntry {
            self.entries.push(blkno);
            return Some(());
        }
        let index = RunHeader::ref_from_prefix(&block.0).ok()?.0.index.get();
        let at = RunBlock { blkno, run: RunId(header.seq.get()), index };
        let start =
            blkno.0.checked_sub(index.into()).filter(|_| u64::from(index) < SEGMENT_BLOCKS)?;
        let (run, index) = (self.runs.entry((BlockNo(start), at.run)).or_default(), index as u16);
        match magic {
            Magic::RunItems => {
                run.items_end = index + 1;
                let items = Items::open(block, volume, &at).ok()?;
                let keys =
                    (0..items.count()).map(|nth| ItemKey::parse(&(*items.get(nth).0).into()));
                let seq = |key| match key {
                    Ok(ItemKey::MetaSeq { seq, .. }) => Some(seq.0),
                    _ => None,
                };
                self.highest_seqs.extend(keys.map_while(seq));
                while self.highest_seqs.len() > 2 {
                    self.highest_seqs.pop_first();
                }
            }
            Magic::RunIndex => run.first_index = run.first_index.or(Some(index)),
            Magic::RunFilter => run.filter = Some((run.filter.map_or(index, |at| at.0), index + 1)),
            _ => run.parity = Some((index, parity::open(block, volume, &at).ok()?.item_blocks)),
        }
        Some(())
    }

    fn take_node(&mut self, block: &Block, volume: &Volume, blkno: BlockNo) -> Option<()> {
        let node = walk::open(block, volume, blkno, None).ok()?;
        let (seq, body) = (block::header(block).seq.get(), &block.0[size_of::<BlockHeader>()..]);
        let last = self.last_node.replace((blkno, seq, crc32c(body)));
        if last.map(|(at, seq, crc)| (at.plus(1), seq, crc)) == self.last_node {
            return None;
        }
        let (kind, level) = (node.kind(), node.level());
        self.nodes.push(FoundNode { at: BlockRef::new(blkno, seq), kind, level });
        for child in (0..node.count()).filter(|_| level > 0).map(|slot| node.child(slot)) {
            let copies = (0..volume.node_blocks()).map(|copy| child.blkno().plus(copy));
            self.children.extend(copies.map(|blkno| (blkno, child.seq())));
        }
        Some(())
    }

    /// Forgets the nodes of all other commits.
    pub(crate) fn retain_commits(&mut self, keep: impl Fn(u64) -> bool) {
        self.nodes.retain(|node| keep(node.at.seq()));
    }

    /// The highest commit that wrote a node.
    pub(crate) fn commit_max(&self) -> Option<u64> {
        self.nodes.iter().map(|node| node.at.seq()).max()
    }

    /// The address of a node, if any was found.
    pub(crate) fn first_node(&self) -> Option<BlockNo> {
        self.nodes.first().map(|node| node.at.blkno())
    }

    /// The nodes of all trees.
    pub(crate) fn all_nodes(&self) -> impl Iterator<Item = BlockRef> {
        self.nodes.iter().map(|node| node.at)
    }

    /// The nodes of a tree.
    pub(crate) fn nodes(&self, tree: Tree) -> impl Iterator<Item = &FoundNode> {
        self.nodes.iter().filter(move |node| node.kind == tree as u8)
    }

    /// The nodes of a tree that no other refers to: the newest first, then the highest.
    pub(crate) fn tops(&self, tree: Tree) -> Vec<TreeRoot> {
        let is_top = |node: &&FoundNode| !self.children.contains(&(node.at.blkno(), node.at.seq()));
        let root = |node: &FoundNode| TreeRoot {
            node: node.at,
            height: node.level + 1,
            ..TreeRoot::EMPTY
        };
        let mut tops: Vec<TreeRoot> = self.nodes(tree).filter(is_top).map(root).collect();
        tops.sort_by_key(|top| Reverse((top.node.seq(), top.height)));
        tops
    }

    /// A manifest entry for each run of which an item block or the parity block was found. It has
    /// the location and the block counts, but no item counts and no key ranges.
    pub(crate) fn runs(&self) -> impl Iterator<Item = ManifestEntry> {
        let runs = self.runs.iter().filter(|(_, run)| run.items_end > 0 || run.parity.is_some());
        runs.map(|((start, id), run)| {
            let indexes_for = |items: u16| items.div_ceil(INDEX_KEYS as u16);
            // Blocks in front of the first one of another kind are lost item or index blocks.
            let before_filter = run.filter.map(|(first, _)| first - indexes_for(first));
            let known = run.parity.map(|(_, items)| items).or(run.first_index).or(before_filter);
            let items = known.unwrap_or(0).max(run.items_end);
            let is_indexed = run.first_index.is_some() || items > parity::UNINDEXED_BLOCKS_MAX;
            let indexes = if is_indexed || run.parity.is_none() { indexes_for(items) } else { 0 };
            let end = run.parity.map(|(at, _)| at).or(run.filter.map(|(_, end)| end));
            ManifestEntry {
                run: (*id).into(),
                blkno: start.0.into(),
                item_blocks: items.into(),
                index_blocks: indexes.into(),
                filter_blocks: end.unwrap_or(0).saturating_sub(items + indexes).into(),
                parity_blocks: u16::from(run.parity.is_some()).into(),
                ..ManifestEntry::new_zeroed()
            }
        })
    }
}
