//! The requests that wait for offline data: their reports to the leader, and the queries about the
//! waiters of all clients.
//!
//! The platform keeps a request that has ended with [`OpError::Offline`], and submits it again. It
//! [notes](Waiters::note) it here after each such attempt, until it
//! [ends](Waiters::end).
//!
//! # Invariants
//!
//! * A waiter holds nothing in the core but its entry. Neither a new core nor a new leader needs to
//!   be given any state: the next attempt and the next report restore it.
//! * Each entry is reported at once, and then every [`RENEWAL`]. A refusal comes as the answer.
//! * Nothing is sent for a volume without the feature `archive`, whose leader may be older.
//! * A [watch] is outstanding while a request waits for data or for waiters. A
//!   farewell and a reload need all requests answered, so an empty report ends it before those.

mod watch;

use super::Lifecycle;
use super::conditions::Conditions;
use super::engine::Engine;
use super::link::Link;
use super::slots::{Park, PendingAnswer, Slots, Stage};
use crate::arena::{Arena, ArenaFull};
use crate::client::op::archive::Awaited;
use crate::client::op::query::Query;
use crate::client::op::{Op, OpError, Reply, RequestId};
use crate::format::ClientId;
use crate::format::wire::Kind;
use crate::format::wire::message::{
    ClientRequest, WAITERS_MAX, WaiterKey, WaiterList, WaiterRecord,
};
use crate::indexed::{Indexed, Record};
use crate::mutant;
use crate::node::Next;
use core::ops::RangeInclusive;
use core::time::Duration;
use heapless::Vec;
use outrider_hal::Instant;
use watch::Watch;

/// The interval between the reports of a waiter.
const RENEWAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
struct Entry {
    /// The request; `None` if the entry only has to report that no request has its key.
    id: Option<RequestId>,
    key: WaiterKey,
    /// The time that it had waited when it was entered, and the time of that.
    waited: (Duration, Instant),
    /// The time of its next report.
    due: Option<Instant>,
    /// The error with which it was refused.
    errno: Option<u16>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lookup {
    Request(RequestId),
    /// By key, and by whether it is refused.
    Key(WaiterKey, bool),
    Due(Instant),
}

impl Record for Entry {
    type Key = Lookup;

    fn index_of(key: &Lookup) -> usize {
        match key {
            Lookup::Request(_) => 0,
            Lookup::Key(..) => 1,
            Lookup::Due(_) => 2,
        }
    }

    fn key(&self, index: usize) -> Option<Lookup> {
        match index {
            0 => self.id.map(Lookup::Request),
            1 => Some(Lookup::Key(self.key, self.errno.is_some())),
            _ => self.due.map(Lookup::Due),
        }
    }
}

fn due_by(time: Instant) -> RangeInclusive<Lookup> {
    Lookup::Due(Instant(0))..=Lookup::Due(time)
}

/// This mount's waiters, and its query about all.
pub(super) struct Waiters<'m> {
    entries: Indexed<'m, Entry, 3>,
    /// The request whose query the leader has not answered yet.
    asked: Option<RequestId>,
    /// The events that spare polling. They need nothing of the entries.
    pub(super) watch: Watch,
}

impl<'m> Waiters<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, capacity: u32) -> Result<Waiters<'m>, ArenaFull> {
        Ok(Waiters {
            entries: Indexed::carve(arena, capacity)?,
            asked: None,
            watch: Watch::default(),
        })
    }

    /// Enters or renews a waiter. Returns the error number with which it was refused.
    pub(super) fn note(
        &mut self,
        now: Instant,
        id: RequestId,
        Awaited { ino, block, kind }: Awaited,
        waited: Duration,
    ) -> Option<u16> {
        let key = WaiterKey { ino, block: block.0, kind, client: ClientId(0) };
        match self.entries.find(Lookup::Request(id)).map(|slot| self.entries[slot]) {
            Some(entry) if entry.key == key => return entry.errno,
            Some(_) => self.end(now, id),
            None => {}
        }
        let ended = self.entries.find(Lookup::Key(key, false));
        if let Some(slot) = ended.filter(|slot| self.entries[*slot].id.is_none()) {
            self.entries.remove(slot);
        }
        // Without room, it is entered after a later attempt.
        let entry = Entry { id: Some(id), key, waited: (waited, now), due: Some(now), errno: None };
        let _ = self.entries.insert(entry);
        None
    }

    /// Removes a waiter.
    pub(super) fn end(&mut self, now: Instant, id: RequestId) {
        let Some(slot) = self.entries.find(Lookup::Request(id)) else { return };
        let entry = self.entries.remove(slot);
        if entry.errno.is_none() && self.entries.find(Lookup::Key(entry.key, false)).is_none() {
            let _ = self.entries.insert(Entry { id: None, due: Some(now), ..entry });
        }
    }

    /// Takes the records that are due.
    fn take_report(&mut self, now: Instant) -> Vec<WaiterRecord, WAITERS_MAX> {
        // Renewals fall on the same times, and so share messages.
        let period = Instant(0).plus(RENEWAL).0;
        let next = Some(Instant(now.0 - now.0 % period).plus(RENEWAL));
        mutant!(WaitersToldOnce => let next = None);
        let mut records = Vec::new();
        while !records.is_full()
            && let Some(slot) = self.entries.first(due_by(now))
        {
            let Entry { id, key, waited: (before, since), .. } = self.entries[slot];
            let waited = before.saturating_add(now.since(since)).as_millis();
            records.extend([WaiterRecord {
                waited_ms: u32::try_from(waited).unwrap_or(u32::MAX).into(),
                flags: if id.is_some() { 0 } else { WaiterRecord::ENDED },
                ..key.record()
            }]);
            match id {
                Some(_) => self.entries.update(slot, |entry| entry.due = next),
                None => _ = self.entries.remove(slot),
            }
        }
        records
    }

    /// Handles the answer to a report.
    pub(super) fn on_refused(&mut self, refused: &WaiterList<'_>) {
        for (key, record) in refused.iter().filter(|(_, record)| record.errno != 0) {
            while let Some(slot) = self.entries.find(Lookup::Key(key, false)) {
                let errno = Some(record.errno.get());
                match self.entries[slot].id {
                    Some(_) => self.entries.update(slot, |it| (it.errno, it.due) = (errno, None)),
                    None => _ = self.entries.remove(slot),
                }
            }
        }
    }

    /// Handles the leader's answer to a query: its result, and the bytes for its buffer.
    pub(super) fn on_answer(
        &mut self,
        result: Result<Reply, OpError>,
        bytes: &[u8],
        slots: &mut Slots<'_>,
    ) {
        // The request may have been interrupted.
        let at = self.asked.take().and_then(|id| slots.find(id));
        let Some(at) = at.filter(|at| slots.stage(*at) == Stage::Parked(Park::Waiters)) else {
            return;
        };
        let buffer = slots.body(at).request.buffer.as_mut();
        let result = match buffer.filter(|buffer| buffer.buf.len() >= bytes.len()) {
            Some(buffer) => {
                buffer.buf[..bytes.len()].copy_from_slice(bytes);
                buffer.len = bytes.len();
                result
            }
            None if result == Ok(Reply::Bytes) => Err(OpError::Range),
            None => result,
        };
        slots.set_answer(at, PendingAnswer::Done(result));
    }

    /// Begins a query about the waiters, which needs no lock.
    pub(super) fn accept_query(
        &self,
        now: Instant,
        at: usize,
        mount: Conditions,
        engine: &mut Engine<'_>,
    ) {
        if engine.slots.body(at).request.caller.uid != 0 {
            engine.slots.finish(at, Err(OpError::NotPermitted));
        } else if mount.is_serverless {
            engine.slots.finish(at, Err(OpError::NotSupported));
        } else if let Op::Query(Query::AwaitWaiters { seen, timeout_ms }) =
            engine.slots.body(at).request.op
        {
            mutant!(AwaitMissesEarlierWaiter if seen != 0 => let seen = self.watch.generation());
            let until = now.plus(Duration::from_millis(timeout_ms.into()));
            engine.slots.set_stage(at, Stage::Parked(Park::Watch { seen, until }));
            self.end_awaits(now, mount, engine);
        } else {
            engine.slots.set_stage(at, Stage::Parked(Park::Waiters));
        }
    }

    /// Answers the queries that need not wait for waiters any longer.
    pub(super) fn end_awaits(&self, now: Instant, mount: Conditions, engine: &mut Engine<'_>) {
        let (generation, may_watch) = (self.watch.generation(), may_watch(mount));
        let is_over = |park: &Park| {
            let Park::Watch { seen, until } = *park else { return false };
            seen != generation || until <= now || !may_watch
        };
        while let Some(at) = engine.slots.oldest_parked(is_over) {
            engine.slots.finish(at, Ok(Reply::Offset(generation)));
        }
    }

    /// Starts or ends the watch, and reports the files that this mount has staged.
    pub(super) fn send_watch(&mut self, mount: Conditions, slots: &Slots<'_>, link: &mut Link<'_>) {
        let (may_watch, can_report) = (may_watch(mount), can_report(link));

        let is_watching = !link.can_send(Kind::WatchWaiters);
        let is_wanted = self.entries.first(due_by(Instant(u64::MAX))).is_some()
            || slots.waits(|park| matches!(park, Park::Watch { .. }));
        if may_watch && is_wanted && !is_watching {
            link.send(&ClientRequest::WatchWaiters);
        }
        let has_report = if may_watch { self.watch.has_report() } else { is_watching };
        if has_report && can_report {
            let staged = core::iter::from_fn(|| self.watch.take_record());
            let records: Vec<_, WAITERS_MAX> = staged.filter(|_| may_watch).collect();
            send_report(&records, link);
        }
    }

    /// Sends the report, if one is due.
    pub(super) fn report(&mut self, now: Instant, mount: Conditions, link: &mut Link<'_>) -> Next {
        let first = self.entries.first(due_by(Instant(u64::MAX)));
        let may_send = mount.lifecycle == Lifecycle::Mounted;
        let due = first.and_then(|slot| self.entries[slot].due);
        let next = Next::from(due.filter(|_| may_send && can_report(link)));
        if next > Next::At(now) {
            return next;
        }
        let is_sent = send_report(&self.take_report(now), link);
        assert!(is_sent, "can_request was checked");
        Next::Idle
    }

    /// Sends the oldest query.
    pub(super) fn send_query(&mut self, engine: &mut Engine<'_>, link: &mut Link<'_>) {
        if self.asked.is_none()
            && let Some(at) = engine.slots.oldest_parked(|park| *park == Park::Waiters)
        {
            let request = match engine.slots.body(at).request.op {
                Op::Query(Query::Waiters { from }) => ClientRequest::ListWaiters(from),
                Op::Query(Query::Refuse(it)) if it.is_valid() => ClientRequest::RefuseWaiters(it),
                _ => return engine.slots.finish(at, Err(OpError::Invalid)),
            };
            self.asked = link.send(&request).then(|| engine.slots.id(at));
        }
    }
}

/// Whether requests may stay unanswered for long.
fn may_watch(mount: Conditions) -> bool {
    mount.lifecycle == Lifecycle::Mounted && !mount.is_preparing_reload
}

fn can_report(link: &Link<'_>) -> bool {
    link.can_send(Kind::ReportWaiters)
}

fn send_report(records: &[WaiterRecord], link: &mut Link<'_>) -> bool {
    let report = WaiterList::new(records).expect("the mount built this list");
    link.send(&ClientRequest::ReportWaiters(report))
}
