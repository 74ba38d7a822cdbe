//! Change feed readers, one on each mount. Each reads the feeds from the start, repeatedly.

use crate::check::feed::Log;
use crate::model::User;
use crate::sim::platform::{Call, Platform};
use crate::sim::time::{MILLI, Time as Moment};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::node::MountState;
use outrider_core::client::op::Op;
use outrider_core::client::op::query::{Feed, Page, Position, Query};
use outrider_core::client::op::tags::{TagPage, TagQuery};
use outrider_core::format::item::Time;
use outrider_core::format::tag_key::IndexEntry;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// Delay between pages. Each page fetches a root and so renews the lease, which should not happen
/// much more often than without readers.
const PAUSE: Duration = MILLI.saturating_mul(700);

/// A reader.
struct Reader {
    host: HostId,
    boots: u32,
    feed: Feed,
    /// Its call, or its next one, reads the index of tags. That revokes the lock of their writers.
    reads_tags: bool,
    /// Start of its next page.
    first: Position,
    /// The call in flight, and when it started.
    call: Option<(u64, Moment)>,
    /// Time of the request for the next page.
    next: Moment,
}

/// All readers.
pub struct Readers {
    readers: Vec<Reader>,
    log: Rc<RefCell<Log>>,
}

impl Readers {
    /// A reader on each of these mounts.
    pub fn new(mounts: &[HostId], log: Rc<RefCell<Log>>) -> Readers {
        let reader = |host: &HostId| Reader {
            host: *host,
            boots: 0,
            feed: Feed::Meta,
            reads_tags: false,
            first: Position::FIRST,
            call: None,
            next: Moment(0),
        };
        let readers = mounts.iter().map(reader).collect();
        Readers { readers, log }
    }
}

impl Reader {
    fn drive(&mut self, world: &mut World, log: &RefCell<Log>) {
        let (host, now) = (self.host, world.now());
        if world.boots(host) != self.boots {
            (self.boots, self.first, self.call) = (world.boots(host), Position::FIRST, None);
        }
        if let Some((call, begun)) = self.call {
            let ended = world.with(host, |at: &mut Platform, _| at.take(call)).flatten();
            let Some(result) = ended else { return };
            (self.call, self.next) = (None, now.plus(PAUSE));
            // A failed request is retried.
            let Ok(done) = result else { return };
            if std::mem::take(&mut self.reads_tags) {
                let page = TagPage::parse(&done.data).expect("the mount has made it");
                return assert!(page.entries().is_sorted_by(|a, b| a < b), "each entry comes once");
            }
            let page = Page::parse(&done.data).expect("the mount has made it");
            log.borrow_mut().read(host, (self.feed, self.first), (begun, now), &page);
            match page.through.next().filter(|_| !page.end) {
                Some(next) => self.first = next,
                None => {
                    self.reads_tags = self.feed == Feed::Data;
                    self.first = Position::FIRST;
                    self.feed = if self.feed == Feed::Meta { Feed::Data } else { Feed::Meta };
                }
            }
        }
        if now < self.next {
            return;
        }
        let state = world.guest::<Platform>(host).map(|at| at.mount.state());
        if !matches!(state, Some(MountState::Mounted | MountState::Suspended)) {
            return;
        }
        let op = match self.reads_tags {
            true => {
                Op::Tags { query: TagQuery::Index(IndexEntry::FIRST, IndexEntry::LAST), from: None }
            }
            false => Op::Query(Query::Walk {
                feed: self.feed,
                first: self.first,
                last: Position::LAST,
                is_stable: true,
            }),
        };
        let time = Time { sec: 1, nsec: 0 };
        let call = Call { user: User::ROOT, now: time, op, data: Vec::new() };
        let call = world.with(host, |at: &mut Platform, _| at.call(call));
        self.call = call.map(|call| (call, now));
    }
}

impl Workload for Readers {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        self.readers.iter_mut().for_each(|reader| reader.drive(world, &self.log));
        Some(MILLI)
    }
}
