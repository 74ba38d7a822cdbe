//! Computes the symmetric difference of two large sets in little memory, with an invertible Bloom
//! lookup table (Goodrich and Mitzenmacher, 2011; Eppstein, Goodrich, Uyeda and Varghese, 2011).
//!
//! The sets are streamed in, each element with the sign of its set. An element hashes to three
//! buckets. Each bucket holds the sum of its elements' signs, their XOR, and the signed sum of
//! their hashes, so elements in both sets cancel out. A bucket with a single element left reveals
//! it, and removing that element from its other buckets (*peeling*) reveals more.
//!
//! # Invariants
//!
//! * Equal sets of any size leave every bucket empty. Different sets leave a non-empty bucket,
//!   except with probability 2^-64.
//! * Differences can be listed as long as they number no more than about half of [`BUCKETS`].

use crate::arena::{Arena, ArenaFull};
use crate::format::key::{ItemKey, Key, KeyBytes, Zone};
use siphasher::sip::SipHasher13;
use zerocopy::IntoBytes;

/// Number of buckets.
const BUCKETS: usize = 3 * 2048;
/// Number of buckets per element, one in each third of the table.
const PROBES: usize = 3;

/// The pair of sets being compared. Each variant lists the fields of its elements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(super) enum Pair {
    /// Entries by name, and by position: directory, position, hash of the name.
    Entry = 1,
    /// Entries by position, and back references: directory, position, inode.
    Link = 2,
    /// The index by metadata change, and inodes: sequence number, inode.
    Meta = 3,
    /// The index by data change, and files: sequence number, inode.
    Data = 4,
    /// The orphan index, and inodes without links: inode.
    Orphan = 5,
    /// The entries of tags, and tagged attributes: see [`Element::of_tag`].
    Tag = 6,
}

/// An element of one of two sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Element {
    pub(super) pair: Pair,
    /// The fields that identify the element.
    pub(super) at: [u64; 3],
    /// Hash of the other data that must match.
    pub(super) digest: u64,
}

/// An element that only one of the sets has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Difference {
    /// The key of the item that the element came from.
    pub(super) key: KeyBytes,
    pub(super) element: Element,
    pub(super) is_first: bool,
    /// The other set has a different element at the same position, and the two are reported as one
    /// finding.
    pub(super) is_reported: bool,
}

#[derive(Clone, Copy, Default)]
struct Bucket {
    count: i64,
    check: u64,
    words: [u64; 5],
}

impl Bucket {
    fn is_empty(&self) -> bool {
        self.count == 0 && self.check == 0 && self.words == [0; 5]
    }
}

pub(super) struct Differences<'m> {
    key: [u8; 16],
    buckets: &'m mut [Bucket],
    found: &'m mut [Option<Difference>],
    len: usize,
}

impl Element {
    /// The element for the key of a search or index entry.
    pub(super) fn of_tag(key: &Key) -> Element {
        let digest = u64::from(key.kind) << 8 | u64::from(key.fourth);
        Element { pair: Pair::Tag, at: [key.first, key.second, key.third], digest }
    }

    fn words(&self) -> [u64; 5] {
        let [a, b, c] = self.at;
        [self.pair as u64, a, b, c, self.digest]
    }

    fn of(words: [u64; 5]) -> Option<Element> {
        let [pair, a, b, c, digest] = words;
        let pairs = [Pair::Entry, Pair::Link, Pair::Meta, Pair::Data, Pair::Orphan, Pair::Tag];
        let pair = pairs.into_iter().find(|of| *of as u64 == pair)?;
        Some(Element { pair, at: [a, b, c], digest })
    }

    /// The key of the item that the element came from.
    fn key(&self, is_first: bool) -> Key {
        use crate::format::{Ino, Seq};
        let [a, b, c] = self.at;
        match (self.pair, is_first) {
            (Pair::Entry, true) => Key::dirent(Ino(a), c, b),
            (Pair::Entry, false) | (Pair::Link, true) => Key::readdir(Ino(a), b),
            (Pair::Link, false) => Key::backref(Ino(c), Ino(a), b),
            (Pair::Meta, true) => Key::meta_seq(Seq(a), Ino(b)),
            (Pair::Data, true) => Key::data_seq(Seq(a), Ino(b)),
            (Pair::Orphan, true) => Key::orphan(Ino(a)),
            (Pair::Meta | Pair::Data, false) => Key::inode(Ino(b)),
            (Pair::Orphan, false) => Key::inode(Ino(a)),
            (Pair::Tag, _) => {
                let (zone, kind, fourth) =
                    (Zone::Index as u8, (self.digest >> 8) as u8, self.digest as u8);
                let entry = Key { zone, first: a, kind, second: b, third: c, fourth };
                match ItemKey::parse(&entry) {
                    Ok(ItemKey::Tag(tag)) if !is_first => tag.ino().map_or(entry, Key::inode),
                    Ok(_) | Err(_) => entry,
                }
            }
        }
    }
}

impl<'m> Differences<'m> {
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        key: &[u8; 16],
    ) -> Result<Differences<'m>, ArenaFull> {
        Ok(Differences {
            key: *key,
            buckets: arena.slice(BUCKETS as u32, |_| Bucket::default())?,
            found: arena.slice(BUCKETS as u32, |_| None)?,
            len: 0,
        })
    }

    pub(super) fn clear(&mut self) {
        self.buckets.fill(Bucket::default());
        self.len = 0;
    }

    fn hash(&self, words: &[u64; 5]) -> u64 {
        SipHasher13::new_with_key(&self.key).hash(words.as_bytes())
    }

    /// Hashes data for [`Element::digest`].
    pub(super) fn digest(&self, bytes: &[u8]) -> u64 {
        SipHasher13::new_with_key(&self.key).hash(bytes)
    }

    /// Inserts an element of the first or the second set.
    pub(super) fn put(&mut self, element: &Element, is_first: bool) {
        self.mix(element, if is_first { 1 } else { -1 });
    }

    fn mix(&mut self, element: &Element, sign: i64) {
        let words = element.words();
        let hash = self.hash(&words);
        let third = self.buckets.len() / PROBES;
        for probe in 0..PROBES {
            // 21 bits of the hash for each third.
            let at = (hash >> (21 * probe)) as usize % third;
            let bucket = &mut self.buckets[probe * third + at];
            bucket.count += sign;
            bucket.check = bucket.check.wrapping_add(hash.wrapping_mul(sign.cast_unsigned()));
            for (mixed, word) in bucket.words.iter_mut().zip(words) {
                *mixed ^= word;
            }
        }
    }

    /// Makes one peeling pass over all buckets. Returns false if it decoded nothing.
    pub(super) fn peel(&mut self) -> bool {
        let before = self.len;
        for at in 0..self.buckets.len() {
            let bucket = self.buckets[at];
            if !matches!(bucket.count, 1 | -1) || self.len == self.found.len() {
                continue;
            }
            let hash = self.hash(&bucket.words);
            let check = hash.wrapping_mul(bucket.count.cast_unsigned());
            let Some(element) = Element::of(bucket.words).filter(|_| check == bucket.check) else {
                continue;
            };
            let is_first = bucket.count == 1;
            let key = element.key(is_first).into();
            self.found[self.len] = Some(Difference { key, element, is_first, is_reported: false });
            self.len += 1;
            self.mix(&element, -bucket.count);
        }
        self.len > before
    }

    /// Whether some differences could not be decoded.
    pub(super) fn has_undecoded(&self) -> bool {
        self.buckets.iter().any(|bucket| !bucket.is_empty())
    }

    /// Sorts the decoded differences by item key.
    pub(super) fn sort(&mut self) {
        let place = |found: &Option<Difference>| {
            found.map(|found| (found.element.pair, found.element.at[0], found.element.at[1]))
        };
        let found = &mut self.found[..self.len];
        found.sort_unstable_by_key(|found| {
            (place(found), found.map(|found| (!found.is_first, found.element)))
        });
        // Two elements at one position are one difference, except in an index, where each counts.
        for at in 1..found.len() {
            if place(&found[at - 1]) == place(&found[at])
                && let [Some(one), Some(other)] = &mut found[at - 1..=at]
                && one.is_first
                && !other.is_first
            {
                other.is_reported = matches!(one.element.pair, Pair::Entry | Pair::Link);
            }
        }
        found.sort_unstable_by_key(|found| found.map(|found| found.key));
    }

    /// The decoded difference with this index.
    pub(super) fn get(&self, at: usize) -> Option<Difference> {
        self.found[..self.len].get(at).copied().flatten()
    }
}
