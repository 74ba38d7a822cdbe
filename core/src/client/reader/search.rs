//! Reads that bypass the item cache: a search for the first item in a range, or a scan of one
//! window.

use super::job::Target;
use super::{Busy, Reader, job, key_range};
use crate::client::items::{Key, Range};
use crate::error::Error;
use crate::format::key;
use crate::format::key::KeyBytes;
use crate::format::run::Value;
use crate::lsm::read::Reach;
use crate::lsm::window::Window;
use zerocopy::transmute;

/// The state of the search or scan. Its job follows those of the fills.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Search {
    Idle,
    Running,
    /// The search has ended; the event is pending.
    Over(Result<Option<Key>, Error>),
    Scanning,
    /// The scan has ended; the event is pending.
    Scanned(Result<(), Error>),
    /// The scan's result is available.
    ResultReady,
}

/// The result of a scan.
pub struct Scanned<'a, 'm> {
    window: &'a Window<'m>,
}

impl Scanned<'_, '_> {
    /// Keys of the items, in order.
    pub fn keys(&self) -> impl Iterator<Item = &KeyBytes> {
        (0..self.window.len()).map(|nth| self.window.get(nth).0)
    }

    /// The items, in order.
    pub fn items(&self) -> impl Iterator<Item = (key::Key, &[u8])> {
        (0..self.window.len()).filter_map(|nth| match self.window.get(nth) {
            (key, Value::Bytes(bytes)) => Some(((*key).into(), bytes)),
            (_, Value::Tombstone) => None,
        })
    }

    /// The scan is complete up to this key.
    #[must_use]
    pub fn last(&self) -> &KeyBytes {
        &self.window.range().last
    }
}

impl<'m> Reader<'m> {
    /// Starts a search for the first item in a range, bypassing the item cache, under a root no
    /// older than the newest known. Only one runs at a time; it ends with
    /// [`ReaderEvent::Searched`](super::ReaderEvent::Searched).
    pub fn search(&mut self, range: Range) -> Result<(), Busy> {
        let root = self.newest.filter(|_| self.search == Search::Idle);
        self.needs_root |= self.newest.is_none();
        let index = self.slots.len();
        job(self.jobs, index).begin(Target::First(key_range(&range)), &root.ok_or(Busy)?);
        self.search = Search::Running;
        self.counters.searches += 1;
        Ok(())
    }

    /// As [`search`](Self::search), but finds as many items as fit in one window. It cannot run at
    /// the same time as a search, and ends with
    /// [`ReaderEvent::Scanned`](super::ReaderEvent::Scanned).
    pub fn scan(&mut self, range: Range) -> Result<(), Busy> {
        let root = self.newest.filter(|_| self.search == Search::Idle);
        self.needs_root |= self.newest.is_none();
        let (index, around) = (self.slots.len(), key_range(&range));
        let what = Target::Around(around.first, around, Reach::Wide);
        job(self.jobs, index).begin(what, &root.ok_or(Busy)?);
        self.search = Search::Scanning;
        self.counters.searches += 1;
        Ok(())
    }

    /// The result of the last scan, until [`end_scan`](Self::end_scan).
    #[must_use]
    pub fn scanned(&self) -> Option<Scanned<'_, 'm>> {
        let job = self.jobs.last().and_then(Option::as_ref)?;
        (self.search == Search::ResultReady).then(|| Scanned { window: job.window() })
    }

    /// Releases the result of the last scan.
    pub fn end_scan(&mut self) {
        if self.search == Search::ResultReady {
            job(self.jobs, self.slots.len()).reset(&mut self.cache);
            self.search = Search::Idle;
        }
    }

    pub(super) fn run_search(&mut self, slice: u32) {
        let index = self.slots.len();
        let Some(result) = self.advance(index, slice) else { return };
        if self.search == Search::Scanning {
            self.search = Search::Scanned(result);
            return;
        }
        let job = job(self.jobs, index);
        self.search = Search::Over(result.map(|()| job.first().map(|key| transmute!(*key))));
        job.reset(&mut self.cache);
    }
}
