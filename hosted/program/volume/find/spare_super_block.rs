//! The search for a volume's spare super block, when the primary is bad.
//!
//! The spare is the last block of the volume. That is the device's last block, unless the device
//! has grown. In that case the settings of the newest root or the size field of the corrupt primary
//! may still point to it. Otherwise it follows the last free extent, to which the roots lead.
//! If all that fails, only a [search](crate::volume::find::whole_device) finds it.
//!
//! # Invariants
//!
//! * If any quorum block or root is left, a spare counts only if one of them verifies with its
//!   secret seed. So neither an earlier volume's spare nor file data can pass for it.
//! * If none is left, only the device's last block is tried.
//! * Unverified blocks only suggest where to look, and the number of reads is bounded.

use outrider_core::format::block::{self, ExpectedHeader, Magic, header};
use outrider_core::format::btree::{self, Node};
use outrider_core::format::head::remnant;
use outrider_core::format::layout::{
    BLOCKS_MIN, QUORUM_BLKNO, ROOT_BLKNO, ROOT_PAIRS, SLOTS, SUPER_BLKNO, spare_blkno,
};
use outrider_core::format::records::BlockKey;
use outrider_core::format::root::RootBlock;
use outrider_core::format::super_block::{Super, SuperBlock, Unverified};
use outrider_direct::read::walk::Tree;
use outrider_hal::{Block, BlockNo};
use zerocopy::FromBytes;

/// Number of blocks after the last free extent that are searched: 64 MiB.
const TAIL_BLOCKS: u64 = 1 << 14;

/// Reads a block; `None` if it is unreadable.
pub(in crate::volume) type Read<'a> = dyn Fn(BlockNo) -> Option<Box<Block>> + 'a;

/// What is left of a volume on a device without a valid primary super block.
pub(in crate::volume) struct Remains {
    /// The spare super block and its address.
    pub(in crate::volume) spare: Option<(BlockNo, Super)>,
    /// Whether a quorum block or a root is left.
    pub(in crate::volume) has_fixed_blocks: bool,
}

/// An unverified block that has the header of a metadata block, with its own address.
#[derive(Clone)]
pub(in crate::volume) struct Metadata {
    expected: ExpectedHeader,
    block: Box<Block>,
}

impl Metadata {
    pub(in crate::volume) fn of(blkno: BlockNo, block: &Block) -> Option<Metadata> {
        let header = Some(header(block)).filter(|header| header.blkno.get() == blkno.0)?;
        let kinds = [Magic::Quorum, Magic::Root, Magic::Btree, Magic::RunItems];
        let magic = kinds.into_iter().find(|kind| *kind as u32 == header.magic.get())?;
        let expected = ExpectedHeader { magic, blkno, seq: None };
        Some(Metadata { expected, block: Box::new(block.clone()) })
    }

    pub(in crate::volume) fn magic(&self) -> Magic {
        self.expected.magic
    }

    /// Whether it is a valid block of this volume.
    pub(in crate::volume) fn verifies(&self, volume: &Super) -> bool {
        block::open(&self.block, &volume.volume(), &self.expected).is_ok()
    }

    /// The highest address that it shows to be part of its volume: its own, or a free block.
    pub(in crate::volume) fn reach(&self) -> u64 {
        let free = || {
            let node = node(&self.block)
                .filter(|it| it.kind() == Tree::FreeByBlock as u8 && it.level() == 0)?;
            last_key(&node)
        };
        free().unwrap_or(0).max(self.expected.blkno.0)
    }
}

/// Whether a spare may be that of the volume whose quorum blocks and roots are `fixed`.
pub(in crate::volume) fn fits(fixed: &[Metadata], spare: &Super) -> bool {
    fixed.is_empty() || fixed.iter().any(|block| block.verifies(spare))
}

/// Examines a device of `blocks` blocks.
pub(in crate::volume) fn find(read: &Read<'_>, blocks: u64) -> Remains {
    let fixed = fixed_blocks(read);
    let spare_at = |blkno: BlockNo| {
        let block = read(blkno).filter(|_| blkno != SUPER_BLKNO)?;
        let spare = Unverified::new(&block).verify(blkno, blocks).ok()?;
        fits(&fixed, &spare).then_some((blkno, spare))
    };
    let mut spare = (blocks >= BLOCKS_MIN).then(|| spare_blkno(blocks)).and_then(spare_at);
    if !fixed.is_empty() {
        spare = spare.or_else(|| spare_at(named_by_root(&fixed)?));
        spare = spare.or_else(|| spare_at(named_by_primary(read)?)).or_else(|| {
            let first = last_free_block(read, &fixed)?;
            let end = first.saturating_add(TAIL_BLOCKS).min(blocks);
            (first..end).map(BlockNo).find_map(spare_at)
        });
    }
    Remains { spare, has_fixed_blocks: !fixed.is_empty() }
}

/// The quorum blocks and the roots of the first ring that are left.
pub(in crate::volume) fn fixed_blocks(read: &Read<'_>) -> Vec<Metadata> {
    let quorum = (0..SLOTS as u64).map(|slot| QUORUM_BLKNO.plus(slot));
    let ring = (0..2 * ROOT_PAIRS).map(|at| ROOT_BLKNO.plus(at));
    let fixed = |blkno| {
        let block = read(blkno)?;
        remnant(blkno, &block).and_then(|_| Metadata::of(blkno, &block))
    };
    quorum.chain(ring).filter_map(fixed).collect()
}

/// The spare's address according to the corrupt primary.
fn named_by_primary(read: &Read<'_>) -> Option<BlockNo> {
    let blocks = SuperBlock::ref_from_bytes(&read(SUPER_BLKNO)?.0).ok()?.blocks.get();
    (blocks >= BLOCKS_MIN).then(|| spare_blkno(blocks))
}

/// The spare's address according to the settings of the newest root.
fn named_by_root(fixed: &[Metadata]) -> Option<BlockNo> {
    Some(spare_blkno(newest_root(fixed)?.settings.parse().ok()??.blocks))
}

fn newest_root(fixed: &[Metadata]) -> Option<&RootBlock> {
    let roots = fixed.iter().filter(|of| of.expected.magic == Magic::Root);
    let roots = roots.filter_map(|of| RootBlock::ref_from_bytes(&of.block.0).ok());
    roots.max_by_key(|root| root.precedence())
}

/// The last free block according to the newest root.
pub(in crate::volume) fn last_free_block(read: &Read<'_>, fixed: &[Metadata]) -> Option<u64> {
    let tree = newest_root(fixed)?.free_by_block;
    let mut blkno = tree.node.blkno();
    for _ in 0..tree.height {
        let block = read(blkno)?;
        let node = node(&block)?;
        if node.level() == 0 {
            return last_key(&node);
        }
        blkno = node.child(node.count().checked_sub(1)?).blkno();
    }
    None
}

fn node(block: &Block) -> Option<Node<'_>> {
    let is_node = header(block).magic.get() == Magic::Btree as u32 && btree::parse(block).is_ok();
    is_node.then(|| Node::new(block))
}

/// The last block in a leaf of the tree of free extents.
fn last_key(leaf: &Node<'_>) -> Option<u64> {
    Some(BlockKey::ref_from_bytes(leaf.key(leaf.count().checked_sub(1)?)).ok()?.last.get())
}
