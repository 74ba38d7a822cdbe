//! The figures for statfs(2): the server's, corrected by this mount's own changes.
//!
//! # Invariants
//!
//! * Every data block that this mount has allocated or freed is counted once: by the server, if its
//!   transaction was durable when the server was asked, and otherwise here.
//! * The server is therefore not asked while it has an unanswered transaction that allocates or
//!   frees blocks. After [`WAIT_MAX`] it is asked anyway, and the lower figure is assumed.
//! * statfs(2) waits up to [`WAIT_MAX`] for unlinked files to be deleted.

use crate::client::node::conditions::Conditions;
use crate::client::node::engine::Engine;
use crate::client::node::link::Link;
use crate::client::node::orphans::Orphans;
use crate::client::node::slots::{Park, Stage};
use crate::client::op;
use crate::format::Ino;
use crate::format::wire::message::{ClientRequest, Statfs};
use crate::mutant;
use crate::node::Next;
use core::time::Duration;
use outrider_hal::Instant;

/// The longest wait for a transaction, and for deletions.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The longest wait for a project's figures. Then statfs(2) gets those of the volume.
const PROJECT_WAIT_MAX: Duration = Duration::from_secs(3);
/// Poll interval for the end of a transaction.
const POLL: Duration = Duration::from_millis(2);

/// Data blocks that this mount has allocated and freed since it started.
#[derive(Debug, Clone, Copy, Default)]
struct Totals {
    used: u64,
    freed: u64,
}

/// The cached statfs figures. No lock covers them.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StatfsCache {
    /// No inode has this number or a higher one.
    pub(super) ino_next: Ino,
    /// The blocks that clones save.
    pub(crate) blocks_saved: u64,
    /// The blocks that only snapshots hold.
    pub(crate) blocks_held: u64,
    /// The server's count of free blocks, and the changes of this mount that it includes.
    reported: (u64, Totals),
    at: Option<Instant>,
    /// The changes that the answer to the outstanding request will include.
    asked: Option<Totals>,
    /// The numbers are fetched again only if a request waits for them.
    is_fetched: bool,
    /// The server is not asked before this time.
    retry_at: Instant,
    /// Since when the request has waited for a transaction.
    deferred_since: Option<Instant>,
    /// Since when statfs(2) calls have waited.
    waiting_since: Option<Instant>,
}

impl StatfsCache {
    /// Whether the numbers may be used: they are recent, or there is no server to ask.
    pub(crate) fn is_usable(&self, now: Instant, age: Duration, is_up: bool) -> bool {
        self.at.is_some_and(|at| !is_up || now < at.plus(age))
    }

    /// Records the server's answer.
    pub(crate) fn update(&mut self, now: Instant, answer: &Statfs, space: &mut op::Statfs) {
        space.blocks = answer.blocks;
        (space.blocks_free, space.blocks_available) = (answer.blocks_free, answer.blocks_free);
        (self.ino_next, self.blocks_saved) = (answer.ino_next, answer.blocks_saved);
        self.blocks_held = answer.blocks_held;
        self.reported = (answer.blocks_free, self.asked.take().unwrap_or_default());
        self.at = Some(now);
    }

    /// The request has failed.
    pub(crate) fn on_failed(&mut self, retry_at: Instant) {
        (self.asked, self.is_fetched, self.retry_at) = (None, false, retry_at);
    }

    /// Marks the figures as stale, so that they are fetched again.
    pub(crate) fn refresh(&mut self) {
        self.is_fetched = false;
    }

    fn correct(&self, totals: Totals, space: &mut op::Statfs) {
        mutant!(StatfsOmitsOwnChanges => return);
        let (free, known) = self.reported;
        let free = free.saturating_add(totals.freed + known.used);
        let free = free.saturating_sub(totals.used + known.freed).min(space.blocks);
        (space.blocks_free, space.blocks_available) = (free, free);
    }

    /// The time to request the figures: at the start, since there may be no server when they are
    /// needed, and whenever a request waits and they are old.
    fn request_time(&self, engine: &Engine<'_>) -> Option<Instant> {
        let StatfsCache { at, asked, is_fetched, retry_at, .. } = *self;
        let is_awaited =
            engine.slots.waits(|park| matches!(park, Park::Statfs | Park::Space { .. }));
        let old = at.map(|at| at.plus(engine.config.timing.statfs_age)).filter(|_| is_awaited);
        let due = if is_fetched { old.map(|old| old.max(retry_at)) } else { Some(retry_at) };
        due.filter(|_| asked.is_none())
    }

    /// Requests the figures, if that is due.
    pub(crate) fn send_request(
        &mut self,
        now: Instant,
        engine: &mut Engine<'_>,
        link: &mut Link<'_>,
    ) -> Next {
        let next = Next::from(self.request_time(engine));
        if next > Next::At(now) {
            return next;
        }
        let (used, freed) = (&engine.loans.blocks.used, &engine.loans.blocks.freed);
        let mut known = Totals { used: used.durable_blocks(), freed: freed.durable_blocks() };
        if used.in_flight_blocks() + freed.in_flight_blocks() > 0 && engine.transactions.is_sent() {
            if now < self.deferred_since.get_or_insert(now).plus(WAIT_MAX) {
                self.retry_at = now.plus(POLL);
                return Next::At(self.retry_at);
            }
            known.freed += freed.in_flight_blocks();
        }
        if link.send(&ClientRequest::Statfs) {
            engine.counters.statfs += 1;
            (self.asked, self.is_fetched, self.deferred_since) = (Some(known), true, None);
        }
        Next::Idle
    }

    /// Answers statfs(2). Without a server or a lease it uses the last numbers, since umount(8)
    /// calls it before it unmounts.
    pub(crate) fn step(
        &mut self,
        now: Instant,
        mount: Conditions,
        orphans: &mut Orphans,
        engine: &mut Engine<'_>,
        link: &Link<'_>,
    ) -> Next {
        let blocks = &engine.loans.blocks;
        self.correct(
            Totals { used: blocks.used.total(), freed: blocks.freed.total() },
            &mut engine.space,
        );
        if !engine.slots.waits(|park| *park == Park::Statfs) {
            self.waiting_since = None;
            return Next::Idle;
        }
        let is_up = link.is_up();
        let until = self.waiting_since.get_or_insert(now).plus(WAIT_MAX);
        if is_up && mount.may_submit && now < until && orphans.hasten(now, mount, engine) {
            return Next::At(until);
        }
        if !self.is_usable(now, engine.config.timing.statfs_age, is_up) {
            return Next::Idle;
        }
        self.waiting_since = None;
        while let Some(at) = engine.slots.oldest_parked(|park| *park == Park::Statfs) {
            engine.slots.body(at).unleased = true;
            if engine.fs.accounts.is_enabled() && mount.may_submit {
                // It goes on to look for a project's figures.
                engine.slots.signal(at, now.plus(PROJECT_WAIT_MAX));
                engine.slots.set_stage(at, Stage::Ready);
            } else {
                engine.slots.finish(at, Ok(op::Reply::Statfs(engine.space)));
            }
        }
        Next::Idle
    }
}
