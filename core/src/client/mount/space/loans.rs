//! The timing of a mount's loan requests, and what it reclaims before it reports ENOSPC.
//!
//! # Invariants
//!
//! * The dirty budget never exceeds what the blocks held for runs can take. A transaction therefore
//!   needs no further space, and a lock can always be released.
//! * A request fails with ENOSPC only after the mount has returned its spare blocks, trimmed its
//!   speculative preallocation, committed what it frees and asked again. That takes at most
//!   [`FREEING_MAX`].
//! * When the server recalls blocks for another mount, this mount does the same.

use super::FREEING_MAX;
use crate::client::budget::DirtyBudget;
use crate::client::loans::Counters;
use crate::client::mount::slots::Park;
use crate::client::mount::{Lifecycle, Mount};
use crate::format::Ino;
use crate::format::wire::greeting::FEATURE_LOAN_PURPOSE;
use crate::format::wire::message::{ClientRequest, LoanPurpose};
use crate::format::wire::{ErrorCode, Kind};
use crate::mutant::{Mutant, is_active};
use crate::node::More;
use core::time::Duration;
use outrider_hal::Instant;

/// The period after a recall in which freed blocks are committed at once.
const EXPEDITE_TIME: Duration = Duration::from_secs(1);
/// The least time between two scans of all inodes for abandoned preallocation.
const SCAN_INTERVAL: Duration = Duration::from_secs(3600);

/// The timers of loan requests.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LoanTimers {
    /// Since when the server has lent less than was requested.
    since: Instant,
    /// Until when requests wait for what is being freed, if any do.
    freeing_until: Option<Instant>,
    /// The start time of the last scan.
    scanned_at: Option<Instant>,
    /// A recall is served again when the trims that it started have ended.
    recall_pending: bool,
}

impl Mount<'_> {
    /// Requests loans, and returns unneeded space.
    pub(crate) fn step_loans(&mut self, now: Instant) -> More {
        let mut more = self.step_reclaim(now);
        let is_over = self.engine.loans.awaits_freed() && !self.expects_space(now);
        if is_over || self.loans_due().is_some_and(|due| due <= now) {
            self.engine.loans.retry();
        }
        if !self.engine.loans.is_short() {
            self.space.timers.since = now;
        }
        self.engine
            .loans
            .keep_data(self.engine.has_write_behind && !is_active(Mutant::ReturnedUnwritten));
        self.note_dirty();
        self.engine.loans.step();
        let is_wider = self.engine.narrow_dirty_budget();
        if self.engine.loans.poll_wake() || is_wider {
            self.engine
                .slots
                .wake(|park| matches!(park, Park::Inos | Park::Blocks | Park::Durable));
            self.commit.on_loans_changed(now);
            more = More::Yes;
        }
        if self.link.is_up() && !self.shutdown.quiescing && self.engine.journal.is_ready() {
            self.send_loan_request();
        }
        more
    }

    fn send_loan_request(&mut self) {
        let session = &mut self.link.leader.session;
        if self.engine.loans.is_unsent()
            && session.can_request(Kind::Loan).is_ok()
            && let Some(mut request) = self.engine.loans.request()
        {
            if !session.has_features(FEATURE_LOAN_PURPOSE) {
                request.purpose = LoanPurpose::Unstated;
            }
            if session.request(&ClientRequest::Loan(request)).is_ok() {
                self.engine.counters.loans += 1;
                self.engine.loans.handle_sent();
            }
        }
    }

    fn note_dirty(&mut self) {
        let usage = self.engine.items.usage();
        let dirty =
            DirtyBudget { dirty_items: usage.dirty_items, dirty_chunks: usage.dirty_chunks };
        let watching = self.engine.slots.waiting(|park| matches!(park, Park::Watch { .. }));
        self.engine.loans.note_dirty(dirty, self.engine.slots.used() > watching);
    }

    /// Starts the next trim or scan.
    fn step_reclaim(&mut self, now: Instant) -> More {
        if self.space.timers.recall_pending {
            self.commit.expedite_frees(now.plus(EXPEDITE_TIME));
            if !self.engine.fs.is_trimming()
                && self.engine.slots.deleting().all(|ino| ino == Ino(0))
            {
                // Trimmed blocks that no transaction had reported are back in the pool.
                self.engine.loans.handle_recall();
                self.space.timers.recall_pending = false;
            }
        }
        if self.lifecycle == Lifecycle::Mounted
            && !self.handover.is_preparing
            && (self.engine.fs.is_trimming() || self.engine.fs.is_scanning())
            && self.engine.slots.has_room_for_deletion()
            && let Some((ino, task)) = self.engine.fs.poll_reclaim()
        {
            self.engine.slots.begin_background(ino, task);
            return More::Yes;
        }
        if self.has_last_trims()
            && self.engine.slots.has_room_for_deletion()
            && let Some((ino, task)) = self.engine.fs.poll_last_trim(&self.engine.locks)
        {
            self.engine.slots.begin_background(ino, task);
            return More::Yes;
        }
        More::No
    }

    /// Whether the mount is leaving, and can first trim the preallocation of closed logs.
    pub(crate) fn has_last_trims(&self) -> bool {
        self.lifecycle == Lifecycle::Leaving
            && !self.shutdown.quiescing
            && self.link.reaches_leader()
            && !is_active(Mutant::LogKeptAtUnmount)
            && self.engine.fs.last_trim(&self.engine.locks).is_some()
    }

    /// Starts to reclaim speculative preallocation, because a request here lacks space.
    pub(super) fn reclaim_preallocation(&mut self, now: Instant) {
        self.engine.fs.trim_all();
        let is_due = self.space.timers.scanned_at.is_none_or(|at| at.plus(SCAN_INTERVAL) <= now);
        if is_due && self.space.statfs.ino_next > Ino(0) {
            self.space.timers.scanned_at = Some(now);
            self.engine.fs.scan_all(self.space.statfs.ino_next);
        }
    }

    /// The time at which the request is retried after a shortage.
    pub(crate) fn loans_due(&self) -> Option<Instant> {
        let due = self
            .space
            .timers
            .since
            .plus(self.engine.config.timing.retry * self.engine.loans.backoff_factor());
        self.engine.loans.needs_retry().then_some(due)
    }

    /// Whether freed blocks have yet to reach the server.
    pub(crate) fn is_freeing(&self) -> bool {
        self.engine.loans.is_freeing() || self.orphans.is_deleting(self.conditions(), &self.engine)
    }

    /// Whether this mount may be about to free blocks. A long scan is waited for only at its start.
    pub(super) fn expects_space(&self, now: Instant) -> bool {
        let is_scanning =
            self.engine.fs.is_scanning() || self.engine.slots.deleting().next().is_some();
        self.is_freeing()
            || (is_scanning
                && self.space.timers.scanned_at.is_some_and(|at| now < at.plus(FREEING_MAX)))
    }

    /// Handles a recall for another client. Returns how many blocks come back, including those
    /// being freed.
    pub(crate) fn on_recall(&mut self, now: Instant) -> u64 {
        self.note_dirty();
        self.trimmer.handle_recall();
        let spare = self.engine.loans.handle_recall();
        self.engine.fs.trim_all();
        self.space.timers.recall_pending |=
            self.lifecycle == Lifecycle::Mounted && self.engine.fs.is_trimming();
        if !self.is_freeing() {
            return spare;
        }
        self.commit.expedite_frees(now.plus(EXPEDITE_TIME));
        // The size of what is still to be deleted or trimmed is not known.
        spare + self.engine.loans.blocks.freed.count().max(1)
    }

    /// A loan request was answered.
    pub(crate) fn on_lent(&mut self) {
        if !self.engine.loans.is_waited_for() {
            self.space.timers.freeing_until = None;
        }
        if self.engine.loans.poll_data_lent() {
            // The size of speculative preallocation follows the free space.
            self.space.statfs.refresh();
        }
        self.lend_journal();
        self.note_loan_done();
    }

    /// Handles a refused loan request.
    pub(crate) fn on_loan_refused(&mut self, now: Instant, error: ErrorCode) {
        self.space.timers.since = now;
        let is_needed = error == ErrorCode::NoSpace && self.engine.loans.is_waited_for();
        let mut spare = 0;
        if is_needed && self.space.timers.freeing_until.is_none() {
            // Blocks held for data can serve runs, and the reverse.
            self.note_dirty();
            spare = self.engine.loans.handle_recall();
            self.reclaim_preallocation(now);
        }
        let until = self.space.timers.freeing_until.unwrap_or(now.plus(FREEING_MAX));
        let is_early = is_needed && (spare > 0 || self.expects_space(now)) && now < until;
        if is_early && !is_active(Mutant::FreeingIgnored) {
            self.space.timers.freeing_until = Some(until);
            self.engine.loans.handle_refused_while_freeing();
        } else {
            self.space.timers.freeing_until = None;
            self.engine.loans.handle_refused(error);
        }
        self.note_loan_refused(now, error);
    }

    /// Loan statistics.
    #[must_use]
    pub fn loan_counters(&self) -> Counters {
        self.engine.loans.counters()
    }
}
