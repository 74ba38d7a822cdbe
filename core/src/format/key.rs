//! Item keys: 27 bytes that define the order of all items in a volume.
//!
//! | item | zone | first | kind | second | third | fourth |
//! |---|---|---|---|---|---|---|
//! | index by metadata change | 1 | 0 | 1 | seq | ino | 0 |
//! | index by data change | 1 | 0 | 2 | seq | ino | 0 |
//! | orphan | 1 | 0 | 8 | ino | 0 | 0 |
//! | index of marks | 1 | 0 | 9 | ino | 0 | 0 |
//! | [quota item](super::account) | 1 | 1 | 0 | account | shard | 0 |
//! | [item of tagged attributes](super::tag_key) | 1 | from 2 on | | | | |
//! | inode | 3 | ino | 1 | 0 | 0 | 0 |
//! | xattr part | 3 | ino | 2 | hash of the name | xattr ID | part |
//! | directory entry by name | 3 | directory | 3 | hash of the name | position | 0 |
//! | directory entry by position | 3 | directory | 4 | position | 0 | 0 |
//! | back reference to a directory entry | 3 | ino | 5 | directory | position | 0 |
//! | symlink part | 3 | ino | 6 | part | 0 | 0 |
//! | file extent | 3 | ino | 7 | *last* block | 0 | 0 |
//! | [checksums](super::checksums) | 3 | ino | 8 | first unit / 128 | 0 | 0 |
//! | single sum | 3 | ino | 8 | unit / 128 | 0 | unit % 128 + 1 |
//! | [mark](super::marks) | 3 | ino | 9 | 0 | 0 | 0 |
//!
//! Zone 2 (`first` is a client ID) and zone 4 (kind 1: rename) hold no items. Their keys are used
//! only as lock names.
//!
//! An extent is keyed by its last block, so the first item at or after block B is the extent that
//! contains B or, if there is none, the next extent. Orphans are stored in the index zone, not
//! among their inode's items, so that they can be found without reading every inode. They are not
//! keyed by the client that created them, because the last client to close the file deletes it.
//!
//! # Invariants
//!
//! * [`Key`] is ordered by its fields in declaration order. [`KeyBytes`] is big-endian, so a
//!   bytewise comparison gives the same order.
//! * Any 27 bytes form a key, because a range may end anywhere. Only some keys identify an item,
//!   and [`ItemKey`] can hold only those.

use super::account::{QUOTA_FIRST, QuotaKey};
use super::tag_key::{TAGS_FIRST, TagKey};
use super::{ClientId, Ino, Seq};
use crate::error::Corruption;
use crate::record;
use core::fmt;
use core::str::FromStr;
use siphasher::sip::SipHasher24;
use zerocopy::IntoBytes;
use zerocopy::big_endian::U64;

record! {
    /// The on-disk and wire form of a key. It is big-endian, so comparing bytes compares keys.
    pub struct KeyBytes [27] {
        /// A [`Zone`].
        zone: u8,
        /// The item's owner: an inode, a client, or 0.
        first: U64,
        /// Kind of item, numbered within the zone.
        kind: u8,
        /// Depends on the kind.
        second: U64,
        /// Depends on the kind.
        third: U64,
        /// Part number of a multi-part value; otherwise 0.
        fourth: u8,
    }
}

impl KeyBytes {
    /// The all-zero key. It is less than every item's key and can therefore mean "none".
    pub const ZERO: KeyBytes = KeyBytes {
        zone: 0,
        first: U64::ZERO,
        kind: 0,
        second: U64::ZERO,
        third: U64::ZERO,
        fourth: 0,
    };

    /// Two integers that order like the bytes and can be compared without calling `memcmp`. They
    /// overlap in 5 bytes, which are equal whenever the second integer decides.
    #[must_use]
    pub(crate) fn numbers(&self) -> (u128, u128) {
        let bytes = self.as_bytes();
        let (first, last) = (bytes.first_chunk::<16>(), bytes.last_chunk::<16>());
        let number = |chunk: Option<&[u8; 16]>| u128::from_be_bytes(*chunk.expect("27 bytes"));
        (number(first), number(last))
    }
}

impl PartialOrd for KeyBytes {
    fn partial_cmp(&self, other: &KeyBytes) -> Option<core::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for KeyBytes {
    fn cmp(&self, other: &KeyBytes) -> core::cmp::Ordering {
        self.numbers().cmp(&other.numbers())
    }
}

/// The key of an item, or a bound of a key range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// A [`Zone`], in the key of an item.
    pub zone: u8,
    /// The item's owner.
    pub first: u64,
    /// Kind of item, numbered within the zone.
    pub kind: u8,
    /// Depends on the kind.
    pub second: u64,
    /// Depends on the kind.
    pub third: u64,
    /// Part number.
    pub fourth: u8,
}

/// The coarsest division of the key space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Zone {
    /// Indexes over all inodes, written without reading under write-only locks, and quota items.
    Index = 1,
    /// Per-client keys, used only as lock names. A grant of a client's lock to another client shows
    /// that its owner has left.
    Private = 2,
    /// The items of each inode.
    Fs = 3,
    /// Names of locks that cover no items.
    Lock = 4,
}

/// Kinds of items in [`Zone::Index`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum IndexKind {
    /// Inodes in the order of the transactions that last changed them.
    MetaSeq = 1,
    /// Regular files in the order of the transactions that last changed their data.
    DataSeq = 2,
    /// Inodes without links that are still to be deleted.
    Orphan = 8,
    /// Files that may have a [mark](super::marks).
    Marked = 9,
}

impl IndexKind {
    /// Decodes a kind number.
    #[must_use]
    pub const fn parse(number: u8) -> Option<IndexKind> {
        match number {
            1 => Some(IndexKind::MetaSeq),
            2 => Some(IndexKind::DataSeq),
            8 => Some(IndexKind::Orphan),
            9 => Some(IndexKind::Marked),
            _ => None,
        }
    }
}

/// Kinds of items in [`Zone::Fs`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum FsKind {
    /// The inode itself.
    Inode = 1,
    /// A part of an extended attribute.
    Xattr = 2,
    /// A directory entry, found by its name.
    Dirent = 3,
    /// A directory entry, found by its position.
    Readdir = 4,
    /// A back reference from an inode to a directory entry that refers to it.
    Backref = 5,
    /// A part of a symlink's target.
    Symlink = 6,
    /// A file extent.
    Extent = 7,
    /// Checksums of file data.
    Checksums = 8,
    /// The regions of a file that are being overwritten.
    Mark = 9,
}

/// The one kind in [`Zone::Lock`]: the lock that orders renames between directories.
pub const RENAME_KIND: u8 = 1;

/// A block of a file, counted from the file's start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct FileBlock(pub u64);

impl FileBlock {
    /// The highest file block whose byte offsets fit in an `i64`.
    pub const MAX: FileBlock = FileBlock((1 << 51) - 1);
}

/// Position of a directory's first entry. Lower positions represent `.` and `..`, which are not
/// stored.
pub const FIRST_POS: u64 = 2;

/// The highest entry position, chosen so that the position after it does not overflow.
pub const LAST_POS: u64 = u64::MAX - 1;

/// Maximum number of parts of an extended attribute: a header, a 255-byte name and a 65536-byte
/// value.
pub const XATTR_PARTS_MAX: u8 = 129;

/// Maximum number of parts of a symlink target (4095 bytes).
pub const SYMLINK_PARTS_MAX: u8 = 8;

/// The number of checksums that fill the value of an item.
pub(super) const CHECKSUM_ITEM_UNITS: u64 = 128;

impl Key {
    /// The smallest key.
    pub const MIN: Key = Key { zone: 0, first: 0, kind: 0, second: 0, third: 0, fourth: 0 };

    /// The largest key.
    pub const MAX: Key = Key {
        zone: u8::MAX,
        first: u64::MAX,
        kind: u8::MAX,
        second: u64::MAX,
        third: u64::MAX,
        fourth: u8::MAX,
    };

    const fn index(kind: IndexKind, second: u64, third: u64) -> Key {
        Key { zone: Zone::Index as u8, first: 0, kind: kind as u8, second, third, fourth: 0 }
    }

    const fn fs(ino: Ino, kind: FsKind, second: u64, third: u64, fourth: u8) -> Key {
        Key { zone: Zone::Fs as u8, first: ino.0, kind: kind as u8, second, third, fourth }
    }

    /// The inode's entry in the index by metadata change.
    #[must_use]
    pub const fn meta_seq(seq: Seq, ino: Ino) -> Key {
        Key::index(IndexKind::MetaSeq, seq.0, ino.0)
    }

    /// The file's entry in the index by data change.
    #[must_use]
    pub const fn data_seq(seq: Seq, ino: Ino) -> Key {
        Key::index(IndexKind::DataSeq, seq.0, ino.0)
    }

    /// The orphan item, which marks an inode without links for deletion.
    #[must_use]
    pub const fn orphan(ino: Ino) -> Key {
        Key::index(IndexKind::Orphan, ino.0, 0)
    }

    /// The entry by which a file's mark is found after a crash.
    #[must_use]
    pub const fn marked(ino: Ino) -> Key {
        Key::index(IndexKind::Marked, ino.0, 0)
    }

    /// A quota item.
    #[must_use]
    pub const fn quota(key: QuotaKey) -> Key {
        let (second, third) = key.fields();
        Key { zone: Zone::Index as u8, first: QUOTA_FIRST, kind: 0, second, third, fourth: 0 }
    }

    /// The first and the last key of the accounts with these numbers and those between them.
    #[must_use]
    pub const fn quota_range(first: u64, last: u64) -> (Key, Key) {
        let start = Key::quota(QuotaKey::Complete);
        (
            Key { second: first, ..start },
            Key { second: last, third: u64::MAX, fourth: u8::MAX, ..start },
        )
    }

    /// Whether the key is in the range of quota items, which no lock covers.
    #[must_use]
    pub const fn is_quota(&self) -> bool {
        self.zone == Zone::Index as u8 && self.first == QUOTA_FIRST && self.kind == 0
    }

    /// An entry or a counter of tagged attributes.
    #[must_use]
    pub const fn tag(key: TagKey) -> Key {
        let (first, kind, second, third, fourth) = key.fields();
        Key { zone: Zone::Index as u8, first, kind, second, third, fourth }
    }

    /// Whether the key is in the range of the items of tagged attributes.
    #[must_use]
    pub const fn is_tag(&self) -> bool {
        self.zone == Zone::Index as u8 && self.first >= TAGS_FIRST
    }

    /// The inode.
    #[must_use]
    pub const fn inode(ino: Ino) -> Key {
        Key::fs(ino, FsKind::Inode, 0, 0, 0)
    }

    /// A part of the inode's extended attribute with this name hash and ID.
    #[must_use]
    pub const fn xattr(ino: Ino, hash: u64, id: u64, part: u8) -> Key {
        Key::fs(ino, FsKind::Xattr, hash, id, part)
    }

    /// The directory's entry with this name hash and position.
    #[must_use]
    pub const fn dirent(dir: Ino, hash: u64, pos: u64) -> Key {
        Key::fs(dir, FsKind::Dirent, hash, pos, 0)
    }

    /// The directory's entry at this position.
    #[must_use]
    pub const fn readdir(dir: Ino, pos: u64) -> Key {
        Key::fs(dir, FsKind::Readdir, pos, 0, 0)
    }

    /// The inode's back reference to the directory's entry at this position.
    #[must_use]
    pub const fn backref(ino: Ino, dir: Ino, pos: u64) -> Key {
        Key::fs(ino, FsKind::Backref, dir.0, pos, 0)
    }

    /// A part of the symlink's target.
    #[must_use]
    pub const fn symlink(ino: Ino, part: u8) -> Key {
        Key::fs(ino, FsKind::Symlink, part as u64, 0, 0)
    }

    /// The file's extent that ends with this block.
    #[must_use]
    pub const fn extent(ino: Ino, last: FileBlock) -> Key {
        Key::fs(ino, FsKind::Extent, last.0, 0, 0)
    }

    /// The file's checksum item with this index.
    #[must_use]
    pub const fn checksums(ino: Ino, index: u64) -> Key {
        Key::fs(ino, FsKind::Checksums, index, 0, 0)
    }

    /// The checksum of one unit, which overrides that in its [item](Self::checksums).
    #[must_use]
    pub const fn single_sum(ino: Ino, unit: u64) -> Key {
        let position = (unit % CHECKSUM_ITEM_UNITS) as u8;
        Key::fs(ino, FsKind::Checksums, unit / CHECKSUM_ITEM_UNITS, 0, position + 1)
    }

    /// The file's mark.
    #[must_use]
    pub const fn mark(ino: Ino) -> Key {
        Key::fs(ino, FsKind::Mark, 0, 0, 0)
    }

    /// The first key of a client's range in the private zone.
    #[must_use]
    pub const fn private(client: ClientId) -> Key {
        Key { zone: Zone::Private as u8, first: client.0, ..Key::MIN }
    }

    /// The name of the rename lock.
    pub const RENAME: Key = Key { zone: Zone::Lock as u8, kind: RENAME_KIND, ..Key::MIN };

    /// The immediate successor of this key.
    #[must_use]
    pub fn next(self) -> Option<Key> {
        let (fourth, carry) = self.fourth.overflowing_add(1);
        let (third, carry) = self.third.overflowing_add(carry.into());
        let (second, carry) = self.second.overflowing_add(carry.into());
        let (kind, carry) = self.kind.overflowing_add(carry.into());
        let (first, carry) = self.first.overflowing_add(carry.into());
        let (zone, carry) = self.zone.overflowing_add(carry.into());
        (!carry).then_some(Key { zone, first, kind, second, third, fourth })
    }

    /// The immediate predecessor of this key.
    #[must_use]
    pub fn prev(self) -> Option<Key> {
        let (fourth, borrow) = self.fourth.overflowing_sub(1);
        let (third, borrow) = self.third.overflowing_sub(borrow.into());
        let (second, borrow) = self.second.overflowing_sub(borrow.into());
        let (kind, borrow) = self.kind.overflowing_sub(borrow.into());
        let (first, borrow) = self.first.overflowing_sub(borrow.into());
        let (zone, borrow) = self.zone.overflowing_sub(borrow.into());
        (!borrow).then_some(Key { zone, first, kind, second, third, fourth })
    }
}

impl From<Key> for KeyBytes {
    fn from(key: Key) -> KeyBytes {
        KeyBytes {
            zone: key.zone,
            first: key.first.into(),
            kind: key.kind,
            second: key.second.into(),
            third: key.third.into(),
            fourth: key.fourth,
        }
    }
}

impl From<KeyBytes> for Key {
    fn from(bytes: KeyBytes) -> Key {
        Key {
            zone: bytes.zone,
            first: bytes.first.get(),
            kind: bytes.kind,
            second: bytes.second.get(),
            third: bytes.third.get(),
            fourth: bytes.fourth,
        }
    }
}

impl fmt::Display for Key {
    /// `zone.first.kind.second.third.fourth`, in decimal.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Key { zone, first, kind, second, third, fourth } = self;
        write!(f, "{zone}.{first}.{kind}.{second}.{third}.{fourth}")
    }
}

/// Parse error: the text is not six dot-separated decimal numbers, or a number overflows its field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeySyntax;

impl FromStr for Key {
    type Err = KeySyntax;

    fn from_str(text: &str) -> Result<Key, KeySyntax> {
        let mut parts = text.split('.').map(|part| match part.as_bytes() {
            [b'0'..=b'9', ..] => part.parse::<u64>().map_err(|_| KeySyntax),
            _ => Err(KeySyntax),
        });
        let mut part = || parts.next().ok_or(KeySyntax)?;
        let byte = |part: u64| u8::try_from(part).map_err(|_| KeySyntax);
        let key = Key {
            zone: byte(part()?)?,
            first: part()?,
            kind: byte(part()?)?,
            second: part()?,
            third: part()?,
            fourth: byte(part()?)?,
        };
        parts.next().is_none().then_some(key).ok_or(KeySyntax)
    }
}

/// An inclusive, non-empty range of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct KeyRange {
    first: Key,
    last: Key,
}

impl KeyRange {
    /// Every key.
    pub const ALL: KeyRange = KeyRange { first: Key::MIN, last: Key::MAX };

    /// The range `first..=last`, or `None` if `first > last`.
    #[must_use]
    pub fn new(first: Key, last: Key) -> Option<KeyRange> {
        (first <= last).then_some(KeyRange { first, last })
    }

    /// All keys of an inode in [`Zone::Fs`].
    #[must_use]
    pub const fn inode(ino: Ino) -> KeyRange {
        let zone = Zone::Fs as u8;
        KeyRange {
            first: Key { zone, first: ino.0, ..Key::MIN },
            last: Key { zone, first: ino.0, ..Key::MAX },
        }
    }

    /// The smallest key.
    #[must_use]
    pub const fn first(&self) -> Key {
        self.first
    }

    /// The largest key.
    #[must_use]
    pub const fn last(&self) -> Key {
        self.last
    }

    /// Whether the range contains the key.
    #[must_use]
    pub fn contains(&self, key: &Key) -> bool {
        self.first <= *key && *key <= self.last
    }

    /// Whether the range contains all keys of `other`.
    #[must_use]
    pub fn covers(&self, other: &KeyRange) -> bool {
        self.first <= other.first && other.last <= self.last
    }

    /// The keys common to both ranges.
    #[must_use]
    pub fn intersection(&self, other: &KeyRange) -> Option<KeyRange> {
        KeyRange::new(self.first.max(other.first), self.last.min(other.last))
    }

    /// Whether the ranges have a key in common.
    #[must_use]
    pub fn overlaps(&self, other: &KeyRange) -> bool {
        self.intersection(other).is_some()
    }
}

/// A decoded, valid item key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ItemKey {
    /// Index by metadata change. No value.
    MetaSeq {
        /// The transaction of the inode's last change.
        seq: Seq,
        /// The inode.
        ino: Ino,
    },
    /// Index by data change. No value.
    DataSeq {
        /// The transaction of the last change of the file's data.
        seq: Seq,
        /// The file.
        ino: Ino,
    },
    /// An inode to be deleted. No value.
    Orphan(Ino),
    /// Limits, a usage counter, or the mark that every inode is counted.
    Quota(QuotaKey),
    /// An entry or a counter of tagged attributes.
    Tag(TagKey),
    /// An inode.
    Inode(Ino),
    /// A part of an extended attribute.
    Xattr {
        /// The inode that owns the attribute.
        ino: Ino,
        /// [`name_hash`] of its name.
        hash: u64,
        /// Distinguishes attributes with the same hash. Taken from `next_xattr_id` and never
        /// reused.
        id: u64,
        /// Part number, from 0.
        part: u8,
    },
    /// A directory entry by name.
    Dirent {
        /// The directory.
        dir: Ino,
        /// [`name_hash`] of its name.
        hash: u64,
        /// The entry's position, which distinguishes entries with the same hash.
        pos: u64,
    },
    /// A directory entry by position.
    Readdir {
        /// The directory.
        dir: Ino,
        /// The entry's position. Taken from `next_readdir_pos` and never reused.
        pos: u64,
    },
    /// A back reference to a directory entry.
    Backref {
        /// The inode that the entry refers to.
        ino: Ino,
        /// The directory.
        dir: Ino,
        /// The entry's position in the directory.
        pos: u64,
    },
    /// A part of a symlink's target.
    Symlink {
        /// The symlink.
        ino: Ino,
        /// Part number, from 0.
        part: u8,
    },
    /// A file extent.
    Extent {
        /// The file.
        ino: Ino,
        /// The last file block of the extent.
        last: FileBlock,
    },
    /// Checksums of file data.
    Checksums {
        /// The file.
        ino: Ino,
        /// The number of its first unit, divided by [`ITEM_UNITS`](super::checksums::ITEM_UNITS).
        index: u64,
        /// The position among those units, if this is the *single sum* of only one.
        single: Option<u8>,
    },
    /// The regions of a file that are being overwritten, or are in doubt.
    Mark(Ino),
    /// A hint that the file has a mark. Either can exist without the other.
    Marked(Ino),
}

impl ItemKey {
    /// Decodes a key. Fails with [`Corruption::Value`] for an unknown zone or kind, inode 0, or a
    /// position or part that is out of range, and with [`Corruption::Reserved`] if a field that the
    /// kind does not use is nonzero.
    pub fn parse(key: &Key) -> Result<ItemKey, Corruption> {
        let Key { zone, first, kind, second, third, fourth } = *key;
        let item = if key.is_quota() {
            ItemKey::Quota(QuotaKey::parse(second, third)?)
        } else if key.is_tag() {
            ItemKey::Tag(TagKey::parse((first, kind, second, third, fourth))?)
        } else if zone == Zone::Index as u8 {
            match IndexKind::parse(kind).ok_or(Corruption::Value)? {
                IndexKind::MetaSeq => ItemKey::MetaSeq { seq: Seq(second), ino: ino(third)? },
                IndexKind::DataSeq => ItemKey::DataSeq { seq: Seq(second), ino: ino(third)? },
                IndexKind::Orphan => ItemKey::Orphan(ino(second)?),
                IndexKind::Marked => ItemKey::Marked(ino(second)?),
            }
        } else if zone == Zone::Fs as u8 {
            let ino_first = ino(first)?;
            match kind {
                1 => ItemKey::Inode(ino_first),
                2 => {
                    let part = part(fourth.into(), XATTR_PARTS_MAX)?;
                    ItemKey::Xattr { ino: ino_first, hash: second, id: third, part }
                }
                3 => ItemKey::Dirent { dir: ino_first, hash: second, pos: pos(third)? },
                4 => ItemKey::Readdir { dir: ino_first, pos: pos(second)? },
                5 => ItemKey::Backref { ino: ino_first, dir: ino(second)?, pos: pos(third)? },
                6 => ItemKey::Symlink { ino: ino_first, part: part(second, SYMLINK_PARTS_MAX)? },
                7 if second <= FileBlock::MAX.0 => {
                    ItemKey::Extent { ino: ino_first, last: FileBlock(second) }
                }
                8 if second <= FileBlock::MAX.0 / CHECKSUM_ITEM_UNITS
                    && u64::from(fourth) <= CHECKSUM_ITEM_UNITS =>
                {
                    ItemKey::Checksums {
                        ino: ino_first,
                        index: second,
                        single: fourth.checked_sub(1),
                    }
                }
                9 => ItemKey::Mark(ino_first),
                _ => return Err(Corruption::Value),
            }
        } else {
            return Err(Corruption::Value);
        };
        if item.key() == *key { Ok(item) } else { Err(Corruption::Reserved) }
    }

    /// The key of the item.
    #[must_use]
    pub const fn key(&self) -> Key {
        match *self {
            ItemKey::MetaSeq { seq, ino } => Key::meta_seq(seq, ino),
            ItemKey::DataSeq { seq, ino } => Key::data_seq(seq, ino),
            ItemKey::Orphan(ino) => Key::orphan(ino),
            ItemKey::Quota(key) => Key::quota(key),
            ItemKey::Tag(key) => Key::tag(key),
            ItemKey::Inode(ino) => Key::inode(ino),
            ItemKey::Xattr { ino, hash, id, part } => Key::xattr(ino, hash, id, part),
            ItemKey::Dirent { dir, hash, pos } => Key::dirent(dir, hash, pos),
            ItemKey::Readdir { dir, pos } => Key::readdir(dir, pos),
            ItemKey::Backref { ino, dir, pos } => Key::backref(ino, dir, pos),
            ItemKey::Symlink { ino, part } => Key::symlink(ino, part),
            ItemKey::Extent { ino, last } => Key::extent(ino, last),
            ItemKey::Checksums { ino, index, single: None } => Key::checksums(ino, index),
            ItemKey::Checksums { ino, index, single: Some(position) } => {
                Key::single_sum(ino, index * CHECKSUM_ITEM_UNITS + position as u64)
            }
            ItemKey::Mark(ino) => Key::mark(ino),
            ItemKey::Marked(ino) => Key::marked(ino),
        }
    }
}

fn ino(number: u64) -> Result<Ino, Corruption> {
    if number == 0 { Err(Corruption::Value) } else { Ok(Ino(number)) }
}

fn pos(number: u64) -> Result<u64, Corruption> {
    if (FIRST_POS..=LAST_POS).contains(&number) { Ok(number) } else { Err(Corruption::Value) }
}

fn part(number: u64, parts_max: u8) -> Result<u8, Corruption> {
    u8::try_from(number).ok().filter(|part| *part < parts_max).ok_or(Corruption::Value)
}

/// A volume's secret key for name hashing, generated by mkfs so that users cannot construct
/// colliding names.
#[derive(Clone, Copy)]
pub struct NameSecret(pub [u8; 16]);

/// Hash of the name of a directory entry or an extended attribute: SipHash-2-4 of its bytes
/// (Aumasson and Bernstein, 2012), keyed with the volume's secret.
#[must_use]
pub fn name_hash(secret: &NameSecret, name: &[u8]) -> u64 {
    SipHasher24::new_with_key(&secret.0).hash(name)
}

#[cfg(test)]
mod tests;
