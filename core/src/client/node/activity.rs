//! The profile of what operations wait for, which the leader fetches for `outrider top`.
//!
//! It is sampled without a timer. Waits change only when the mount is called, so each call first
//! charges the ticks since the last one to the waits that it finds.
//!
//! # Invariants
//!
//! * Nothing is sampled unless `watch` is set. That ends by itself when the queries stop.
//! * The profile is only displayed; no decision depends on it.

mod awaited_locks;

use super::engine::Engine;
use super::link::Link;
use super::slots::Park;
use crate::client::fs::Task;
use crate::format::wire::message::{
    Activity, ActivityQuery, ActivityRecord, ClientAnswer, EXPORT_RECORDS_MAX, ExportRecord,
    TrafficRecord,
};
use crate::net::Ticket;
use awaited_locks::AwaitedLocks;
use core::time::Duration;
use outrider_hal::Instant;

/// The `skip` of a query that asks for the files whose pages are read repeatedly, in place of the
/// exports. A mount that does not know it skips all its exports, and so lists no file.
pub const SKIP_TO_REREAD: u32 = u32::MAX;

/// The time between two samples.
const TICK_US: u64 = 100;
/// Operations whose locks a sample examines.
const WAITERS_SAMPLED: usize = 64;

/// What an operation waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Device,
    Locks,
    Leader,
}

impl Cause {
    /// `None` for a wait for another operation, or for an event that may never come.
    fn of(park: &Park, engine: &Engine<'_>) -> Option<Cause> {
        Some(match park {
            Park::Synced { .. } if engine.journal.is_writing() => Cause::Device,
            Park::Synced { .. } | Park::Durable | Park::Committed { .. } => {
                if engine.transactions.is_sent() { Cause::Leader } else { Cause::Device }
            }
            Park::Fill { .. } | Park::Reading | Park::BadData | Park::Relocation | Park::Copy => {
                Cause::Device
            }
            Park::Lock | Park::Invalidation(_) | Park::Fence => Cause::Locks,
            Park::Closing(_)
            | Park::Inos
            | Park::Blocks
            | Park::Declared
            | Park::Unshare
            | Park::Snapshots
            | Park::Frozen
            | Park::Account
            | Park::Statfs
            | Park::Space { .. }
            | Park::Feed { .. }
            | Park::Waiters => Cause::Leader,
            Park::Batch | Park::Busy | Park::Watch { .. } | Park::Until(_) => return None,
        })
    }
}

/// A period of measuring.
#[derive(Clone, Copy, Default)]
struct Watch {
    began: Instant,
    until: Instant,
    /// The time from `began` to the last sample.
    elapsed_us: u64,
    /// By [`Cause`].
    waited_us: [u64; 3],
}

/// The part of a mount that measures its waits.
#[derive(Default)]
pub(super) struct Profile {
    watch: Option<Watch>,
    locks: AwaitedLocks,
    /// The query that waits for the platform's figures, and the exports that it skips.
    asked: Option<(Ticket, u32)>,
}

impl Profile {
    /// Charges the time since the last sample. Call it before any wait can end.
    #[inline]
    pub(super) fn sample(&mut self, now: Instant, engine: &Engine<'_>, link: &Link<'_>) {
        if self.watch.is_some() {
            self.charge(now, engine, link);
        }
    }

    #[cold]
    fn charge(&mut self, now: Instant, engine: &Engine<'_>, link: &Link<'_>) {
        self.watch.take_if(|watch| watch.until < now);
        let Some(watch) = &mut self.watch else { return };
        let elapsed_us = now.since(watch.began).as_micros() as u64 / TICK_US * TICK_US;
        let time_us = elapsed_us.saturating_sub(watch.elapsed_us);
        watch.elapsed_us += time_us;
        if time_us == 0 || engine.slots.used() == 0 {
            return;
        }
        if link.lease.is_expired() {
            watch.waited_us[Cause::Leader as usize] += time_us;
            return;
        }
        for cause in [Cause::Device, Cause::Locks, Cause::Leader] {
            if engine.slots.waits(|park| Cause::of(park, engine) == Some(cause))
                || cause == Cause::Device && engine.slots.has_transfer()
            {
                watch.waited_us[cause as usize] += time_us;
            }
        }
        self.charge_locks(time_us, engine);
    }

    fn charge_locks(&mut self, time_us: u64, engine: &Engine<'_>) {
        let waiters = engine.slots.lock_waiters().take(WAITERS_SAMPLED);
        self.locks.charge(time_us, waiters.filter_map(Task::awaited_lock));
    }

    /// Counts a wait for a lock that begins. This needs no watch, so that `outrider status` can
    /// name the file of a wait that the leader has listed.
    pub(super) fn on_lock_wait(&mut self, task: &Task) {
        if let Some((name, ino)) = task.awaited_lock() {
            self.locks.count(name, ino);
        }
    }

    /// Begins or extends the watch.
    pub(super) fn on_query(&mut self, now: Instant, ticket: Ticket, query: &ActivityQuery) {
        let watch = self.watch.get_or_insert(Watch { began: now, ..Watch::default() });
        watch.until = watch.until.max(now.plus(Duration::from_millis(query.watch_ms.get().into())));
        self.asked = Some((ticket, query.skip.get()));
    }

    /// Whether a query waits for [`answer`](Self::answer).
    pub(super) fn is_asked(&self) -> bool {
        self.asked.is_some()
    }

    /// Answers the query, with the platform's figures.
    pub(super) fn answer(
        &mut self,
        now: Instant,
        (traffic, exports, reread): (TrafficRecord, &[ExportRecord], &[ExportRecord]),
        engine: &Engine<'_>,
        link: &mut Link<'_>,
    ) {
        let Some((ticket, skip)) = self.asked.take() else { return };
        self.sample(now, engine, link);
        // Later waits may have displaced one that began before the watch, and still lasts.
        self.charge_locks(0, engine);
        let (watch, locks) = (self.watch.unwrap_or_default(), self.locks.report());
        let [device_us, locks_us, leader_us] = watch.waited_us.map(Into::into);
        let totals = &ActivityRecord {
            period: watch.began.0.into(),
            elapsed_us: watch.elapsed_us.into(),
            device_us,
            locks_us,
            leader_us,
            traffic,
            locks: (locks.len() as u64).into(),
        };
        let exports = match skip {
            SKIP_TO_REREAD => reread,
            _ => exports.get(skip as usize..).unwrap_or_default(),
        };
        let exports = &exports[..exports.len().min(EXPORT_RECORDS_MAX)];
        let report = Activity { totals, locks: &locks, exports };
        link.answer(ticket, Ok(ClientAnswer::ReportActivity(report)));
    }
}
