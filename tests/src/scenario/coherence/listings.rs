//! Cached listings: threads on two hosts open, list, rewind and change one directory.
//!
//! # Invariants
//!
//! * A listing that an open handle can read is covered by its lock.
//! * A listing has each name that was created before it began, unless its removal has begun.
//! * It has no name that was removed before it began, and none twice.

use super::calls::uncached;
use super::host::Host;
use super::host::readdir::{Listing, OpenDir};
use super::{CACHE_HITS, INVALIDATIONS, STALLS, world_of};
use crate::model::kernel::threads::{Threads, until};
use crate::model::name;
use crate::scenario::{Scenario, features};
use crate::sim::rng::Rng;
use crate::sim::time::{MICRO, MILLI, SECOND};
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::{NewMode, NewNode, Op, Reply};
use outrider_core::format::Ino;
use outrider_core::lock::client::kernel_cache::HOLD_TIME_MIN;
use outrider_hosted::mount::coherence::Kernel;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// How long threads start new calls.
const BUSY: Duration = SECOND.saturating_mul(6);
/// The most names in the directory.
const NAMES_MAX: usize = 5;

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "listings",
    required_work: &[CACHE_HITS, STALLS, INVALIDATIONS],
    world,
    ..super::SCENARIO
};

/// The state of the directory.
#[derive(Default)]
struct Names {
    /// The directory, and the file that its names lead to.
    inodes: Cell<Option<(Ino, Ino)>>,
    /// Names that were created, and whose removal has not begun.
    present: RefCell<BTreeSet<String>>,
    removed: RefCell<BTreeSet<String>>,
}

fn world(seed: u64) -> World {
    let rng = Rng::new(seed).fork("listings");
    world_of((seed, rng), features::draw(seed), 2, seed % 4 == 3, |hosts, rng, threads| {
        spawn(hosts, seed, rng, threads);
    })
}

fn spawn(hosts: &[Rc<Host>], seed: u64, rng: &mut Rng, threads: &mut Threads) {
    hosts[0].opendir_keeps_pages.set(seed % 8 >= 4);
    let names = Rc::new(Names::default());
    let (host, made) = (Rc::clone(&hosts[0]), Rc::clone(&names));
    threads.spawn(async move {
        let make = async |op| match uncached(&host, op).await {
            Reply::Entry(attr) => attr.ino,
            reply => panic!("{reply:?}"),
        };
        let mode = NewMode { permissions: 0o755, umask: 0 };
        let dir = make(Op::Mkdir { dir: ROOT, name: name("dir"), mode }).await;
        let file = make(Op::Mknod { dir, name: name("file"), mode, node: NewNode::Regular }).await;
        made.inodes.set(Some((dir, file)));
    });
    // The first host lists. In a third of the seeds it also makes the changes.
    let changer = &hosts[usize::from(!seed.is_multiple_of(3))];
    let is_patient = seed % 4 == 1;
    let ids = 1..=if is_patient { 2 } else { 4 };
    for (id, host) in ids.zip([changer, &hosts[0], &hosts[0], &hosts[0]]) {
        let (host, names, rng) = (Rc::clone(host), Rc::clone(&names), Rng::new(rng.number()));
        threads.spawn(async move {
            let (dir, file) = until(|| names.inodes.get()).await;
            let end = host.now().plus(BUSY);
            let mut thread =
                Thread { host, names, id, rng, dir, file, created: 0, open: None, is_patient };
            while thread.host.now() < end {
                if id == 1 { thread.change().await } else { thread.list().await }
            }
        });
    }
}

struct Thread {
    host: Rc<Host>,
    names: Rc<Names>,
    id: u32,
    rng: Rng,
    dir: Ino,
    file: Ino,
    created: u32,
    open: Option<OpenDir>,
    /// It is the only one that lists, and takes the lock so early that no TTL is brief.
    is_patient: bool,
}

impl Thread {
    async fn pause(&mut self, longest: Duration) {
        self.host.idle.borrow_mut().insert(self.id);
        self.host.sleep(self.rng.span(MICRO, longest)).await;
        self.host.idle.borrow_mut().remove(&self.id);
    }

    async fn change(&mut self) {
        self.pause(500 * MILLI).await;
        let (dir, count) = (self.dir, self.names.present.borrow().len());
        if count > self.rng.below(NAMES_MAX as u64) as usize + 1 {
            let text = self.names.present.borrow_mut().pop_first().expect("there are names");
            if self.host.change_names(self.id, Op::Unlink { dir, name: name(&text) }).await {
                self.names.removed.borrow_mut().insert(text);
            }
        } else {
            self.created += 1;
            let text = self.created.to_string();
            let op = Op::Link { ino: self.file, dir, name: name(&text) };
            if self.host.change_names(self.id, op).await {
                self.names.present.borrow_mut().insert(text);
            }
        }
    }

    /// Lists through a new handle or a rewound one. The second thread rarely closes its handle.
    async fn list(&mut self) {
        self.pause(150 * MILLI).await;
        if self.is_patient {
            let dir = self.host.opendir(self.id, self.dir).await;
            self.host.closedir(self.id, dir).await;
            self.host.sleep(HOLD_TIME_MIN).await;
        }
        let mut dir = match self.open.take() {
            Some(dir) => dir,
            None => self.host.opendir(self.id, self.dir).await,
        };
        if self.rng.below(4) > 0 {
            self.check_listing(&mut dir).await;
        }
        let eighths_kept = match self.id {
            2 if self.is_patient => 4,
            2 => 7,
            _ => 2,
        };
        if self.rng.below(8) < eighths_kept {
            self.open = Some(dir);
        } else {
            self.host.closedir(self.id, dir).await;
            // Pages that were dropped before they were complete may stay so until then.
            self.host.with_listing(self.dir, Listing::reclaim_if_partial);
        }
    }

    async fn check_listing(&mut self, dir: &mut OpenDir) {
        let (present, removed) =
            (self.names.present.borrow().clone(), self.names.removed.borrow().clone());
        let mut seen = Vec::new();
        dir.pos = 0;
        loop {
            let names = self.host.getdents(self.id, dir).await;
            if names.is_empty() {
                break;
            }
            seen.extend(names.iter().map(|name| String::from_utf8_lossy(name).into_owned()));
            match self.rng.below(24) {
                0 => self.pause(200 * MILLI).await,
                // As under memory pressure.
                1 => self.host.with_listing(self.dir, Listing::drop_pages),
                _ => {}
            }
        }
        let count = |name: &String| seen.iter().filter(|other| *other == name).count();
        let still = self.names.present.borrow();
        let missing = present.intersection(&still).find(|name| count(name) != 1);
        if let Some(name) = missing.or(removed.iter().find(|name| count(name) != 0)) {
            let what = format!("thread {} lists {seen:?}, which is wrong about {name}", self.id);
            self.host.log.borrow_mut().fail(what);
        }
    }
}
