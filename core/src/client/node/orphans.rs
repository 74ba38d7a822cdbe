//! Orphans: unlinked inodes that this client has stopped using, or has found by scanning. The
//! leader reports which of them no client uses, and those are deleted.
//!
//! # Invariants
//!
//! * A read-only mount neither deletes nor scans: it could never commit a deletion, nor release its
//!   locks. Other clients find the orphans that it was the last to use.

mod queue;

use super::conditions::{Conditions, Lifecycle};
use super::config::MountTiming;
use super::engine::Engine;
use super::link::Link;
use crate::client::fs::Orphan;
use crate::client::items::key::key_bytes;
use crate::client::items::{self, Range};
use crate::error::Error;
use crate::format::Ino;
use crate::format::key::{ItemKey, Key, KeyBytes};
use crate::format::wire::message::{ClientRequest, InoSet, Inos};
use crate::mutant;
use crate::node::Next;
use core::time::Duration;
use heapless::Vec;
use outrider_hal::Instant;
use queue::{QUERY_MAX, Queue};
use zerocopy::FromBytes;
use zerocopy::little_endian::U64;

const FIRST_KEY: Key = Key::orphan(Ino(0));
/// The index of marks follows that of orphans.
const LAST_KEY: Key = Key::marked(Ino(u64::MAX));

/// The scan for the orphans and the marks that crashes have left, one inode at a time.
#[derive(Debug, Clone, Copy)]
struct Scan {
    /// The time at which it continues.
    at: Instant,
    /// The first key not yet covered by this round.
    from: Key,
    is_searching: bool,
}

/// The part of a mount that finds and deletes orphans.
pub(super) struct Orphans {
    queue: Queue,
    scan: Scan,
    /// The delay after a refused query or search.
    retry: Duration,
    /// The time between two rounds of the scan.
    scan_interval: Duration,
}

impl Orphans {
    pub(super) fn new(timing: &MountTiming) -> Orphans {
        Orphans {
            queue: Queue::default(),
            scan: Scan { at: Instant(0), from: FIRST_KEY, is_searching: false },
            retry: timing.retry,
            scan_interval: timing.orphan_scan,
        }
    }

    /// Whether no orphan waits for a query, its answer or deletion.
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether files are being deleted, or their preallocation is being freed.
    pub(super) fn is_deleting(&self, mount: Conditions, engine: &Engine<'_>) -> bool {
        !self.queue.is_empty()
            || (mount.lifecycle == Lifecycle::Mounted && engine.fs.is_releasing())
            || engine.slots.deleting().any(|ino| ino != Ino(0))
    }

    /// Whether freed blocks have yet to reach the server.
    pub(super) fn is_freeing(&self, mount: Conditions, engine: &Engine<'_>) -> bool {
        engine.loans.is_freeing() || self.is_deleting(mount, engine)
    }

    /// Collects orphans, begins to delete the unused ones, and continues the scan.
    pub(super) fn step(
        &mut self,
        now: Instant,
        mount: Conditions,
        engine: &mut Engine<'_>,
    ) -> Next {
        self.collect(now, mount, engine);
        let scans = mount.lifecycle == Lifecycle::Mounted && may_delete(mount);
        if !scans || self.scan.is_searching || self.queue.is_full() {
            return Next::Idle;
        }
        if self.scan.at <= now {
            let range = Range { first: key_bytes(&self.scan.from), last: key_bytes(&LAST_KEY) };
            if engine.reader.search(range).is_ok() {
                self.scan.is_searching = true;
                return Next::Again;
            }
            self.scan.at = now.plus(self.retry);
        }
        Next::At(self.scan.at)
    }

    fn collect(&mut self, now: Instant, mount: Conditions, engine: &mut Engine<'_>) {
        if !may_delete(mount) {
            return;
        }
        while !self.queue.is_full()
            && let Some(orphan) = engine.fs.poll_orphan()
        {
            self.queue.add(now, orphan);
        }
        while engine.slots.has_room_for_deletion()
            && let Some((ino, task)) = self.queue.next_task()
        {
            engine.slots.begin_background(ino, task);
        }
    }

    /// Lets the deletions begin at once. Returns whether there are any.
    pub(super) fn hasten(
        &mut self,
        now: Instant,
        mount: Conditions,
        engine: &mut Engine<'_>,
    ) -> bool {
        self.collect(now, mount, engine);
        self.expedite();
        self.is_deleting(mount, engine)
    }

    /// The next query does not wait for more inodes.
    pub(super) fn expedite(&mut self) {
        self.queue.expedite();
    }

    /// Drops all orphans, and leaves them to a later scan.
    pub(super) fn abandon(&mut self) {
        self.queue.abandon();
    }

    /// Scans at once, and from the start unless a search is in progress.
    pub(super) fn restart_scan(&mut self, now: Instant) {
        self.scan.at = self.scan.at.min(now);
        if !self.scan.is_searching {
            self.scan.from = FIRST_KEY;
        }
    }

    /// Handles a search result: one orphan, or the end of the round.
    pub(super) fn on_searched(
        &mut self,
        now: Instant,
        found: Result<Option<items::Key>, Error>,
        engine: &mut Engine<'_>,
    ) {
        self.scan.is_searching = false;
        let key = found.ok().flatten();
        let key = key.and_then(|key| KeyBytes::read_from_bytes(&key).ok().map(Key::from));
        match key.map(|key| ItemKey::parse(&key)) {
            Some(Ok(ItemKey::Orphan(ino))) => {
                engine.fs.note_orphan_scan(ino);
                if !engine.fs.uses(ino) && engine.slots.deleting().all(|at| at != ino) {
                    self.queue.add(now, Orphan { ino, is_certain: false });
                }
                self.scan.from = Key::orphan(Ino(ino.0.saturating_add(1)));
            }
            Some(Ok(ItemKey::Marked(ino))) => {
                if engine.fs.on_mark_scanned(ino) {
                    self.queue.add(now, Orphan { ino, is_certain: false });
                }
                self.scan.from = Key::marked(Ino(ino.0.saturating_add(1)));
            }
            Some(_) | None => {
                self.scan.from = FIRST_KEY;
                self.scan.at = now.plus(self.scan_interval);
            }
        }
    }

    /// Sends the query, if one is due.
    pub(super) fn send_query(
        &mut self,
        now: Instant,
        engine: &mut Engine<'_>,
        link: &mut Link<'_>,
    ) -> Next {
        let next = Next::from(self.queue.query_time());
        if next > Next::At(now) {
            return next;
        }
        let records: Vec<_, QUERY_MAX> = self.queue.query().map(|ino| U64::new(ino.0)).collect();
        let Ok(inos) = Inos::new(&records) else {
            self.queue.abandon();
            return Next::Again;
        };
        if link.send(&ClientRequest::Orphans(inos)) {
            self.queue.on_sent();
            engine.counters.orphan_questions += 1;
        }
        Next::Idle
    }

    /// Handles the answer. `unused` takes an inode's position in the query.
    pub(super) fn on_answered(&mut self, unused: impl Fn(usize) -> bool) {
        self.queue.on_answered(unused);
    }

    /// Handles a refused query. It is repeated, unless the mount is leaving.
    pub(super) fn on_refused(&mut self, now: Instant, mount: Conditions) {
        self.queue.on_failed();
        self.queue.delay_until(now.plus(self.retry));
        if mount.lifecycle == Lifecycle::Leaving {
            self.queue.abandon();
        }
    }

    /// Handles the end of a confirmation.
    pub(super) fn on_confirmed(&mut self, ino: Ino, is_unlinked: bool) {
        self.queue.on_confirmed(ino, is_unlinked);
    }
}

/// Which of the orphans that another client wants to delete are in use here.
pub(super) fn in_use(inos: &Inos<'_>, engine: &mut Engine<'_>) -> InoSet {
    let mut used = InoSet::default();
    for (at, ino) in inos.iter().enumerate() {
        if engine.fs.uses(ino) {
            used.insert(at);
            if !engine.config.read_only {
                engine.fs.note_orphan_in_use(ino);
            }
        }
    }
    used
}

fn may_delete(mount: Conditions) -> bool {
    mutant!(FarewellAwaitsLateWork => let mount = Conditions { is_quiescing: false, ..mount });
    mount.is_operating && !mount.is_read_only && !mount.is_preparing_reload && !mount.is_quiescing
}
