//! The format of a run: an immutable, contiguous sequence of blocks with items in key order.
//!
//! ```text
//!   item blocks ...           index blocks ...           filter blocks ...
//!   items in key order        first key of each          Bloom filter of (zone, first, ...)
//!                             item block
//! ```
//!
//! A level-0 run is only as large as the transaction that wrote it. Runs in deeper levels are
//! *segments* of at most [`SEGMENT_BLOCKS`]. The manifest records a run's address and its number of
//! blocks of each kind, so a lookup reads one filter block, one index block and one item block.
//!
//! # Invariants
//!
//! * In every block, `header.seq` is the run ID and `index` is the block's position in the run. A
//!   block of another run, or another block of the same run, fails verification.
//! * Keys strictly ascend within a block and across blocks. An item never spans blocks.
//! * The key of index entry n is the first key of item block n.
//! * The Bloom filter has no false negatives: the bits for [`filter_hash`] of every item's key are
//!   set.

use super::block::{self, BlockHeader, ExpectedHeader, Magic, Volume};
use super::extent::Extent;
use super::item::{Dirent, FileExtent, Inode, XattrHead, parse_empty};
use super::key::{ItemKey, Key, KeyBytes, Zone};
use super::quota::QuotaValue;
use super::{BLOCK_BYTES, Block, BlockNo, RunId};
use crate::error::Corruption;
use crate::record;
use siphasher::sip::SipHasher13;
use zerocopy::little_endian::{U16, U32};
use zerocopy::{FromBytes, IntoBytes};

/// Size of a segment in blocks (1 MiB).
pub const SEGMENT_BLOCKS: u64 = 256;
/// Maximum length of an item value.
pub const VALUE_BYTES_MAX: usize = super::item::VALUE_BYTES_MAX;

record! {
    /// First bytes of every block of a run.
    pub struct RunHeader [40] {
        /// `magic` is `ORri`, `ORrx` or `ORrf`, `seq` the run ID.
        header: BlockHeader,
        /// Position of this block within the run.
        index: U32,
        /// Number of items in an item block or of keys in an index block; 0 in a filter block.
        count: U16,
        /// Zero.
        reserved: U16,
    }

    /// The header that precedes an item's value.
    pub struct RunItemHeader [29] {
        /// The item's key.
        key: KeyBytes,
        /// Length of the value that follows, or [`TOMBSTONE`] for a deleted item, which has no
        /// value.
        value_bytes: U16,
    }
}

/// The value length that marks an item as deleted.
pub const TOMBSTONE: u16 = u16::MAX;

/// Bytes of an item block available for items and their offsets.
pub const ITEMS_BYTES: usize = BLOCK_BYTES - size_of::<RunHeader>();
/// Number of keys in a full index block.
pub const INDEX_KEYS: usize = ITEMS_BYTES / size_of::<KeyBytes>();
/// Number of bits in a filter block.
pub const FILTER_BITS: u32 = ITEMS_BYTES as u32 * 8;
/// Number of filter bits that each item sets.
pub const FILTER_PROBES: u32 = 6;
/// Number of items per filter block. Ten bits per item give a false positive rate of about 1%.
pub const FILTER_ITEMS: u32 = FILTER_BITS / 10;

const OFFSET_BYTES: usize = size_of::<U16>();

/// The value of an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Value<'a> {
    /// The bytes of a live item.
    Bytes(&'a [u8]),
    /// A deletion marker, which hides older items with the same key.
    Tombstone,
}

impl Value<'_> {
    fn bytes(&self) -> &[u8] {
        match self {
            Value::Bytes(bytes) => bytes,
            Value::Tombstone => &[],
        }
    }

    fn length(&self) -> u16 {
        match self {
            Value::Bytes(bytes) => bytes.len() as u16,
            Value::Tombstone => TOMBSTONE,
        }
    }
}

/// Bytes that an item occupies of [`ITEMS_BYTES`], including its offset.
#[must_use]
pub fn item_bytes(value: &Value<'_>) -> usize {
    size_of::<RunItemHeader>() + value.bytes().len() + OFFSET_BYTES
}

/// An item block being filled: items from the front, their offsets from the back.
#[derive(Debug)]
pub struct ItemsWriter<'b> {
    block: &'b mut Block,
    bytes_used: usize,
    count: u16,
}

impl<'b> ItemsWriter<'b> {
    /// Starts an empty item block.
    pub fn new(block: &'b mut Block) -> ItemsWriter<'b> {
        block.0.fill(0);
        ItemsWriter { block, bytes_used: 0, count: 0 }
    }

    /// Items in the block so far.
    #[must_use]
    pub fn count(&self) -> u16 {
        self.count
    }

    /// Whether an item with this value still fits.
    #[must_use]
    pub fn fits(&self, value: &Value<'_>) -> bool {
        self.bytes_used + item_bytes(value) <= ITEMS_BYTES
    }

    /// Appends an item that fits and whose key is greater than the last one's.
    pub fn push(&mut self, key: &KeyBytes, value: &Value<'_>) {
        assert!(self.fits(value) && value.bytes().len() <= VALUE_BYTES_MAX);
        let bytes_items = self.bytes_used - usize::from(self.count) * OFFSET_BYTES;
        let start = size_of::<RunHeader>() + bytes_items;
        let header = RunItemHeader { key: *key, value_bytes: value.length().into() };
        let value_start = start + size_of::<RunItemHeader>();
        self.block.0[start..value_start].copy_from_slice(header.as_bytes());
        self.block.0[value_start..][..value.bytes().len()].copy_from_slice(value.bytes());
        self.count += 1;
        let offset_at = offset_at(self.count - 1);
        self.block.0[offset_at..][..OFFSET_BYTES].copy_from_slice(&(start as u16).to_le_bytes());
        self.bytes_used += item_bytes(value);
    }

    /// Returns the block unsealed; its contents are unspecified.
    #[must_use]
    pub fn abandon(self) -> &'b mut Block {
        self.block
    }

    /// Seals and returns the block, which must hold at least one item.
    pub fn seal(self, volume: &Volume, at: &RunBlock) -> &'b mut Block {
        assert!(self.count > 0);
        seal_run(self.block, volume, Magic::RunItems, at, self.count)
    }
}

/// Position in the block at which the offset of item `index` is stored.
fn offset_at(index: u16) -> usize {
    BLOCK_BYTES - (usize::from(index) + 1) * OFFSET_BYTES
}

fn seal_run<'b>(
    block: &'b mut Block,
    volume: &Volume,
    magic: Magic,
    at: &RunBlock,
    count: u16,
) -> &'b mut Block {
    let (header, _) =
        RunHeader::mut_from_prefix(&mut block.0).expect("a block is larger than its header");
    header.index = at.index.into();
    header.count = count.into();
    block::seal(block, volume, magic, at.blkno, at.run.0);
    block
}

/// The address and expected identity of a block of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunBlock {
    /// Address of the block.
    pub blkno: BlockNo,
    /// The run.
    pub run: RunId,
    /// Position of the block within the run.
    pub index: u32,
}

fn open_run<'b>(
    block: &'b Block,
    volume: &Volume,
    magic: Magic,
    at: &RunBlock,
) -> Result<&'b RunHeader, Corruption> {
    let promise = ExpectedHeader { magic, blkno: at.blkno, seq: Some(at.run.0) };
    block::open(block, volume, &promise)?;
    let (header, _) =
        RunHeader::ref_from_prefix(&block.0).expect("a block is larger than its header");
    if header.index.get() != at.index {
        return Err(Corruption::Misdirected);
    }
    if header.reserved.get() != 0 {
        return Err(Corruption::Reserved);
    }
    Ok(header)
}

/// A verified item block.
#[derive(Debug, Clone, Copy)]
pub struct Items<'b> {
    block: &'b Block,
    count: u16,
}

impl<'b> Items<'b> {
    /// Checks an item block: afterwards every item lies inside it and keys ascend.
    pub fn open(block: &'b Block, volume: &Volume, at: &RunBlock) -> Result<Items<'b>, Corruption> {
        let count = open_run(block, volume, Magic::RunItems, at)?.count.get();
        let offsets_bytes = usize::from(count) * OFFSET_BYTES;
        if count == 0 || offsets_bytes > ITEMS_BYTES {
            return Err(Corruption::Bounds);
        }
        let items_end = BLOCK_BYTES - offsets_bytes;
        let mut expected = size_of::<RunHeader>();
        let mut last: Option<&KeyBytes> = None;
        for index in 0..count {
            // Items are packed back to back in offset order, so none overlap.
            let start = read_offset(block, index);
            let bytes = block.0.get(start..items_end).ok_or(Corruption::Bounds)?;
            let (header, rest) =
                RunItemHeader::ref_from_prefix(bytes).map_err(|_| Corruption::Bounds)?;
            let value_bytes = match header.value_bytes.get() {
                TOMBSTONE => 0,
                bytes => usize::from(bytes),
            };
            if start != expected || value_bytes > VALUE_BYTES_MAX || value_bytes > rest.len() {
                return Err(Corruption::Bounds);
            }
            if last.is_some_and(|last| *last >= header.key) {
                return Err(Corruption::Order);
            }
            last = Some(&header.key);
            expected = start + size_of::<RunItemHeader>() + value_bytes;
        }
        Ok(Items { block, count })
    }

    /// Wraps a block that [`open`](Self::open) has already accepted, without checking it again.
    #[must_use]
    pub fn opened(block: &'b Block) -> Items<'b> {
        let (header, _) =
            RunHeader::ref_from_prefix(&block.0).expect("a block is larger than its header");
        Items { block, count: header.count.get() }
    }

    /// Items in the block; at least one.
    #[must_use]
    pub fn count(&self) -> u16 {
        self.count
    }

    /// Item number `index`, below [`count`](Self::count).
    // Without inlining, this call is a third of the cost of merging an item.
    #[inline(always)]
    #[must_use]
    pub fn get(&self, index: u16) -> (&'b KeyBytes, Value<'b>) {
        assert!(index < self.count);
        let bytes = &self.block.0[read_offset(self.block, index)..];
        let (header, rest) = RunItemHeader::ref_from_prefix(bytes).expect("checked when opened");
        let value = match header.value_bytes.get() {
            TOMBSTONE => Value::Tombstone,
            bytes => Value::Bytes(&rest[..usize::from(bytes)]),
        };
        (&header.key, value)
    }

    /// Index of the first item whose key is at least `key`, or `count` if there is none.
    #[must_use]
    pub fn position(&self, key: &KeyBytes) -> u16 {
        let (mut low, mut high) = (0, self.count);
        while low < high {
            let middle = u16::midpoint(low, high);
            if self.get(middle).0 < key {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }
}

fn read_offset(block: &Block, index: u16) -> usize {
    let at = offset_at(index);
    usize::from(u16::from_le_bytes([block.0[at], block.0[at + 1]]))
}

/// An index block being filled with the first keys of item blocks.
#[derive(Debug)]
pub struct IndexWriter<'b> {
    block: &'b mut Block,
    count: u16,
}

impl<'b> IndexWriter<'b> {
    /// Starts an empty index block.
    pub fn new(block: &'b mut Block) -> IndexWriter<'b> {
        block.0.fill(0);
        IndexWriter { block, count: 0 }
    }

    /// Whether it has [`INDEX_KEYS`] keys.
    #[must_use]
    pub fn is_full(&self) -> bool {
        usize::from(self.count) == INDEX_KEYS
    }

    /// Appends the first key of the next item block.
    pub fn push(&mut self, key: &KeyBytes) {
        assert!(!self.is_full());
        let keys = <[KeyBytes]>::mut_from_prefix_with_elems(
            &mut self.block.0[size_of::<RunHeader>()..],
            INDEX_KEYS,
        );
        keys.expect("keys have no alignment and fit").0[usize::from(self.count)] = *key;
        self.count += 1;
    }

    /// Seals and returns the block, which must hold at least one key.
    pub fn seal(self, volume: &Volume, at: &RunBlock) -> &'b mut Block {
        assert!(self.count > 0);
        seal_run(self.block, volume, Magic::RunIndex, at, self.count)
    }
}

/// A verified index block.
#[derive(Debug, Clone, Copy)]
pub struct Index<'b> {
    keys: &'b [KeyBytes],
}

impl<'b> Index<'b> {
    /// Checks an index block.
    pub fn open(block: &'b Block, volume: &Volume, at: &RunBlock) -> Result<Index<'b>, Corruption> {
        let count = open_run(block, volume, Magic::RunIndex, at)?.count.get();
        if count == 0 || usize::from(count) > INDEX_KEYS {
            return Err(Corruption::Bounds);
        }
        let index = Index::opened(block);
        if !index.keys.is_sorted_by(|a, b| a < b) {
            return Err(Corruption::Order);
        }
        Ok(index)
    }

    /// Wraps a block that [`open`](Self::open) has already accepted, without checking it again.
    #[must_use]
    pub fn opened(block: &'b Block) -> Index<'b> {
        let (header, rest) =
            RunHeader::ref_from_prefix(&block.0).expect("a block is larger than its header");
        let keys = <[KeyBytes]>::ref_from_prefix_with_elems(rest, usize::from(header.count.get()));
        Index { keys: keys.expect("keys have no alignment, their count was checked").0 }
    }

    /// The first keys of the item blocks that this block indexes.
    #[must_use]
    pub fn keys(&self) -> &'b [KeyBytes] {
        self.keys
    }

    /// The index of the only item block that can contain `key`: the last one whose first key is not
    /// greater. `None` if the key precedes all of them.
    #[must_use]
    pub fn child(&self, key: &KeyBytes) -> Option<usize> {
        self.keys.partition_point(|first| first <= key).checked_sub(1)
    }
}

/// The part of a key that the filter hashes, which is the part known before a lookup. For directory
/// entries and extended attributes that is the zone, owner, kind and name hash; for all other
/// items, the zone and owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FilterKey {
    zone: u8,
    kind: u8,
    first: u64,
    second: u64,
}

impl FilterKey {
    /// Extracts the filtered part of `key`.
    #[must_use]
    pub fn of(key: &KeyBytes) -> FilterKey {
        let key = Key::from(*key);
        let (kind, second) = if is_by_name(&key) { (key.kind, key.second) } else { (0, 0) };
        FilterKey { zone: key.zone, kind, first: key.first, second }
    }

    /// The hash that selects the filter block and its bits.
    #[must_use]
    pub fn hash(&self, secret: &[u8; 16]) -> u64 {
        let mut bytes = [0; 18];
        bytes[0] = self.zone;
        bytes[1] = self.kind;
        bytes[2..10].copy_from_slice(&self.first.to_le_bytes());
        bytes[10..].copy_from_slice(&self.second.to_le_bytes());
        SipHasher13::new_with_key(secret).hash(&bytes)
    }
}

/// Hashes the [`FilterKey`] of `key`.
#[must_use]
pub fn filter_hash(secret: &[u8; 16], key: &KeyBytes) -> u64 {
    FilterKey::of(key).hash(secret)
}

/// Whether this item is looked up by a name that may not exist: a directory entry or an xattr.
#[must_use]
pub fn is_by_name(key: &Key) -> bool {
    key.zone == Zone::Fs as u8
        && (key.kind == super::key::FsKind::Dirent as u8
            || key.kind == super::key::FsKind::Xattr as u8)
}

/// Selects which of `blocks` filter blocks holds the bits for `hash`. The hash's other bits select
/// the bits within the block.
#[must_use]
pub fn filter_block(hash: u64, blocks: u32) -> u32 {
    ((u128::from(hash) * u128::from(blocks)) >> 64) as u32
}

/// The bits of a filter block that belong to a hash (double hashing: Kirsch and Mitzenmacher,
/// 2006).
fn filter_bits(hash: u64) -> impl Iterator<Item = usize> {
    let first = hash as u32;
    // Odd, so that the probes differ, and taken from bits that do not select the block.
    let step = (hash >> 24) as u32 | 1;
    (0..FILTER_PROBES).map(move |probe| {
        let mixed = first.wrapping_add(probe.wrapping_mul(step));
        ((u64::from(mixed) * u64::from(FILTER_BITS)) >> 32) as usize
    })
}

/// A filter block being filled.
#[derive(Debug)]
pub struct FilterWriter<'b>(&'b mut Block);

impl<'b> FilterWriter<'b> {
    /// Starts an empty filter block.
    pub fn new(block: &'b mut Block) -> FilterWriter<'b> {
        block.0.fill(0);
        FilterWriter(block)
    }

    /// Adds an item.
    pub fn insert(&mut self, hash: u64) {
        for bit in filter_bits(hash) {
            self.0.0[size_of::<RunHeader>() + bit / 8] |= 1 << (bit % 8);
        }
    }

    /// Adds all items of another filter block. This works because an item's bit positions do not
    /// depend on the number of blocks.
    pub fn absorb(&mut self, other: &FilterWriter<'_>) {
        let bits = size_of::<RunHeader>()..;
        let theirs = &other.0.0[bits.clone()];
        self.0.0[bits].iter_mut().zip(theirs).for_each(|(mine, theirs)| *mine |= theirs);
    }

    /// Returns the block unsealed; its contents are unspecified.
    #[must_use]
    pub fn abandon(self) -> &'b mut Block {
        self.0
    }

    /// Seals and returns the block.
    pub fn seal(self, volume: &Volume, at: &RunBlock) -> &'b mut Block {
        seal_run(self.0, volume, Magic::RunFilter, at, 0)
    }
}

/// A verified filter block.
#[derive(Debug, Clone, Copy)]
pub struct Filter<'b>(&'b Block);

impl<'b> Filter<'b> {
    /// Checks a filter block.
    pub fn open(
        block: &'b Block,
        volume: &Volume,
        at: &RunBlock,
    ) -> Result<Filter<'b>, Corruption> {
        match open_run(block, volume, Magic::RunFilter, at)?.count.get() {
            0 => Ok(Filter(block)),
            _ => Err(Corruption::Value),
        }
    }

    /// Wraps a block that [`open`](Self::open) has already accepted, without checking it again.
    #[must_use]
    pub fn opened(block: &'b Block) -> Filter<'b> {
        Filter(block)
    }

    /// Whether the run may contain an item with this hash. `false` is definite.
    #[must_use]
    pub fn may_contain(&self, hash: u64) -> bool {
        filter_bits(hash)
            .all(|bit| self.0.0[size_of::<RunHeader>() + bit / 8] & 1 << (bit % 8) != 0)
    }
}

/// Validates an item in isolation and returns the device blocks that it refers to, if any.
pub fn parse_item(key: &KeyBytes, value: &Value<'_>) -> Result<Option<Extent>, Corruption> {
    let item = ItemKey::parse(&(*key).into())?;
    let Value::Bytes(bytes) = value else { return Ok(None) };
    let part = |bytes: &[u8]| match bytes.is_empty() || bytes.len() > VALUE_BYTES_MAX {
        true => Err(Corruption::Bounds),
        false => Ok(()),
    };
    match item {
        ItemKey::MetaSeq { .. }
        | ItemKey::DataSeq { .. }
        | ItemKey::Orphan(_)
        | ItemKey::Marked(_) => {
            parse_empty(bytes)?;
        }
        ItemKey::Quota(key) => drop(QuotaValue::parse(key, bytes)?),
        ItemKey::Tag(key) => super::tags::check_value(key, bytes)?,
        ItemKey::Inode(_) => drop(Inode::parse(bytes)?),
        ItemKey::Xattr { part: 0, .. } => drop(XattrHead::parse(bytes)?),
        ItemKey::Xattr { .. } | ItemKey::Symlink { .. } => part(bytes)?,
        ItemKey::Dirent { .. } | ItemKey::Readdir { .. } | ItemKey::Backref { .. } => {
            if !Dirent::parse(bytes)?.agrees(&item) {
                return Err(Corruption::Mismatch);
            }
        }
        ItemKey::Checksums { single, .. } => {
            _ = super::checksums::ChecksumItem::parse_part(single, bytes)?;
        }
        ItemKey::Mark(_) => _ = super::marks::Mark::parse(bytes)?,
        ItemKey::Extent { last, .. } => {
            let file = FileExtent::parse(last, bytes)?;
            return Ok(device_extent(&file));
        }
    }
    Ok(None)
}

fn device_extent(file: &FileExtent) -> Option<Extent> {
    Some(Extent::new(file.mapping.blkno()?, file.len))
}

#[cfg(test)]
mod tests;
