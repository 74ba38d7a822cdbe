//! Lock names and the key ranges that they cover.
//!
//! | lock | name (its first key) | covers |
//! |---|---|---|
//! | inode group | zone 3, inode with the low 10 bits cleared | all items of 1024 inodes |
//! | single inode | zone 3, inode, kind 1 | all items of that inode |
//! | index region | zone 1, kind, seq (orphans: inode), low 10 bits cleared | 1024 seqs or inodes |
//! | tags | zone 1, `first` 2 | all entries and totals of tagged attributes |
//! | private | zone 2, client | all items of that client |
//! | rename | zone 4, kind 1 | only its own key |
//!
//! # Invariants
//!
//! * The range of a single inode lies in that of its group, whose grants then exclude it. No other
//!   ranges overlap.
//! * Every item's key is in the range of a lock. Quota items are the exception: they are written
//!   blindly and read from roots, under no lock.
//! * Names sort like their first keys. That is *not* the order in which an operation acquires
//!   several locks: see [`LockName::rank`].

use crate::error::Corruption;
use crate::format::key::{FsKind, IndexKind, Key, KeyRange, RENAME_KIND, Zone};
use crate::format::tag_key::TAGS_FIRST;
use crate::format::{ClientId, Ino};
use core::cmp::Ordering;
use core::fmt;

/// Number of inodes, or seqs, that one lock covers.
pub const GROUP_KEYS: u64 = 1 << GROUP_BITS;

const GROUP_BITS: u32 = 10;

/// The kind in the name of a single inode's lock, which is then the key of the inode.
const SINGLE_KIND: u8 = FsKind::Inode as u8;

/// The `kind` of [`LockName::TAGS`]. It is in no key, and sorts after those of the index regions.
const TAGS_KIND: u8 = u8::MAX;

/// The objects that a lock covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Scope {
    /// [`GROUP_KEYS`] inodes, starting at this one.
    Group(Ino),
    /// One inode.
    Inode(Ino),
    /// [`GROUP_KEYS`] numbers of an index, starting at this one.
    Index(IndexKind, u64),
    /// The entries and totals of tagged attributes.
    Tags,
    /// A client's private zone.
    Private(ClientId),
    /// Renames between directories.
    Rename,
}

/// The name of a lock. Takes 16 bytes in memory, and is sent as the lock's first key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LockName {
    zone: Zone,
    kind: u8,
    number: u64,
}

impl LockName {
    /// The lock that serializes renames between directories.
    pub const RENAME: LockName = LockName { zone: Zone::Lock, kind: RENAME_KIND, number: 0 };

    /// The lock of the entries and totals of tagged attributes.
    pub const TAGS: LockName = LockName { zone: Zone::Index, kind: TAGS_KIND, number: 0 };

    /// The lock that orders changes of quota limits. It is that of a region which has no items, so
    /// every leader knows it.
    pub const LIMITS: LockName = LockName::index(IndexKind::Orphan, u64::MAX);

    /// Returns the lock of an inode's group, which covers the inode unless that has a lock of its
    /// own: see [`LockClient::lock_of`](super::client::LockClient::lock_of).
    #[must_use]
    pub const fn inode(ino: Ino) -> LockName {
        LockName { zone: Zone::Fs, kind: 0, number: ino.0 & !(GROUP_KEYS - 1) }
    }

    /// Returns the lock of this inode alone.
    #[must_use]
    pub const fn single(ino: Ino) -> LockName {
        LockName { zone: Zone::Fs, kind: SINGLE_KIND, number: ino.0 }
    }

    /// Returns the lock of the group if this is that of a single inode, and otherwise this lock.
    #[must_use]
    pub const fn widened(&self) -> LockName {
        if self.is_single() { LockName::inode(Ino(self.number)) } else { *self }
    }

    /// Returns true if this is the lock of a single inode.
    #[must_use]
    pub const fn is_single(&self) -> bool {
        matches!(self.zone, Zone::Fs) && self.kind == SINGLE_KIND
    }

    /// Returns the lock that covers the index entries with this seq, or for orphans and marks this
    /// inode number.
    #[must_use]
    pub const fn index(kind: IndexKind, number: u64) -> LockName {
        LockName { zone: Zone::Index, kind: kind as u8, number: number & !(GROUP_KEYS - 1) }
    }

    /// Returns the lock of a client's private zone, which the client holds while it is mounted.
    #[must_use]
    pub const fn private(client: ClientId) -> LockName {
        LockName { zone: Zone::Private, kind: 0, number: client.0 }
    }

    /// Returns the lock whose range contains `key`. For an inode's key, that of its group.
    #[must_use]
    pub fn covering(key: &Key) -> Option<LockName> {
        let name = if key.is_tag() {
            LockName::TAGS
        } else if key.zone == Zone::Index as u8 {
            LockName::index(IndexKind::parse(key.kind)?, key.second)
        } else if key.zone == Zone::Private as u8 {
            LockName::private(ClientId(key.first))
        } else if key.zone == Zone::Fs as u8 {
            LockName::inode(Ino(key.first))
        } else {
            LockName::RENAME
        };
        name.range().contains(key).then_some(name)
    }

    /// Returns the lock whose first key is `start`.
    pub fn parse(start: &Key) -> Result<LockName, Corruption> {
        let names = [LockName::covering(start), Some(LockName::single(Ino(start.first)))];
        names.into_iter().flatten().find(|name| name.start() == *start).ok_or(Corruption::Value)
    }

    /// Returns the lock's first key.
    #[must_use]
    pub const fn start(&self) -> Key {
        match self.zone {
            Zone::Index if self.kind == TAGS_KIND => {
                Key { zone: self.zone as u8, first: TAGS_FIRST, ..Key::MIN }
            }
            Zone::Index => {
                Key { zone: self.zone as u8, kind: self.kind, second: self.number, ..Key::MIN }
            }
            Zone::Private | Zone::Fs | Zone::Lock => {
                Key { zone: self.zone as u8, first: self.number, kind: self.kind, ..Key::MIN }
            }
        }
    }

    /// Returns the range of keys that the lock covers.
    #[must_use]
    pub fn range(&self) -> KeyRange {
        if self.is_single() {
            return KeyRange::inode(Ino(self.number));
        }
        let start = self.start();
        let last_number = self.number | (GROUP_KEYS - 1);
        let last = match self.zone {
            Zone::Index if self.kind == TAGS_KIND => Key { zone: start.zone, ..Key::MAX },
            Zone::Index => Key { second: last_number, third: u64::MAX, fourth: u8::MAX, ..start },
            Zone::Private => Key { zone: start.zone, first: self.number, ..Key::MAX },
            Zone::Fs => Key { zone: start.zone, first: last_number, ..Key::MAX },
            Zone::Lock => start,
        };
        KeyRange::new(start, last).expect("the end is the start with bits added")
    }

    /// Returns the objects that the lock covers.
    #[must_use]
    pub fn scope(&self) -> Scope {
        match self.zone {
            Zone::Index if self.kind == TAGS_KIND => Scope::Tags,
            Zone::Index => Scope::Index(
                IndexKind::parse(self.kind).expect("the name was built from a valid kind"),
                self.number,
            ),
            Zone::Private => Scope::Private(ClientId(self.number)),
            Zone::Fs if self.is_single() => Scope::Inode(Ino(self.number)),
            Zone::Fs => Scope::Group(Ino(self.number)),
            Zone::Lock => Scope::Rename,
        }
    }

    /// Returns the sort key for lock ordering: private, rename, single inodes and then inode groups
    /// by number, then index regions by kind and number. Operations that acquire their locks in
    /// this order cannot deadlock. The lock of an inode can wait for the holders of its group.
    #[must_use]
    pub const fn rank(&self) -> (u8, u8, u64) {
        let class = match self.zone {
            Zone::Private => 0,
            Zone::Lock => 1,
            Zone::Fs if self.is_single() => 2,
            Zone::Fs => 3,
            Zone::Index => 4,
        };
        (class, self.kind, self.number)
    }

    /// Returns true if file data blocks are written in place under this lock.
    #[must_use]
    pub(super) const fn covers_file_blocks(&self) -> bool {
        matches!(self.zone, Zone::Fs)
    }

    /// Returns a hash of the name, for the lock table.
    pub(super) const fn hash(&self) -> u64 {
        let group = (self.number >> GROUP_BITS) ^ (self.number << (64 - GROUP_BITS));
        (group ^ ((self.zone as u64) << 8 | self.kind as u64)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }
}

impl Ord for LockName {
    fn cmp(&self, other: &LockName) -> Ordering {
        let fields = |name: &LockName| match name.zone {
            Zone::Index => (name.zone, u64::from(name.kind), name.number),
            Zone::Private | Zone::Fs | Zone::Lock => (name.zone, name.number, name.kind.into()),
        };
        fields(self).cmp(&fields(other))
    }
}

impl PartialOrd for LockName {
    fn partial_cmp(&self, other: &LockName) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for LockName {
    /// Formats the lock's first key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.start().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Seq;
    use crate::format::key::FileBlock;
    use proptest::prelude::*;

    fn names() -> impl Strategy<Value = LockName> {
        let kind = prop_oneof![
            Just(IndexKind::MetaSeq),
            Just(IndexKind::DataSeq),
            Just(IndexKind::Orphan),
            Just(IndexKind::Marked)
        ];
        let number = prop_oneof![0u64..3000, any::<u64>(), Just(u64::MAX)];
        prop_oneof![
            number.clone().prop_map(|ino| LockName::inode(Ino(ino))),
            (kind, number.clone()).prop_map(|(kind, number)| LockName::index(kind, number)),
            number.prop_map(|client| LockName::private(ClientId(client))),
            Just(LockName::RENAME),
            Just(LockName::TAGS),
        ]
    }

    proptest! {
        #[test]
        fn names_and_ranges_correspond_one_to_one(a in names(), b in names()) {
            let (first, last) = (a.range().first(), a.range().last());
            prop_assert_eq!(LockName::parse(&first), Ok(a));
            prop_assert_eq!(LockName::covering(&last), Some(a));
            prop_assert_eq!(LockName::parse(&last).is_ok(), first == last);
            prop_assert_eq!(a.range().overlaps(&b.range()), a == b);
            prop_assert_eq!(a.cmp(&b), a.start().cmp(&b.start()));
            prop_assert_eq!(a.rank() == b.rank(), a == b);
        }

        #[test]
        fn single_inode_lies_in_its_group(ino in 0u64..3000, other in names()) {
            let (single, group) = (LockName::single(Ino(ino)), LockName::inode(Ino(ino)));
            prop_assert_eq!(LockName::parse(&single.start()), Ok(single));
            prop_assert_eq!(single.widened(), group);
            prop_assert!(group.range().covers(&single.range()) && single.rank() < group.rank());
            prop_assert_eq!(single.range().overlaps(&other.range()), other == group);
            prop_assert_eq!(single.cmp(&other), single.start().cmp(&other.start()));
        }

        #[test]
        fn every_item_is_under_a_lock(ino in 1u64.., number: u64, pos in 2..u64::MAX) {
            let group = LockName::inode(Ino(ino));
            for key in [
                Key::inode(Ino(ino)),
                Key::dirent(Ino(ino), number, pos),
                Key::xattr(Ino(ino), number, pos, 128),
                Key::extent(Ino(ino), FileBlock::MAX),
            ] {
                prop_assert_eq!(LockName::covering(&key), Some(group));
            }
            let index = LockName::index(IndexKind::MetaSeq, number);
            prop_assert_eq!(LockName::covering(&Key::meta_seq(Seq(number), Ino(ino))), Some(index));
            let orphan = LockName::index(IndexKind::Orphan, ino);
            prop_assert_eq!(LockName::covering(&Key::orphan(Ino(ino))), Some(orphan));
        }
    }

    #[test]
    fn keys_without_a_lock() {
        for key in [Key::MIN, Key::MAX, Key { second: 1, ..Key::RENAME }] {
            assert_eq!(LockName::covering(&key), None);
        }
        assert_eq!(LockName::covering(&Key { kind: 3, ..Key::orphan(Ino(1)) }), None);
        assert_eq!(LockName::covering(&Key { first: 1, ..Key::orphan(Ino(1)) }), None);
    }

    #[test]
    fn acquisition_goes_from_rename_through_inodes_to_indices() {
        let order = [
            LockName::private(ClientId(9)),
            LockName::RENAME,
            LockName::inode(Ino(1)),
            LockName::inode(Ino(1024)),
            LockName::index(IndexKind::MetaSeq, 1024),
            LockName::index(IndexKind::DataSeq, 0),
            LockName::TAGS,
        ];
        assert!(order.is_sorted_by_key(LockName::rank));
    }
}
