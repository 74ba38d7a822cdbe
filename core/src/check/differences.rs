//! The items that lack their counterpart, found by subtracting sets in a [table](super::bloom).

use super::bloom::{BloomTable, Bucket, Side};
use crate::arena::{Arena, ArenaFull};
use crate::format::key::{ItemKey, Key, KeyBytes, Zone};

/// Number of buckets.
const BUCKETS: usize = 3 * 2048;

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

pub(super) struct Differences<'m> {
    table: BloomTable<&'m mut [Bucket]>,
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
            table: BloomTable::new(arena.slice(BUCKETS as u32, |_| Bucket::default())?, *key),
            found: arena.slice(BUCKETS as u32, |_| None)?,
            len: 0,
        })
    }

    pub(super) fn clear(&mut self) {
        self.table.clear();
        self.len = 0;
    }

    /// Hashes data for [`Element::digest`].
    pub(super) fn digest(&self, bytes: &[u8]) -> u64 {
        self.table.hash(bytes)
    }

    /// Inserts an element of the first or the second set.
    pub(super) fn put(&mut self, element: &Element, is_first: bool) {
        self.table.add(element.words(), if is_first { Side::Left } else { Side::Right });
    }

    /// Makes one peeling pass over all buckets. Returns false if it decoded nothing.
    pub(super) fn peel(&mut self) -> bool {
        self.table.peel(|words, side| {
            let (Some(element), Some(place)) = (Element::of(words), self.found.get_mut(self.len))
            else {
                return false;
            };
            let is_first = side == Side::Left;
            let key = element.key(is_first).into();
            *place = Some(Difference { key, element, is_first, is_reported: false });
            self.len += 1;
            true
        })
    }

    /// Whether some differences could not be decoded.
    pub(super) fn has_undecoded(&self) -> bool {
        !self.table.is_empty()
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
