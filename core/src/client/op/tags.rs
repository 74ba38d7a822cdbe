//! The queries about [tagged attributes](crate::format::tags), and the pages of their answers.
//!
//! # Invariants
//!
//! * An answer is a series of pages in ascending order. It reflects every change that was complete,
//!   on any client, before its first page was requested. A later change may or may not show.
//! * Parsing malformed bytes yields less data and never panics.

use super::name::XattrNameBuf;
use crate::format::Ino;
use crate::format::item::NAME_BYTES_MAX;
use crate::format::tag_key::{IndexEntry, TotalName};
use zerocopy::FromBytes;
use zerocopy::little_endian::{I64, U64};

/// The smallest buffer: it holds the header and any one element.
pub const PAGE_BYTES_MIN: usize = size_of::<TagPageRecord>() + NAME_BYTES_MAX + 1;

crate::record! {
    /// The header of a page.
    pub struct TagPageRecord [32] {
        /// 1 if another page follows.
        has_next: U64,
        /// The [`Cursor`] of that page.
        next: [U64; 3],
    }

    /// An entry of the index.
    pub struct IndexRecord [17] {
        /// The first number of its position.
        major: u8,
        /// The second.
        minor: U64,
        /// The inode.
        ino: U64,
    }

    /// A total.
    pub struct NamedTotalRecord [40] {
        /// Its name.
        name: [U64; 3],
        /// The sum of the values, modulo 2^64.
        sum: U64,
        /// The number of attributes, at least 1.
        count: I64,
    }
}

/// The place at which a page begins. Its meaning depends on the query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor(pub [u64; 3]);

/// A question about tagged attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "there is no heap")]
pub enum TagQuery {
    /// The names of an inode's hidden attributes: [`TagPage::names`].
    Hidden(Ino),
    /// The inodes, from this one on, that have the attribute of this name: [`TagPage::inodes`].
    /// [`Invalid`](super::OpError::Invalid) unless it has the tag `srch`.
    Search(XattrNameBuf, Ino),
    /// The entries of the index from the first to the second: [`TagPage::entries`].
    /// [`Invalid`](super::OpError::Invalid) if these are out of order.
    Index(IndexEntry, IndexEntry),
    /// The totals from the first name to the second, likewise: [`TagPage::totals`].
    Totals(TotalName, TotalName),
}

/// One page of an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TagPage<'a> {
    /// The start of the next page, unless this is the last.
    pub next: Option<Cursor>,
    body: &'a [u8],
}

impl<'a> TagPage<'a> {
    /// Parses a page from a reply buffer.
    #[must_use]
    pub fn parse(bytes: &'a [u8]) -> Option<TagPage<'a>> {
        let (head, body) = TagPageRecord::ref_from_prefix(bytes).ok()?;
        let next = (head.has_next.get() != 0).then(|| Cursor(head.next.map(U64::get)));
        Some(TagPage { next, body })
    }

    /// The names of hidden attributes. Each is stored with a NUL after it.
    pub fn names(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.body.split(|byte| *byte == 0).filter(|name| !name.is_empty())
    }

    /// The inodes that a search has found.
    pub fn inodes(&self) -> impl Iterator<Item = Ino> + use<'a> {
        records::<U64>(self.body).map(Ino::from)
    }

    /// The entries of the index.
    pub fn entries(&self) -> impl Iterator<Item = IndexEntry> + use<'a> {
        let entry = |IndexRecord { major, minor, ino }| IndexEntry {
            major,
            minor: minor.get(),
            ino: ino.into(),
        };
        records(self.body).map(entry)
    }

    /// The totals, each as its name, its sum and its count.
    pub fn totals(&self) -> impl Iterator<Item = (TotalName, u64, u64)> + use<'a> {
        records(self.body).map(|NamedTotalRecord { name, sum, count }| {
            (TotalName(name.map(U64::get)), sum.get(), count.get().cast_unsigned())
        })
    }
}

fn records<T: FromBytes>(body: &[u8]) -> impl Iterator<Item = T> + use<'_, T> {
    body.chunks(size_of::<T>()).filter_map(|bytes| T::read_from_bytes(bytes).ok())
}
