//! Sync scheduling: when the journal is written for fsync, for syncfs and at idle.
//!
//! # Invariants
//!
//! * A sync waits for the journal if the journal can log. Otherwise it makes a transaction due.
//! * Group commit: all syncs that are waiting when an entry is cut share it. When several threads
//!   sync in turn, the next entry waits for the threads that were just answered, for at most half
//!   the duration of the last entry. A thread that syncs alone never waits for others.
//! * A [whole-mount sync](Mount::begin_sync) completes only when every earlier change is durable.
//!   It needs no request slot, and no lease if nothing is dirty.
//! * With [idle sync](Mount::sync_when_idle), a whole-mount sync starts [`IDLE_DELAY`] after the
//!   last change. An unmounting client that has no server does the same.

use crate::client::mount::scans::Scans;
use crate::client::mount::slots::Park;
use crate::client::mount::{Lifecycle, Mount};
use crate::client::op::OpError;
use crate::format::bad_block::{BadBlock, Cause};
use crate::format::block::Magic;
use crate::format::journal::JournalOwner;
use crate::mutant::{Mutant, is_active};
use crate::node::More;
use core::time::Duration;
use outrider_hal::{BlockOp, Completion, Instant};

/// Upper bound on the group commit delay, however slow the device was.
const GATHER_MAX: Duration = Duration::from_millis(2);

/// Time without a change after which the mount counts as idle.
const IDLE_DELAY: Duration = Duration::from_millis(30);

/// State of sync scheduling.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct GroupCommit {
    /// The start time of the last entry.
    began: Instant,
    /// Number of syncs that were waiting when it completed.
    count: usize,
    /// The next entry waits for that many syncs until this time.
    until: Instant,
    /// Number of edits that whole-mount syncs need to be durable.
    wanted: u64,
    /// Idle sync is enabled.
    when_idle: bool,
    /// Number of edits at the last step, and when that number last changed.
    edits: u64,
    edited_at: Instant,
}

fn syncs(park: &Park) -> bool {
    matches!(park, Park::Synced { .. })
}

impl<'m> Mount<'m> {
    /// Starts to make all changes so far durable, as syncfs(2) requires. Returns the ticket for
    /// [`poll_sync`](Self::poll_sync). A caller that stops waiting need not cancel anything.
    pub fn begin_sync(&mut self) -> u64 {
        self.commit.group.wanted = self.engine.items.edits();
        self.commit.group.wanted
    }

    /// The result of a whole-mount sync, or `None` while it is in progress. May change after each
    /// [`step`](crate::node::Node::step).
    ///
    /// File data lost in a failed flush is not reported here: see
    /// [`Counters::flushes_failed`](crate::client::mount::Counters::flushes_failed).
    #[must_use]
    pub fn poll_sync(&self, ticket: u64) -> Option<Result<(), OpError>> {
        if matches!(self.lifecycle, Lifecycle::Evicted | Lifecycle::Refused) {
            return Some(Err(OpError::Io));
        }
        let is_early = is_active(Mutant::SyncfsBeforeDurable) && self.engine.journal.is_writing();
        (self.engine.is_synced(ticket) || is_early).then_some(Ok(()))
    }

    /// Enables idle sync, for platforms whose kernel does not forward syncfs(2). It narrows the
    /// window in which a crash loses changes; it does not close it.
    pub fn sync_when_idle(&mut self) {
        self.commit.group.when_idle = !is_active(Mutant::IdleNotSynced);
    }

    /// Whether idle sync is enabled.
    pub(crate) fn syncs_when_idle(&self) -> bool {
        self.commit.group.when_idle
    }

    /// Starts an idle sync or a journal write if one is due.
    pub(crate) fn step_syncs(&mut self, now: Instant) -> More {
        if self.commit.group.edits != self.engine.items.edits() {
            (self.commit.group.edits, self.commit.group.edited_at) =
                (self.engine.items.edits(), now);
        }
        if self.idle_timeout().is_some_and(|at| at <= now) {
            self.begin_sync();
            return More::Yes;
        }
        if self.log_timeout().is_none_or(|at| at > now) {
            return More::No;
        }
        let wants_all = !self.engine.is_synced(self.commit.group.wanted)
            || self.engine.slots.waits(|park| *park == Park::Synced { data_only: false });
        if wants_all || self.engine.fs.needed_for_data() > self.engine.journal.synced().all {
            let since_ms = self.dirty_since_ms(now);
            self.engine.journal.log(&mut self.engine.items, &mut self.engine.loans, since_ms);
        } else {
            self.engine.journal.flush_data(self.engine.items.edits());
        }
        self.commit.group.began = now;
        if self.engine.journal.is_writing() {
            return More::No;
        }
        self.engine.slots.wake(syncs);
        More::Yes
    }

    /// The next deadline of [`step_syncs`](Self::step_syncs).
    pub(crate) fn sync_timeout(&self) -> Option<Instant> {
        [self.idle_timeout(), self.log_timeout()].into_iter().flatten().min()
    }

    /// The start time of the next idle sync, unless another change comes first.
    fn idle_timeout(&self) -> Option<Instant> {
        let is_stranded = self.lifecycle == Lifecycle::Leaving
            && !self.link.is_up()
            && !is_active(Mutant::UnmountNotLogged);
        let edits = self.engine.items.edits();
        let is_needed = self.commit.group.wanted < edits && !self.engine.is_synced(edits);
        ((self.commit.group.when_idle || is_stranded) && is_needed && self.may_submit())
            .then(|| self.commit.group.edited_at.plus(IDLE_DELAY))
    }

    /// The time of the next journal write, unless more syncs arrive.
    fn log_timeout(&self) -> Option<Instant> {
        if !self.may_submit() || !self.engine.journal.can_log() || self.engine.journal.is_writing()
        {
            return None;
        }
        match self.engine.slots.waiting(syncs) {
            _ if !self.engine.is_synced(self.commit.group.wanted) => Some(Instant(0)),
            0 => None,
            count if count < self.commit.group.count => Some(self.commit.group.until),
            _ => Some(Instant(0)),
        }
    }

    /// Whether a sync is waiting that the journal cannot serve.
    pub(crate) fn syncs_need_server(&self) -> bool {
        !self.engine.journal.can_log()
            && (self.engine.slots.waits(syncs) || !self.engine.is_synced(self.commit.group.wanted))
    }

    /// Passes the journal's loan to the journal, once there is one.
    pub(crate) fn lend_journal(&mut self) {
        if let (Some(loan), Some(client)) = (self.engine.loans.journal(), self.client()) {
            self.engine
                .journal
                .lend(loan, JournalOwner { client, nonce: self.engine.config.nonce });
        }
    }

    /// Closes the journal's open transaction, whose commit has just begun.
    pub(super) fn close_journal(&mut self, now: Instant) {
        let (named, since_ms) =
            (self.engine.transactions.used_and_freed(), self.dirty_since_ms(now));
        let entries = self.engine.journal.close(&mut self.engine.items, named, since_ms);
        self.engine.transactions.set_voided_entries(entries);
    }

    /// Voids the committed transaction's entries, and wakes its waiters.
    pub(super) fn void_journal(&mut self) {
        self.engine.journal.on_committed();
        Scans::on_committed(&mut self.engine, &self.link);
        self.engine.slots.wake(syncs);
    }

    /// Handles the completion of a journal request.
    pub(crate) fn on_journal(&mut self, now: Instant, done: Completion<'m>) {
        if let (BlockOp::Read(blkno, _), Err(_)) = (&done.op, done.result) {
            // Nothing is lost: the sync falls back to a transaction.
            let (blkno, kind, cause) = (*blkno, Magic::EvictionEpoch, Cause::Unreadable);
            self.on_bad_block(BadBlock { blkno, kind, seq: 0, cause, is_recovered: true });
        }
        if !self.engine.journal.handle_completion(done) {
            return;
        }
        self.commit.group.count = self.engine.slots.waiting(syncs);
        self.commit.group.until =
            now.plus((now.since(self.commit.group.began) / 2).min(GATHER_MAX));
        self.engine.slots.wake(syncs);
        if is_active(Mutant::LoggedFreesLock) {
            self.engine.locks.on_durable(now, self.engine.transactions.seq().unwrap_or_default());
        }
    }

    /// Wall-clock time of the open transaction's oldest change; 0 if the clock is unknown.
    fn dirty_since_ms(&self, now: Instant) -> u64 {
        let age = now.since(self.commit.schedule.dirty_since.unwrap_or(now));
        self.link.clock_ms(now).saturating_sub(age.as_millis() as u64)
    }
}
