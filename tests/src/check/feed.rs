//! Change feed checker: once any mount has returned a range of a feed as stable, no new entry
//! appears in that range.
//!
//! # Invariants
//!
//! * Only what a page guarantees is assumed. The first read of a range, on any mount, is compared
//!   with every page of that range whose read began after it completed.
//! * Readers make progress: once faults have stopped, `stable` advances on every host.

use crate::check::Checker;
use crate::sim::time::Time;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::op::query::{Feed, Page, Position};
use outrider_core::format::Seq;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// A range of a feed: its last position, and the time when its first read completed.
#[derive(Debug, Clone, Copy)]
struct Part {
    last: Position,
    read: Time,
}

/// The part of a feed that any reader has read.
#[derive(Debug, Default)]
struct KnownFeed {
    /// In order, without gaps.
    parts: Vec<Part>,
    /// The entries of each range at its first read.
    entries: BTreeSet<Position>,
}

impl KnownFeed {
    /// Returns whether a page is consistent with earlier reads, and records any new range.
    fn compare(&mut self, first: Position, begun: Time, ended: Time, page: &Page<'_>) -> bool {
        let is_new = |at: &Position| {
            let part = self.parts.iter().find(|part| *at <= part.last);
            part.is_some_and(|part| part.read <= begun) && !self.entries.contains(at)
        };
        if page.entries().any(|at| is_new(&at)) {
            return false;
        }
        let next = self.parts.last().map_or(Some(Position::FIRST), |part| part.last.next());
        if next.is_some_and(|next| first <= next && next <= page.through) {
            self.entries.extend(page.entries().filter(|at| next.is_some_and(|next| next <= *at)));
            self.parts.push(Part { last: page.through, read: ended });
        }
        true
    }
}

/// The observations of all readers.
#[derive(Debug, Default)]
pub struct Log {
    feeds: BTreeMap<Feed, KnownFeed>,
    stable: BTreeMap<HostId, Seq>,
    pages: u64,
    entries: u64,
    violation: Option<String>,
}

impl Log {
    /// Records a page that a reader on `host` requested from position `first`.
    pub fn read(
        &mut self,
        host: HostId,
        (feed, first): (Feed, Position),
        (begun, ended): (Time, Time),
        page: &Page<'_>,
    ) {
        self.pages += 1;
        self.entries += page.entries().len() as u64;
        let places: Vec<Position> = page.entries().collect();
        let sorted = places.is_sorted_by(|a, b| a < b);
        let inside = page.entries().all(|at| first <= at && at <= page.through);
        if !sorted || !inside || page.through.seq > page.stable {
            self.fail(format!("malformed page of {feed:?} at {host}: {page:?}"));
        }
        let known = self.feeds.entry(feed).or_default();
        if !known.compare(first, begun, ended, page) {
            let what = format!("new entry in stable range of {feed:?} at {host}: {page:?}");
            self.fail(what);
        }
        let stable = self.stable.entry(host).or_default();
        *stable = page.stable.max(*stable);
    }

    fn fail(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }
}

/// The change feed checker.
pub struct FeedChecker {
    log: Rc<RefCell<Log>>,
    /// Each reader's stable sequence number when faults stopped.
    baseline: RefCell<Option<BTreeMap<HostId, Seq>>>,
}

impl FeedChecker {
    /// A checker of this log.
    #[must_use]
    pub fn new(log: Rc<RefCell<Log>>) -> FeedChecker {
        FeedChecker { log, baseline: RefCell::new(None) }
    }
}

impl Checker for FeedChecker {
    fn name(&self) -> &'static str {
        "feeds"
    }

    fn after_step(&mut self, _: &World, _: HostId) -> Result<(), String> {
        self.log.borrow().violation.clone().map_or(Ok(()), Err)
    }

    fn unsettled(&self, _: &World) -> Option<String> {
        let log = self.log.borrow();
        let mut baseline = self.baseline.borrow_mut();
        let baseline = baseline.get_or_insert_with(|| log.stable.clone());
        let stalled = log.stable.iter().find(|(host, stable)| baseline.get(host) >= Some(stable));
        stalled.map(|(host, stable)| format!("{host}: stable number is stuck at {stable}"))
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        let log = self.log.borrow();
        let most = log.stable.values().max().map_or(0, |stable| stable.0);
        vec![
            ("feed pages", log.pages),
            ("feed entries", log.entries),
            ("numbers that became stable", most),
        ]
    }
}
