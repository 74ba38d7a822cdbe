//! Tagged extended attributes: their names, and the items that each implies.
//!
//! A name is `scoutfs.`, one or more different tags with a dot after each, and at least one more
//! byte. The rules are those of ScoutFS.
//!
//! | tag | the name ends in | value | implies |
//! |---|---|---|---|
//! | `hide` | | any | |
//! | `srch` | | any | a search entry |
//! | `indx` | `MAJOR.MINOR` | none | an index entry |
//! | `totl`, not with `indx` | `A.B.C` | a number | a part of that total |
//!
//! # Invariants
//!
//! * In every root, the entries are exactly those that the attributes imply, and the counters of a
//!   total add up to the values and the number of its attributes.
//! * A stored attribute whose name or value breaks the rules implies nothing for that part.

use super::Ino;
use super::item::{XattrHead, parse_empty};
use super::key::{ItemKey, Key};
use super::tag_key::{IndexEntry, TagKey, TotalName};
use crate::error::Corruption;
use crate::record;
use zerocopy::FromBytes;
use zerocopy::little_endian::{I64, U64};

/// The namespace of tagged attributes.
pub const PREFIX: &[u8] = b"scoutfs.";

/// Asks the archiver to keep a file, or the files below a directory, online.
pub const PIN: &str = "scoutfs.hide.srch.pin";
/// Asks the archiver to release a file.
pub const RELEASE_REQUEST: &str = "scoutfs.hide.srch.archive.release";
/// The archiver's reason for not doing so.
pub const RELEASE_ANSWER: &str = "scoutfs.hide.archive.answer";
/// The attributes that an inode's owner may read, remove, and set to an empty value.
pub const OWNER_NAMES: [&str; 3] = [PIN, RELEASE_REQUEST, RELEASE_ANSWER];
/// With a data version appended, the archiver's record of a copy. The file's owner may read that of
/// the present version.
pub const COPY_PREFIX: &str = "scoutfs.hide.archive.copy.";

/// Whether this is one of [`OWNER_NAMES`].
#[must_use]
pub fn is_owner_name(name: &[u8]) -> bool {
    OWNER_NAMES.iter().any(|own| own.as_bytes() == name)
}

/// Whether the archiver keeps its state, records or indices in an attribute of this name.
#[must_use]
pub fn is_archiver_name(name: &[u8]) -> bool {
    name.starts_with(b"scoutfs.hide.archive.")
        || name.starts_with(b"scoutfs.hide.indx.archive.")
        || name == b"scoutfs.hide.srch.archive"
}

/// The most bytes of a number: 2^64 - 1 in octal, with its leading 0.
const NUMBER_BYTES_MAX: usize = 23;

record! {
    /// A counter of a total: the changes that the clients with one shard have made to it.
    pub struct TotalRecord [16] {
        /// The values, modulo 2^64.
        sum: U64,
        /// The attributes.
        count: I64,
    }
}

/// A total, or a change of it. The fields are those of [`TotalRecord`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Total {
    /// The sum of the values, modulo 2^64.
    pub sum: u64,
    /// The number of attributes.
    pub count: i64,
}

impl Total {
    /// Parses the value of a counter.
    pub fn parse(value: &[u8]) -> Result<Total, Corruption> {
        let record = TotalRecord::ref_from_bytes(value).map_err(|_| Corruption::Bounds)?;
        Ok(Total { sum: record.sum.get(), count: record.count.get() })
    }

    /// Encodes a counter as an item value.
    #[must_use]
    pub fn emit(&self) -> TotalRecord {
        TotalRecord { sum: self.sum.into(), count: self.count.into() }
    }
}

/// Validates the value of the item with this key.
pub fn check_value(key: TagKey, value: &[u8]) -> Result<(), Corruption> {
    match key {
        TagKey::Search { .. } | TagKey::Index { .. } => parse_empty(value),
        TagKey::Counter(..) => Total::parse(value).map(drop),
    }
}

/// The meaning of a tagged name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tags {
    /// `hide`: listxattr(2) leaves it out.
    pub is_hidden: bool,
    /// `srch`: its inode is found by the name.
    pub is_searched: bool,
    /// `indx`: its inode has this major and minor number in the index.
    pub position: Option<(u8, u64)>,
    /// `totl`: its value is part of this total.
    pub total: Option<TotalName>,
}

impl Tags {
    /// Parses a name. `None` if it is in another namespace, or breaks the rules.
    #[must_use]
    pub fn parse(name: &[u8]) -> Option<Tags> {
        const TAGS: [&[u8]; 4] = [b"hide.", b"srch.", b"indx.", b"totl."];
        let (mut rest, mut has) = (name.strip_prefix(PREFIX)?, [false; TAGS.len()]);
        while let Some(at) = TAGS.iter().position(|tag| rest.starts_with(tag)) {
            if core::mem::replace(&mut has[at], true) {
                return None;
            }
            rest = &rest[TAGS[at].len()..];
        }
        let [is_hidden, is_searched, is_indexed, is_totalled] = has;
        if !has.contains(&true) || rest.is_empty() || is_indexed && is_totalled {
            return None;
        }
        let mut tags = Tags { is_hidden, is_searched, position: None, total: None };
        if is_indexed {
            let [major, minor] = last_numbers(rest)?;
            tags.position = Some((major.try_into().ok()?, minor));
        }
        if is_totalled {
            tags.total = Some(TotalName(last_numbers(rest)?));
        }
        Some(tags)
    }

    /// Whether this is a valid name with the tag `hide`.
    #[must_use]
    pub fn hides(name: &[u8]) -> bool {
        Tags::parse(name).is_some_and(|tags| tags.is_hidden)
    }

    /// Whether the attribute may have this value.
    #[must_use]
    pub fn admits(&self, value: &[u8]) -> bool {
        (self.position.is_none() || value.is_empty())
            && (self.total.is_none() || parse_number(value).is_some())
    }

    /// The keys of the entries of the inode's attribute with this name hash and ID.
    pub fn entries(&self, ino: Ino, hash: u64, id: u64) -> impl Iterator<Item = Key> + use<> {
        let search = self.is_searched.then_some(TagKey::Search { hash, ino, id });
        let index = self.position.map(|(major, minor)| IndexEntry { major, minor, ino });
        search.into_iter().chain(index.map(|entry| TagKey::Index { entry, id })).map(Key::tag)
    }

    /// What the attribute adds to a total if it has this value. The start of the value that is in
    /// the attribute's first part is enough: it is all of a number, and longer than any.
    #[must_use]
    pub fn part(&self, value: &[u8]) -> Option<(TotalName, Total)> {
        Some((self.total?, Total { sum: parse_number(value)?, count: 1 }))
    }
}

/// What a stored attribute implies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Implied {
    /// The keys of its entries.
    pub entries: [Option<Key>; 2],
    /// Its part of a total.
    pub part: Option<(TotalName, Total)>,
}

impl Implied {
    /// `None` unless the item is the first part of a tagged attribute.
    #[must_use]
    pub fn by(key: &ItemKey, value: &[u8]) -> Option<Implied> {
        let ItemKey::Xattr { ino, hash, id, part: 0 } = *key else { return None };
        let head = XattrHead::parse(value).ok()?;
        let tags = Tags::parse(head.name.bytes())?;
        let mut entries = tags.entries(ino, hash, id);
        Some(Implied { entries: [entries.next(), entries.next()], part: tags.part(head.start) })
    }
}

/// Parses an unsigned number as C does: hexadecimal after `0x`, octal after `0`, or decimal.
#[must_use]
pub fn parse_number(text: &[u8]) -> Option<u64> {
    let (radix, digits) = match text {
        [b'0', b'x' | b'X', digits @ ..] => (16, digits),
        [b'0', ..] => (8, text),
        _ => (10, text),
    };
    if digits.is_empty() || text.len() > NUMBER_BYTES_MAX {
        return None;
    }
    digits.iter().try_fold(0u64, |number, digit| {
        number.checked_mul(radix.into())?.checked_add(char::from(*digit).to_digit(radix)?.into())
    })
}

/// The numbers in the last `N` components of a dotted name.
fn last_numbers<const N: usize>(name: &[u8]) -> Option<[u64; N]> {
    let (mut components, mut numbers) = (name.rsplit(|byte| *byte == b'.'), [0; N]);
    for number in numbers.iter_mut().rev() {
        *number = parse_number(components.next()?)?;
    }
    Some(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::account::{QuotaKey, Shard};
    use crate::format::tag_key::SHARD_MAX;
    use proptest::prelude::*;

    #[test]
    fn names_follow_the_rules_of_scoutfs() {
        let none = Tags { is_hidden: false, is_searched: false, position: None, total: None };
        let hidden = Tags { is_hidden: true, ..none };
        for (name, tags) in [
            ("scoutfs.hide.a", hidden),
            ("scoutfs.hide.a.srch.b", hidden),
            ("scoutfs.hide.srch", hidden),
            ("scoutfs.srch.hide.a", Tags { is_searched: true, ..hidden }),
            ("scoutfs.indx.255.0x10", Tags { position: Some((255, 16)), ..none }),
            ("scoutfs.hide.indx.a.7.1.010", Tags { position: Some((1, 8)), ..hidden }),
            ("scoutfs.totl.a.1.2.3", Tags { total: Some(TotalName([1, 2, 3])), ..none }),
        ] {
            assert_eq!(Tags::parse(name.as_bytes()), Some(tags), "{name}");
        }
        for name in [
            "user.hide.a",
            "scoutfs.",
            "scoutfs.a.hide.b",
            "scoutfs.hide.",
            "scoutfs.hide.hide.a",
            "scoutfs.indx.totl.1.2.3",
            "scoutfs.indx.1",
            "scoutfs.indx.256.1",
            "scoutfs.indx.1.",
            "scoutfs.indx.a..1",
            "scoutfs.totl.1.2",
            "scoutfs.totl.a.1.2",
        ] {
            assert_eq!(Tags::parse(name.as_bytes()), None, "{name}");
        }
    }

    #[test]
    fn numbers_are_unsigned_and_have_nothing_around_them() {
        for text in ["18446744073709551615", "0xffffFFFFffffffff", "01777777777777777777777"] {
            assert_eq!(parse_number(text.as_bytes()), Some(u64::MAX), "{text}");
        }
        assert_eq!(parse_number(b"0"), Some(0));
        let too_large = ["18446744073709551616", "000000000000000000000001"];
        for text in ["", "0x", "08", "+1", "-1", "1\n", " 1", "1\0"].into_iter().chain(too_large) {
            assert_eq!(parse_number(text.as_bytes()), None, "{text:?}");
        }
    }

    /// A key, and the numbers by which it must sort.
    fn keys() -> impl Strategy<Value = (TagKey, (u8, u8, [u64; 3], u16))> {
        let number = || prop_oneof![1..3u64, 1u64.., Just(u64::MAX)];
        let all = (0..3u8, any::<u8>(), [number(), number(), number()], 1..=SHARD_MAX.0);
        all.prop_map(|(kind, major, numbers @ [a, b, id], shard)| match kind {
            0 => (TagKey::Search { hash: a, ino: Ino(b), id }, (kind, 0, numbers, 0)),
            1 => {
                let entry = IndexEntry { major, minor: a, ino: Ino(b) };
                (TagKey::Index { entry, id }, (kind, major, numbers, 0))
            }
            _ => (TagKey::Counter(TotalName(numbers), Shard(shard)), (kind, 0, numbers, shard)),
        })
    }

    proptest! {
        #[test]
        fn tag_keys_parse_back_and_sort_like_their_numbers(one in keys(), other in keys()) {
            let key = Key::tag(one.0);
            prop_assert_eq!(ItemKey::parse(&key), Ok(ItemKey::Tag(one.0)));
            prop_assert_eq!(key.cmp(&Key::tag(other.0)), one.1.cmp(&other.1));
            prop_assert!(Key::quota(QuotaKey::Complete) < key && key < Key::inode(Ino(1)));
        }
    }
}
