//! A model of the cache of listings in Linux's FUSE client (`fs/fuse/readdir.c`).
//!
//! # Invariants
//!
//! * A caching handle appends an entry if it starts where the cache ends, and its page is new or
//!   still there. An empty reply at that position completes the cache.
//! * Only a complete cache is listed. It is reset when a page is missing, and at position 0 after a
//!   local change. A new `mtime` would reset it too, but programs can restore that.
//! * Dropping the pages changes nothing else. An opener drops them after it has its reply, but not
//!   in every kernel.

use std::collections::BTreeSet;

/// Entries in a page.
const PAGE_ENTRIES: usize = 3;

#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) name: Vec<u8>,
    pub(super) next: u64,
}

/// The cached listing of one directory.
#[derive(Debug, Default)]
pub(super) struct Listing {
    entries: Vec<Entry>,
    pages: BTreeSet<usize>,
    is_complete: bool,
    /// The number of local changes: now, and when the cache was begun.
    changes: u64,
    begun_at: u64,
    /// The caching handles that a program can use.
    pub(super) handles: u32,
    /// All handles, from before their open until after their close.
    pub(super) users: u32,
}

impl Listing {
    pub(super) fn drop_pages(&mut self) {
        self.pages.clear();
    }

    /// Reclaims the directory's inode, unless it is in use or its listing is complete.
    pub(super) fn reclaim_if_partial(&mut self) {
        if self.users == 0 && !self.is_complete {
            *self = Listing::default();
        }
    }

    pub(super) fn note_change(&mut self) {
        self.changes += 1;
    }

    /// Whether a program can list it without a request.
    pub(super) fn is_usable(&self) -> bool {
        let is_intact = self.pages.contains(&0) && self.changes == self.begun_at;
        self.is_complete && is_intact && self.handles > 0
    }

    fn end(&self) -> u64 {
        self.entries.last().map_or(0, |entry| entry.next)
    }

    /// Takes the entries of a reply. Only one that `may_complete` the listing does so.
    pub(super) fn fill(&mut self, from: u64, entries: &[Entry], may_complete: bool) {
        let positions = [from].into_iter().chain(entries.iter().map(|entry| entry.next));
        positions.zip(entries).for_each(|(pos, entry)| self.append(pos, entry));
        self.is_complete |= entries.is_empty() && may_complete && self.end() == from;
    }

    fn append(&mut self, pos: u64, entry: &Entry) {
        let (page, offset) = (self.entries.len() / PAGE_ENTRIES, self.entries.len() % PAGE_ENTRIES);
        if !self.is_complete && pos == self.end() && (offset == 0 || self.pages.contains(&page)) {
            self.pages.insert(page);
            self.entries.push(entry.clone());
        }
    }

    /// Up to `count` entries from a position on, if the cache serves them.
    pub(super) fn read(&mut self, pos: u64, count: usize) -> Option<Vec<Entry>> {
        if self.is_complete {
            let after = self.entries.iter().position(|entry| entry.next == pos);
            let first = if pos == 0 { 0 } else { after? + 1 };
            let entries: Vec<_> = self.entries[first..].iter().take(count).cloned().collect();
            let mut pages = first / PAGE_ENTRIES..(first + entries.len()).div_ceil(PAGE_ENTRIES);
            if pages.all(|page| self.pages.contains(&page))
                && (pos != 0 || self.changes == self.begun_at)
            {
                return Some(entries);
            }
            (self.is_complete, self.entries) = (false, Vec::new());
        }
        if pos == 0 && self.entries.is_empty() {
            self.begun_at = self.changes;
        }
        None
    }
}
