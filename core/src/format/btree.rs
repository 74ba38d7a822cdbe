//! Btree nodes (a slotted page after the block header) and references to them.
//!
//! ```text
//! 0                48            48 + 2 * count           heap                           4096
//! | BlockHeader 32 |              |                        |                               |
//! | the rest of    | slots: u16   |   unused               |  items, in any order, and the |
//! | NodeHeader 16  | offset, in   |                        |  holes that removed ones left |
//! |                | key order    |                        |                               |
//! item: NodeItemHeader 4 | key | value
//! ```
//!
//! # Invariants
//!
//! * Keys are compared bytewise, a prefix before its extensions, and strictly ascend within a node.
//! * Items lie between `heap` and the end of the block and do not overlap. Their sizes plus `holes`
//!   equal the size of that area. Bytes outside any item are unspecified.
//! * A leaf (level 0) has keys of 1 to [`KEY_BYTES_MAX`] bytes and values of at most
//!   [`VALUE_BYTES_MAX`], so at least four items fit.
//! * An inner node has 1 to [`INNER_ITEMS_MAX`] items, each with a [`BlockRef`] to a child one
//!   level down as its value. An item's key is the lowest key that its child may hold. The first
//!   item has an empty key and covers everything below the second. An inner node has room for all
//!   its items with maximum-length keys, so a separator can always be replaced by a longer one.
//! * An empty tree has height 0 and no node.

use super::block::BlockHeader;
use super::{BLOCK_BYTES, Block, BlockNo};
use crate::error::Corruption;
use crate::record;
use zerocopy::FromBytes;
use zerocopy::little_endian::{U16, U64};

record! {
    /// A reference to a specific version of a block.
    pub struct BlockRef [16] {
        /// Address, in blocks. 0 in a null reference.
        blkno: U64,
        /// `seq` of the block's header: for a node, the number of the commit that wrote it.
        seq: U64,
    }

    /// A reference to a tree.
    pub struct TreeRoot [24] {
        /// The root node; all zero when the tree is empty.
        node: BlockRef,
        /// Levels of nodes: 0 for an empty tree, 1 when the root is a leaf.
        height: u8,
        /// Zero.
        reserved: [u8; 7],
    }

    /// First bytes of a node.
    pub struct NodeHeader [48] {
        /// The common block header. `seq` is the number of the commit that wrote the node.
        block: BlockHeader,
        /// The kind of tree that the node belongs to.
        kind: u8,
        /// Distance from the leaves; 0 is a leaf.
        level: u8,
        /// Number of items, and of slots after this header.
        count: U16,
        /// Offset of the lowest item in the block; the block size if the node is empty.
        heap: U16,
        /// Unused bytes between `heap` and the end of the block.
        holes: U16,
        /// Zero.
        reserved: [u8; 8],
    }

    /// The header of an item, followed by its key and value.
    pub struct NodeItemHeader [4] {
        /// Length of the key.
        key_bytes: u8,
        /// Zero.
        reserved: u8,
        /// Length of the value.
        value_bytes: U16,
    }
}

impl BlockRef {
    /// The null reference.
    pub const NONE: BlockRef = BlockRef { blkno: U64::ZERO, seq: U64::ZERO };

    /// A reference to version `seq` of the block at `blkno`.
    #[must_use]
    pub const fn new(blkno: BlockNo, seq: u64) -> BlockRef {
        BlockRef { blkno: U64::new(blkno.0), seq: U64::new(seq) }
    }

    /// The address.
    #[must_use]
    pub fn blkno(&self) -> BlockNo {
        BlockNo(self.blkno.get())
    }

    /// The version.
    #[must_use]
    pub fn seq(&self) -> u64 {
        self.seq.get()
    }
}

impl TreeRoot {
    /// The root of an empty tree.
    pub const EMPTY: TreeRoot = TreeRoot { node: BlockRef::NONE, height: 0, reserved: [0; 7] };
}

/// Maximum tree height. Inner nodes are normally at least half full, so six levels address tens of
/// millions of leaves.
pub const HEIGHT_MAX: usize = 6;
/// Maximum key length.
pub const KEY_BYTES_MAX: usize = 48;
/// Maximum value length.
pub const VALUE_BYTES_MAX: usize = 896;
/// Offset of the slot array.
pub const SLOTS_AT: usize = size_of::<NodeHeader>();
/// Bytes of a node available for slots and items.
pub const NODE_BYTES: usize = BLOCK_BYTES - SLOTS_AT;
/// Maximum number of items in an inner node.
pub const INNER_ITEMS_MAX: usize = NODE_BYTES / item_cost(KEY_BYTES_MAX, size_of::<BlockRef>());

const _: () = assert!(4 * item_cost(KEY_BYTES_MAX, VALUE_BYTES_MAX) <= NODE_BYTES);
const _: () = assert!(KEY_BYTES_MAX <= u8::MAX as usize);

/// Bytes that an item occupies in a node, including its slot.
#[must_use]
pub const fn item_cost(key_bytes: usize, value_bytes: usize) -> usize {
    size_of::<U16>() + size_of::<NodeItemHeader>() + key_bytes + value_bytes
}

/// A view of a node that either passed [`parse`] when it was read or was built in memory.
#[derive(Clone, Copy)]
pub struct Node<'b>(&'b Block);

impl<'b> Node<'b> {
    /// Wraps a block that has passed [`parse`].
    #[must_use]
    pub fn new(block: &'b Block) -> Node<'b> {
        Node(block)
    }

    fn header(&self) -> &'b NodeHeader {
        NodeHeader::ref_from_prefix(&self.0.0).expect("a block is larger than a header").0
    }

    /// The kind of tree that the node belongs to.
    #[must_use]
    pub fn kind(&self) -> u8 {
        self.header().kind
    }

    /// Distance from the leaves.
    #[must_use]
    pub fn level(&self) -> u8 {
        self.header().level
    }

    /// Number of items.
    #[must_use]
    pub fn count(&self) -> usize {
        usize::from(self.header().count.get())
    }

    /// Offset of the lowest item.
    #[must_use]
    pub fn heap(&self) -> usize {
        usize::from(self.header().heap.get())
    }

    /// Unused bytes between `heap` and the end of the block.
    #[must_use]
    pub fn holes(&self) -> usize {
        usize::from(self.header().holes.get())
    }

    /// Bytes used by items and slots: the sum of [`item_cost`] over all items.
    #[must_use]
    pub fn bytes_used(&self) -> usize {
        self.count() * size_of::<U16>() + BLOCK_BYTES - self.heap() - self.holes()
    }

    /// Offset of item `index` in the block.
    #[must_use]
    pub fn offset(&self, index: usize) -> usize {
        let at = SLOTS_AT + index * size_of::<U16>();
        usize::from(u16::from_le_bytes([self.0.0[at], self.0.0[at + 1]]))
    }

    /// Key and value of item `index`.
    #[must_use]
    pub fn item(&self, index: usize) -> (&'b [u8], &'b [u8]) {
        let (header, rest) = self.item_header(index);
        let (key, rest) = rest.split_at(usize::from(header.key_bytes));
        (key, &rest[..usize::from(header.value_bytes.get())])
    }

    fn item_header(&self, index: usize) -> (&'b NodeItemHeader, &'b [u8]) {
        NodeItemHeader::ref_from_prefix(&self.0.0[self.offset(index)..])
            .expect("an item was parsed")
    }

    /// Key of item `index`.
    #[must_use]
    pub fn key(&self, index: usize) -> &'b [u8] {
        let (header, rest) = self.item_header(index);
        &rest[..usize::from(header.key_bytes)]
    }

    /// The [`item_cost`] of item `index`.
    #[must_use]
    pub fn cost(&self, index: usize) -> usize {
        let (header, _) = self.item_header(index);
        item_cost(usize::from(header.key_bytes), usize::from(header.value_bytes.get()))
    }

    /// The child of item `index` of an inner node.
    #[must_use]
    pub fn child(&self, index: usize) -> BlockRef {
        *BlockRef::ref_from_bytes(self.item(index).1).expect("an inner node was parsed")
    }

    /// Binary search: `Ok` with the index of the item with this key, or `Err` with the index of the
    /// first greater item.
    pub fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let (mut low, mut high) = (0, self.count());
        while low < high {
            let middle = low.midpoint(high);
            match self.key(middle).cmp(key) {
                core::cmp::Ordering::Less => low = middle + 1,
                core::cmp::Ordering::Equal => return Ok(middle),
                core::cmp::Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }
}

/// Checks every invariant that can be checked from the node's own bytes. Afterwards no method of
/// [`Node`] panics for an index below the item count.
pub fn parse(block: &Block) -> Result<(), Corruption> {
    let node = Node::new(block);
    let header = node.header();
    if usize::from(header.level) >= HEIGHT_MAX {
        return Err(Corruption::Level);
    }
    let inner = header.level > 0;
    let (count, heap) = (node.count(), node.heap());
    let slots_end = SLOTS_AT + count * size_of::<U16>();
    if slots_end > heap || heap > BLOCK_BYTES || node.holes() > BLOCK_BYTES - heap {
        return Err(Corruption::Bounds);
    }
    if inner && (count == 0 || count > INNER_ITEMS_MAX) {
        return Err(Corruption::Bounds);
    }
    if header.reserved != [0; 8] {
        return Err(Corruption::Reserved);
    }
    let mut cover = Cover([0; BLOCK_BYTES / 64]);
    let mut bytes = 0;
    for index in 0..count {
        bytes += parse_item(block, node.offset(index), heap, inner && index == 0, &mut cover)?;
        if inner && node.item(index).1.len() != size_of::<BlockRef>() {
            return Err(Corruption::Bounds);
        }
        if index > 0 && node.key(index - 1) >= node.key(index) {
            return Err(Corruption::Order);
        }
    }
    if heap + bytes + node.holes() != BLOCK_BYTES {
        return Err(Corruption::Bounds);
    }
    Ok(())
}

/// Checks the item at `offset` and returns its size, excluding the slot.
fn parse_item(
    block: &Block,
    offset: usize,
    heap: usize,
    keyless: bool,
    cover: &mut Cover,
) -> Result<usize, Corruption> {
    if offset < heap {
        return Err(Corruption::Bounds);
    }
    let bytes = block.0.get(offset..).ok_or(Corruption::Bounds)?;
    let (header, _) = NodeItemHeader::ref_from_prefix(bytes).map_err(|_| Corruption::Bounds)?;
    let (key, value) = (usize::from(header.key_bytes), usize::from(header.value_bytes.get()));
    let end = offset + size_of::<NodeItemHeader>() + key + value;
    if key > KEY_BYTES_MAX || value > VALUE_BYTES_MAX || (key == 0) != keyless {
        return Err(Corruption::Bounds);
    }
    if end > BLOCK_BYTES || !cover.add(offset, end) {
        return Err(Corruption::Bounds);
    }
    if header.reserved != 0 {
        return Err(Corruption::Reserved);
    }
    Ok(end - offset)
}

/// A bitmap of the bytes of a block that belong to an item.
struct Cover([u64; BLOCK_BYTES / 64]);

impl Cover {
    /// Marks a byte range. Returns false if any of its bytes was already marked.
    fn add(&mut self, start: usize, end: usize) -> bool {
        let mut at = start;
        while at < end {
            let upto = end.min((at / 64 + 1) * 64);
            let mask = (u64::MAX >> (64 - (upto - at))) << (at % 64);
            if self.0[at / 64] & mask != 0 {
                return false;
            }
            self.0[at / 64] |= mask;
            at = upto;
        }
        true
    }
}
