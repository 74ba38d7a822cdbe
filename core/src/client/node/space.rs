//! The timing of a mount's loan requests, and what it reclaims before it reports ENOSPC.
//!
//! # Invariants
//!
//! * The dirty budget never exceeds what the blocks held for runs can take. A transaction therefore
//!   needs no further space, and a lock can always be released.
//! * A request fails with ENOSPC only after the mount has returned its spare blocks, released its
//!   speculative preallocation, committed what it frees and asked again. That takes at most
//!   [`FREEING_MAX`].
//! * When the server recalls blocks for another mount, this mount does the same.

mod reserve_check;
pub(super) mod statfs;

use super::Lifecycle;
use super::commit::Commit;
use super::conditions::Conditions;
use super::engine::Engine;
use super::link::Link;
use super::orphans::Orphans;
use super::slots::Park;
use crate::client::budget::DirtyBudget;
use crate::format::Ino;
use crate::format::wire::message::ClientRequest;
use crate::format::wire::{ErrorCode, Kind};
use crate::mutant;
use crate::node::Next;
use core::time::Duration;
use outrider_hal::Instant;
use statfs::StatfsCache;

/// The longest that a request waits for space that this mount is freeing.
pub(super) const FREEING_MAX: Duration = Duration::from_secs(5);
/// The period after a recall in which freed blocks are committed at once.
const EXPEDITE_TIME: Duration = Duration::from_secs(1);
/// The least time between two scans of all inodes for abandoned preallocation.
const SCAN_INTERVAL: Duration = Duration::from_hours(1);

/// What the management of space borrows from the mount.
pub(super) struct Borrowed<'a, 'm> {
    pub(super) mount: Conditions,
    pub(super) engine: &'a mut Engine<'m>,
    pub(super) link: &'a mut Link<'m>,
    pub(super) statfs: &'a mut StatfsCache,
    pub(super) commit: &'a mut Commit,
    pub(super) orphans: &'a Orphans,
}

/// The part of a mount that borrows and reclaims space.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Space {
    /// Since when the server has lent less than was requested.
    since: Instant,
    /// Until when requests wait for what is being freed, if any do.
    freeing_until: Option<Instant>,
    /// The start time of the last scan.
    scanned_at: Option<Instant>,
    /// A recall is served again when the releases that it started have ended.
    recall_pending: bool,
}

impl Space {
    /// Requests loans, and returns unneeded space.
    pub(super) fn step(&mut self, now: Instant, cx: &mut Borrowed<'_, '_>) -> Next {
        let mut next = self.step_reclaim(now, cx);
        let is_over = cx.engine.loans.awaits_freed() && !self.expects_space(now, cx);
        if is_over || self.retry_time(cx.engine).is_some_and(|due| due <= now) {
            cx.engine.loans.retry();
        }
        if !cx.engine.loans.is_short() {
            self.since = now;
        }
        cx.engine.loans.keep_data(cx.engine.has_write_behind);
        mutant!(ReturnedUnwritten => cx.engine.loans.keep_data(false));
        note_dirty(cx.engine);
        if !cx.link.is_verifying() {
            cx.engine.loans.step();
        }
        let is_wider = cx.engine.narrow_dirty_budget();
        if cx.engine.loans.poll_wake() || is_wider {
            cx.engine.slots.wake(|park| matches!(park, Park::Inos | Park::Blocks | Park::Durable));
            cx.commit.on_loans_changed(now);
            next = Next::Again;
        }
        if cx.link.is_up() && !cx.mount.is_quiescing && cx.engine.journal.is_ready() {
            send_request(cx.engine, cx.link);
            next |= cx.link.verify_loans(now, cx.engine);
        }
        next | self.retry_time(cx.engine)
    }

    /// Starts the next release or scan.
    fn step_reclaim(&mut self, now: Instant, cx: &mut Borrowed<'_, '_>) -> Next {
        if self.recall_pending {
            cx.commit.expedite_frees(now.plus(EXPEDITE_TIME));
            if !cx.engine.fs.is_releasing() && cx.engine.slots.deleting().all(|ino| ino == Ino(0)) {
                // Released blocks that no transaction had reported are back in the pool.
                cx.engine.loans.handle_recall();
                self.recall_pending = false;
            }
        }
        if cx.mount.lifecycle == Lifecycle::Mounted
            && !cx.mount.is_preparing_reload
            && (cx.engine.fs.is_releasing() || cx.engine.fs.is_scanning())
            && cx.engine.slots.has_room_for_deletion()
            && let Some((ino, task)) = cx.engine.fs.poll_reclaim()
        {
            cx.engine.slots.begin_background(ino, task);
            return Next::Again;
        }
        if has_last_releases(cx.mount, cx.engine, cx.link)
            && cx.engine.slots.has_room_for_deletion()
            && let Some((ino, task)) = cx.engine.fs.poll_last_release(&cx.engine.locks)
        {
            cx.engine.slots.begin_background(ino, task);
            return Next::Again;
        }
        Next::Idle
    }

    /// Starts to reclaim speculative preallocation, because a request here lacks space.
    fn reclaim_preallocation(&mut self, now: Instant, cx: &mut Borrowed<'_, '_>) {
        cx.engine.fs.release_all_preallocation();
        let is_due = self.scanned_at.is_none_or(|at| at.plus(SCAN_INTERVAL) <= now);
        if is_due && cx.statfs.ino_next > Ino(0) {
            self.scanned_at = Some(now);
            cx.engine.fs.scan_all(cx.statfs.ino_next);
        }
    }

    /// The time at which the request is retried after a shortage.
    fn retry_time(&self, engine: &Engine<'_>) -> Option<Instant> {
        let due = self.since.plus(engine.config.timing.retry * engine.loans.backoff_factor());
        engine.loans.needs_retry().then_some(due)
    }

    /// Whether this mount may be about to free blocks. A long scan is waited for only at its start.
    fn expects_space(&self, now: Instant, cx: &Borrowed<'_, '_>) -> bool {
        let is_scanning = cx.engine.fs.is_scanning() || cx.engine.slots.deleting().next().is_some();
        cx.orphans.is_freeing(cx.mount, cx.engine)
            || (is_scanning && self.scanned_at.is_some_and(|at| now < at.plus(FREEING_MAX)))
    }

    /// Handles a recall for another client. Returns how many blocks come back, including those
    /// being freed.
    pub(super) fn on_recall(&mut self, now: Instant, cx: &mut Borrowed<'_, '_>) -> u64 {
        note_dirty(cx.engine);
        let spare = cx.engine.loans.handle_recall();
        cx.engine.fs.release_all_preallocation();
        self.recall_pending |=
            cx.mount.lifecycle == Lifecycle::Mounted && cx.engine.fs.is_releasing();
        if !cx.orphans.is_freeing(cx.mount, cx.engine) {
            return spare;
        }
        cx.commit.expedite_frees(now.plus(EXPEDITE_TIME));
        // The size of what is still to be deleted or released is not known.
        spare + cx.engine.loans.blocks.released().max(1)
    }

    /// A loan request was answered.
    pub(super) fn on_lent(&mut self, cx: &mut Borrowed<'_, '_>) {
        if !cx.engine.loans.is_waited_for() {
            self.freeing_until = None;
        }
        if cx.engine.loans.poll_data_lent() {
            // The size of speculative preallocation follows the free space.
            cx.statfs.refresh();
        }
        cx.engine.lend_journal(cx.link.leader.session.client());
    }

    /// Handles a refused loan request.
    pub(super) fn on_refused(&mut self, now: Instant, error: ErrorCode, cx: &mut Borrowed<'_, '_>) {
        self.since = now;
        let is_needed = error == ErrorCode::NoSpace && cx.engine.loans.is_waited_for();
        let mut spare = 0;
        if is_needed && self.freeing_until.is_none() {
            // Blocks held for data can serve runs, and the reverse.
            note_dirty(cx.engine);
            spare = cx.engine.loans.handle_recall();
            self.reclaim_preallocation(now, cx);
        }
        let until = self.freeing_until.unwrap_or(now.plus(FREEING_MAX));
        let is_early = is_needed && (spare > 0 || self.expects_space(now, cx)) && now < until;
        mutant!(FreeingIgnored => let is_early = false);
        if is_early {
            self.freeing_until = Some(until);
            cx.engine.loans.handle_refused_while_freeing();
        } else {
            self.freeing_until = None;
            cx.engine.loans.handle_refused(error);
        }
    }
}

/// Whether the mount is leaving, and can first release the preallocation of closed logs.
pub(super) fn has_last_releases(mount: Conditions, engine: &Engine<'_>, link: &Link<'_>) -> bool {
    mount.lifecycle == Lifecycle::Leaving
        && !mount.is_quiescing
        && link.reaches_leader()
        && engine.fs.last_release(&engine.locks).is_some()
}

fn send_request(engine: &mut Engine<'_>, link: &mut Link<'_>) {
    if engine.loans.is_unsent()
        && link.can_send(Kind::Loan)
        && engine.loans.request().is_some_and(|request| link.send(&ClientRequest::Loan(request)))
    {
        engine.counters.loans += 1;
        engine.loans.handle_sent();
    }
}

fn note_dirty(engine: &mut Engine<'_>) {
    let usage = engine.items.usage();
    let dirty = DirtyBudget { dirty_items: usage.dirty_items, dirty_chunks: usage.dirty_chunks };
    let watching = engine.slots.waiting(|park| matches!(park, Park::Watch { .. }));
    engine.loans.note_dirty(dirty, engine.slots.used() > watching);
}
