//! The keys of the items that are derived from [tagged attributes](super::tags).
//!
//! All are in zone 1. Their numbers do not fit the fields of a key, so the 208 bits after the zone
//! are read as one big-endian string of bits:
//!
//! | item | prefix | three numbers of 64 bits | suffix |
//! |---|---|---|---|
//! | search entry | 2 (8 bits), 0 (8 bits) | hash of the name, inode, xattr ID | |
//! | index entry | 3 (8 bits), major (8 bits) | minor, inode, xattr ID | |
//! | counter of a total | 1 (1 bit) | the total's name | shard (15 bits) |
//!
//! # Invariants
//!
//! * Keys of one kind sort like their numbers, so each query is one range.
//! * An entry's key contains the ID of its attribute, so no two attributes share one.

use super::Ino;
use super::account::Shard;
use crate::error::Corruption;
use core::fmt;

/// The lowest `first` field of these keys.
pub const TAGS_FIRST: u64 = 2;

const SEARCH: u16 = 2 << 8;
const INDEX: u16 = 3 << 8;
/// The bits of a key that its prefix and its suffix share.
const AFFIX_BITS: u32 = 16;
const SHARD_BITS: u32 = 15;

/// The highest shard that a key can hold.
pub const SHARD_MAX: Shard = Shard((1 << SHARD_BITS) - 1);

/// The fields `first`, `kind`, `second`, `third` and `fourth` of a key.
pub type Fields = (u64, u8, u64, u64, u8);

/// The three numbers that name a total.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TotalName(pub [u64; 3]);

impl TotalName {
    /// The lowest name.
    pub const FIRST: TotalName = TotalName([0; 3]);
    /// The highest name.
    pub const LAST: TotalName = TotalName([u64::MAX; 3]);
}

impl fmt::Display for TotalName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c] = self.0;
        write!(f, "{a}.{b}.{c}")
    }
}

/// An inode at a position of the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IndexEntry {
    /// The first number of the position.
    pub major: u8,
    /// The second.
    pub minor: u64,
    /// The inode.
    pub ino: Ino,
}

impl IndexEntry {
    /// The lowest entry.
    pub const FIRST: IndexEntry = IndexEntry { major: 0, minor: 0, ino: Ino(0) };
    /// The highest entry.
    pub const LAST: IndexEntry = IndexEntry { major: u8::MAX, minor: u64::MAX, ino: Ino(u64::MAX) };
}

/// The key of an item that is derived from tagged attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TagKey {
    /// An inode has an attribute with the tag `srch`. No value.
    Search {
        /// The hash of the attribute's name.
        hash: u64,
        /// The inode.
        ino: Ino,
        /// The attribute's ID.
        id: u64,
    },
    /// An inode has an attribute with the tag `indx`. No value.
    Index {
        /// The position and the inode.
        entry: IndexEntry,
        /// The attribute's ID.
        id: u64,
    },
    /// One of the counters whose sum is a total.
    Counter(TotalName, Shard),
}

impl TagKey {
    /// Decodes the fields of a key.
    pub fn parse(fields: Fields) -> Result<TagKey, Corruption> {
        let key = if fields.0 >> 63 == 1 {
            let (_, name, shard) = unpack(fields, SHARD_BITS);
            TagKey::Counter(TotalName(name), Shard(shard))
        } else {
            let (prefix, [number, ino, id], _) = unpack(fields, 0);
            let entry = IndexEntry { major: prefix as u8, minor: number, ino: Ino(ino) };
            match prefix {
                SEARCH => TagKey::Search { hash: number, ino: entry.ino, id },
                _ if prefix & 0xff00 == INDEX => TagKey::Index { entry, id },
                _ => return Err(Corruption::Value),
            }
        };
        let is_valid = key.ino() != Some(Ino(0)) && !matches!(key, TagKey::Counter(_, Shard(0)));
        if is_valid { Ok(key) } else { Err(Corruption::Value) }
    }

    /// The fields of the key.
    #[must_use]
    pub const fn fields(self) -> Fields {
        match self {
            TagKey::Search { hash, ino, id } => pack(SEARCH, [hash, ino.0, id], 0, 0),
            TagKey::Index { entry, id } => {
                pack(INDEX | entry.major as u16, [entry.minor, entry.ino.0, id], 0, 0)
            }
            TagKey::Counter(name, shard) => pack(1, name.0, shard.0 & SHARD_MAX.0, SHARD_BITS),
        }
    }

    /// The inode of an entry.
    #[must_use]
    pub fn ino(self) -> Option<Ino> {
        match self {
            TagKey::Search { ino, .. } => Some(ino),
            TagKey::Index { entry, .. } => Some(entry.ino),
            TagKey::Counter(..) => None,
        }
    }
}

const fn pack(prefix: u16, [a, b, c]: [u64; 3], suffix: u16, suffix_bits: u32) -> Fields {
    // The upper 80 bits and the lower 128, first without the suffix.
    let (high, low) = ((prefix as u128) << 64 | a as u128, (b as u128) << 64 | c as u128);
    let high = high << suffix_bits | (b as u128) >> (64 - suffix_bits);
    let low = low << suffix_bits | suffix as u128;
    let second = (high << 56 | low >> 72) as u64;
    ((high >> AFFIX_BITS) as u64, (high >> 8) as u8, second, (low >> 8) as u64, low as u8)
}

fn unpack((first, kind, second, third, fourth): Fields, suffix_bits: u32) -> (u16, [u64; 3], u16) {
    let high = u128::from(first) << AFFIX_BITS | u128::from(kind) << 8 | u128::from(second >> 56);
    let low = u128::from(second) << 72 | u128::from(third) << 8 | u128::from(fourth);
    let b = (high << 64 | low >> 64) >> suffix_bits;
    let (high, suffix) = (high >> suffix_bits, low & ((1 << suffix_bits) - 1));
    ((high >> 64) as u16, [high as u64, b as u64, (low >> suffix_bits) as u64], suffix as u16)
}
