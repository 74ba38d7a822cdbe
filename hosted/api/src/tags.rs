//! Tagged extended attributes: hidden names, searches, the index and totals.
//!
//! # Invariants
//!
//! * An iteration reflects every change that had returned, on any host, before its first item was
//!   requested. A change during the iteration may or may not show.
//! * An error is the last item. An iteration without one is complete.

use crate::call::Call;
use crate::error::{Error, Result};
use crate::inode::xattr_name;
use crate::volume::Volume;
use outrider_core::client::op::tags::{Cursor, TagPage, TagQuery};
use outrider_core::format::Ino;
use outrider_core::format::tag_key::{IndexEntry, TotalName};
use std::ffi::{OsStr, OsString};
use std::ops::RangeInclusive;
use std::os::unix::ffi::OsStrExt;

/// The sum of the attributes whose names have the tag `totl` and end in the same three numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct XattrTotal {
    /// The three numbers.
    pub name: TotalName,
    /// The sum of the values, modulo 2^64.
    pub sum: u64,
    /// The number of attributes, at least 1.
    pub count: u64,
}

/// The answer to a question about tagged attributes. It is fetched a page at a time.
///
/// It reflects every change that had returned, on any host, before the first item was requested. A
/// change during the iteration may or may not show. An error is the last item.
#[derive(Debug)]
pub struct Matches<'v, T> {
    volume: &'v Volume,
    /// The request for the next page, if there is one.
    next: Option<Result<(TagQuery, Option<Cursor>)>>,
    page: std::vec::IntoIter<T>,
    parse: fn(&TagPage<'_>) -> Vec<T>,
}

impl<T> Matches<'_, T> {
    fn fetch(&mut self, query: TagQuery, from: Option<Cursor>) -> Result<()> {
        let bytes = self.volume.call(&Call::Tags { query: query.clone(), from })?;
        let page = TagPage::parse(&bytes).ok_or(Error::Malformed)?;
        self.page = (self.parse)(&page).into_iter();
        self.next = page.next.map(|next| Ok((query, Some(next))));
        Ok(())
    }
}

impl<T> Iterator for Matches<'_, T> {
    type Item = Result<T>;

    fn next(&mut self) -> Option<Result<T>> {
        loop {
            if let Some(item) = self.page.next() {
                return Some(Ok(item));
            }
            if let Err(error) = self.next.take()?.and_then(|(query, from)| self.fetch(query, from))
            {
                return Some(Err(error));
            }
        }
    }
}

impl Volume {
    fn matches<T>(
        &self,
        query: Result<TagQuery>,
        parse: fn(&TagPage<'_>) -> Vec<T>,
    ) -> Matches<'_, T> {
        let next = Some(query.map(|query| (query, None)));
        Matches { volume: self, next, page: Vec::new().into_iter(), parse }
    }

    /// The names of an inode's attributes that have the tag `hide`, in no particular order.
    #[must_use]
    pub fn hidden_xattrs(&self, ino: Ino) -> Matches<'_, OsString> {
        self.matches(Ok(TagQuery::Hidden(ino)), |page| {
            page.names().map(|name| OsStr::from_bytes(name).to_owned()).collect()
        })
    }

    /// The inodes that have the attribute of this name, in ascending order. An unlinked inode is
    /// among them until it is deleted. [`Error::Invalid`] unless the name has the tag `srch`.
    #[must_use]
    pub fn search_xattrs(&self, name: impl AsRef<OsStr>) -> Matches<'_, Ino> {
        self.search_xattrs_from(name, Ino(0))
    }

    /// As [`search_xattrs`](Self::search_xattrs), from the inode `first` on.
    #[must_use]
    pub fn search_xattrs_from(&self, name: impl AsRef<OsStr>, first: Ino) -> Matches<'_, Ino> {
        let query = xattr_name(name).map(|name| TagQuery::Search(name, first));
        self.matches(query, |page| page.inodes().collect())
    }

    /// The entries of the attributes with the tag `indx` in a range, in ascending order.
    /// [`Error::Invalid`] if the range is empty.
    #[must_use]
    pub fn xattr_index(&self, range: RangeInclusive<IndexEntry>) -> Matches<'_, IndexEntry> {
        let (first, last) = range.into_inner();
        self.matches(Ok(TagQuery::Index(first, last)), |page| page.entries().collect())
    }

    /// The totals whose names are in a range, in ascending order. [`Error::Invalid`] if the range
    /// is empty. A total that several hosts change during the read may count only some changes.
    #[must_use]
    pub fn xattr_totals(&self, range: RangeInclusive<TotalName>) -> Matches<'_, XattrTotal> {
        let (first, last) = range.into_inner();
        self.matches(Ok(TagQuery::Totals(first, last)), |page| {
            page.totals().map(|(name, sum, count)| XattrTotal { name, sum, count }).collect()
        })
    }
}
