//! Cached listings: threads on two hosts open, list, rewind and change one directory.
//!
//! # Invariants
//!
//! * A listing that an open handle can read is covered by its lock.
//! * A listing has each name that was created before it began, unless its removal has begun.
//! * It has no name that was removed before it began, and none twice.

use super::files::Files;
use super::hosts::{Boot, CHECKED, Hosts, Thread};
use super::with_events;
use crate::model::kernel::calls::{OpenDir, path};
use crate::model::kernel::host::{INVALIDATIONS, LISTING_HITS, STALLS};
use crate::model::kernel::{Failure, Pin};
use crate::scenario::Scenario;
use crate::scenario::events::Rules;
use crate::sim::time::{MILLI, SECOND};
use crate::sim::world::World;
use outrider_core::client::op::OpError;
use outrider_core::lock::client::kernel_cache::HOLD_TIME_MIN;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// How long threads start new calls.
const BUSY: Duration = SECOND.saturating_mul(6);
/// The most names in the directory.
const NAMES_MAX: u64 = 5;
/// Entries in the buffer of a call.
const BUFFER_ENTRIES: usize = 3;
/// The id of the thread that changes the directory. Those that list it follow.
const CHANGER: u32 = 101;

const EVENTS: Rules = Rules::lasting(Duration::from_secs(BUSY.as_secs() + 2));

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "listings",
    required_work: &[LISTING_HITS, STALLS, INVALIDATIONS, CHECKED],
    events: Some(EVENTS),
    world,
    ..super::SCENARIO
};

/// The state of the directory. Each name has the epoch in which its last change began.
#[derive(Default)]
struct Names {
    created: Cell<u32>,
    /// Names that were created, and whose removal has not begun.
    present: RefCell<BTreeMap<String, u64>>,
    removed: RefCell<BTreeMap<String, u64>>,
}

fn world(seed: u64) -> World {
    let schedule = EVENTS.draw(seed);
    let (cluster, files) = Files::make(seed, 1, schedule.features());
    let mut hosts = Hosts::new(seed, BUSY, programs(seed, &files));
    hosts.behaviour.is_mount_slow = seed % 4 == 3;
    hosts.behaviour.opendir_keeps_pages = seed % 8 >= 4;
    hosts.run_on(with_events(cluster.mounts(2).build(), &schedule, false))
}

/// What starts the threads. The first host lists. In a third of the seeds it makes the changes.
pub(super) fn programs(seed: u64, files: &Files) -> impl Fn(&mut Boot) + use<> {
    let (names, dir, is_patient) =
        (Rc::new(Names::default()), files.of("listed").dir, seed % 4 == 1);
    move |boot| {
        let changer = (boot.index == usize::from(!seed.is_multiple_of(3))).then_some(CHANGER);
        let listers = if boot.index > 0 {
            0
        } else if is_patient {
            1
        } else {
            3
        };
        for id in changer.into_iter().chain(CHANGER + 1..=CHANGER + listers) {
            let names = Rc::clone(&names);
            boot.spawn(id, async move |thread: Thread| {
                let (dir, log) = (thread.kernel.pin(dir), Rc::clone(&thread.log));
                let mut caller = Caller { thread, names, id, dir, open: None, is_patient };
                while log.goes_on() {
                    log.ok(if id == CHANGER { caller.change().await } else { caller.list().await });
                }
            });
        }
    }
}

struct Caller {
    thread: Thread,
    names: Rc<Names>,
    id: u32,
    dir: Pin,
    open: Option<OpenDir>,
    /// It is the only one that lists, and takes the lock so early that no TTL is brief.
    is_patient: bool,
}

impl Caller {
    async fn change(&mut self) -> Result<(), Failure> {
        self.thread.pause(500 * MILLI).await;
        let (Thread { process, log, rng, .. }, names) = (&mut self.thread, &self.names);
        let (epoch, listed) = (log.epoch(), |text: &str| path(&format!("listed/{text}")));
        let result = if names.present.borrow().len() as u64 > rng.below(NAMES_MAX) + 1 {
            let (text, created) = names.present.borrow_mut().pop_first().expect("there are names");
            match process.remove(&listed(&text), false).await {
                Err(Failure::Op(OpError::NotFound)) if created != log.epoch() => Ok(None),
                result => result.map(|()| names.removed.borrow_mut().insert(text, epoch)),
            }
        } else {
            names.created.update(|count| count + 1);
            let text = names.created.get().to_string();
            let linked = process.link(&listed("file"), &listed(&text)).await;
            linked.map(|()| names.present.borrow_mut().insert(text, epoch))
        };
        match result {
            Ok(_) | Err(Failure::Op(OpError::Stale)) => Ok(()),
            Err(failure) => Err(failure),
        }
    }

    /// Lists through a new handle or a rewound one. The first thread rarely closes its handle.
    async fn list(&mut self) -> Result<(), Failure> {
        self.thread.pause(150 * MILLI).await;
        let process = self.thread.process.clone();
        if self.is_patient {
            process.closedir(process.opendir(&self.dir).await?);
            self.thread.kernel.sleep(HOLD_TIME_MIN).await;
        }
        let mut dir = match self.open.take() {
            Some(dir) => dir,
            None => process.opendir(&self.dir).await?,
        };
        let result =
            if self.thread.rng.below(4) > 0 { self.check_listing(&mut dir).await } else { Ok(()) };
        let eighths_kept = match self.id - CHANGER {
            1 if self.is_patient => 4,
            1 => 7,
            _ => 2,
        };
        if self.thread.rng.below(8) < eighths_kept {
            self.open = Some(dir);
        } else {
            process.closedir(dir);
            // Pages that were dropped before they were complete may stay so until then.
            process.reclaim_partial_listing(&self.dir);
        }
        result
    }

    async fn check_listing(&mut self, dir: &mut OpenDir) -> Result<(), Failure> {
        let (mut present, removed) =
            (self.names.present.borrow().clone(), self.names.removed.borrow().clone());
        let mut seen = Vec::new();
        dir.pos = 0;
        loop {
            let names = self.thread.process.getdents(dir, BUFFER_ENTRIES).await?;
            if names.is_empty() {
                break;
            }
            seen.extend(names.iter().map(|name| String::from_utf8_lossy(name).into_owned()));
            match self.thread.rng.below(24) {
                0 => self.thread.pause(200 * MILLI).await,
                1 => self.thread.process.reclaim_pages(&self.dir),
                _ => {}
            }
        }
        present.retain(|name, _| self.names.present.borrow().contains_key(name));
        for (names, times) in [(present, 1), (removed, 0)] {
            for (name, epoch) in names {
                let what =
                    || format!("thread {} lists {seen:?}, which is wrong about {name}", self.id);
                self.thread.log.require(
                    epoch,
                    seen.iter().filter(|it| **it == name).count() == times,
                    what,
                );
            }
        }
        Ok(())
    }
}
