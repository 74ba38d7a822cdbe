//! Commit scheduling: the triggers that begin a transaction.
//!
//! One transaction runs at a time. It begins under the lease, between two journal writes, and only
//! on one of these triggers:
//!
//! | trigger | reason |
//! |---|---|
//! | an operation waits for a commit | the dirty budget is exhausted |
//! | a sync that the journal cannot serve | fsync, syncfs or idle sync: see `syncs` |
//! | its half of the journal is nearly full | logging continues in the other half |
//! | a change feed is read on this client | the feed must show what was synced |
//! | half of an account's allowance is used | other clients must see it: see `fs::accounts` |
//! | a lock is revoked | its dirty items must be committed first |
//! | half of the dirty budget is used | changes continue while that half is written |
//! | the used or freed extents nearly fill a transaction | no change has to wait |
//! | the oldest change reaches `MountTiming::dirty_age` | bounds the loss in a crash |
//! | it reaches [`SPACE_AGE`], and much space was used or freed | keeps others' statfs current |
//! | blocks were freed, and a request waits for space | see `space::loans` |
//! | other clients commit while this one is idle | advances its sequence number: see `feed` |
//! | the client unmounts | everything must be committed |
//!
//! A transaction is durable only after all file data that was acknowledged before it began has left
//! write-behind, so no write outlives its lock or its declaration. The transaction's flush waits
//! for that data. One without items has no flush, and does not begin while any is pending.
//!
//! A transaction has only a few runs. While the lent run blocks are in short extents, the dirty
//! budget therefore shrinks to what fits, and transactions are more frequent. So none has to wait
//! for longer extents, which a fragmented volume may not have.

use crate::client::mount::slots::Park;
use crate::client::mount::{Lifecycle, Mount, Violation};
use crate::client::transaction::{BeginError, Durable};
use crate::format::wire::message::ClientRequest;
use crate::format::wire::{ErrorCode, Kind};
use crate::mutant::{Mutant, is_active};
use crate::node::More;
use core::time::Duration;
use outrider_hal::Instant;

/// Maximum age of a change when much space was used or freed, so that other clients see the new
/// free space within a second.
const SPACE_AGE: Duration = Duration::from_millis(600);
/// Threshold for [`SPACE_AGE`], in blocks: 1 MiB.
const SPACE_THRESHOLD: u64 = 256;
/// Items copied for a snapshot, or cleaned after one, per step.
const COPY_BUDGET: u32 = 512;
/// Maximum number of items in a transaction whose blocks are kept.
const KEPT_ITEMS_MAX: u32 = 512;

/// Triggers and delays of the next transaction.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct CommitSchedule {
    /// The time of the oldest uncommitted change.
    pub(super) dirty_since: Option<Instant>,
    /// A revoke waits for a commit.
    pub(super) for_lock: bool,
    /// No transaction begins or is resent before this time, because the last attempt failed or was
    /// refused.
    not_before: Instant,
    /// The last transaction lacked run blocks. None begins before this time, unless a loan arrives.
    pub(super) loan_retry_at: Instant,
    /// Until this time, freed blocks are committed at once because a request waits for them.
    pub(super) expedite_until: Instant,
    /// The transaction in progress is small and a revoke waits for it. Its blocks are kept in the
    /// reader's cache, because the items will be dropped and probably read again.
    pub(super) keeps_blocks: bool,
    /// The time at which the last transaction was sent.
    sent_at: Instant,
}

impl CommitSchedule {
    /// The earliest time at which a transaction may begin.
    fn begins_at(&self) -> Instant {
        self.not_before.max(self.loan_retry_at)
    }
}

impl Mount<'_> {
    /// Updates the failure delay, the dirty age and the dirty budget. Returns true if more budget
    /// is available than when `before` items were dirty.
    fn update_dirty_budget(&mut self, now: Instant, before: u32) -> bool {
        while self.engine.transactions.poll_failure().is_some() {
            self.engine.journal.on_failed();
            self.commit.schedule.not_before = self.engine.retry_time(now);
        }
        if !self.engine.is_dirty() {
            self.commit.schedule.dirty_since = None;
        } else if self.commit.schedule.dirty_since.is_none() {
            self.commit.schedule.dirty_since = Some(now);
        }
        let is_wider = self.engine.narrow_dirty_budget();
        // Committed items count as dirty until the item cache has cleaned them.
        is_wider || self.engine.items.usage().dirty_items < before
    }

    /// Whether a trigger applies and no delay does.
    fn is_transaction_due(&self, now: Instant) -> bool {
        if !self.may_submit() || self.awaits_device() || self.commit.schedule.begins_at() > now {
            return false;
        }
        let (usage, (items_max, chunks_max)) =
            (self.engine.items.usage(), self.engine.items.dirty_max());
        self.is_transaction_awaited()
            || self.engine.journal.is_transaction_wanted()
            || usage.dirty_items > items_max / 2
            || usage.dirty_chunks > chunks_max / 2
            || self.engine.loans.is_transaction_wanted()
            || (self.commit.schedule.expedite_until > now
                && self.engine.loans.blocks.freed.count() > 0)
            || self.dirty_until().is_some_and(|at| at <= now)
            || self
                .commit
                .empty
                .next_time(self.conditions(), &self.engine)
                .is_some_and(|at| at <= now)
            || (self.lifecycle == Lifecycle::Leaving && usage.dirty_items > 0)
    }

    /// Whether no transaction may begin until a write has completed.
    fn awaits_device(&self) -> bool {
        let lacks_flush = !self.engine.is_dirty() && !is_active(Mutant::EmptyCommitPassesWrites);
        self.engine.journal.is_writing() || (lacks_flush && self.engine.has_write_behind)
    }

    fn is_transaction_awaited(&self) -> bool {
        self.commit.schedule.for_lock
            || (self.is_handing_over() && self.engine.has_uncommitted())
            || self
                .engine
                .slots
                .waits(|park| matches!(park, Park::Durable | Park::Committed { .. }))
            || self.syncs_need_server()
            || self.engine.fs.accounts.wants_commit(self.engine.journal.recorded())
            || self.freeze.is_draining() && self.engine.is_dirty()
    }

    /// The deadline for making the oldest change durable.
    fn dirty_until(&self) -> Option<Instant> {
        let blocks = &self.engine.loans.blocks;
        let age = match blocks.freed.count().max(blocks.used.count()) {
            SPACE_THRESHOLD.. => self.engine.config.timing.dirty_age.min(SPACE_AGE),
            _ => self.engine.config.timing.dirty_age,
        };
        self.commit.schedule.dirty_since.map(|since| since.plus(age))
    }

    /// The time at which the next transaction begins without a new trigger, or a refused one is
    /// resent.
    pub(crate) fn transaction_timeout(&self) -> Option<Instant> {
        if !self.is_operating() || self.link.lease.is_expired() {
            return None;
        }
        if !self.engine.transactions.is_idle() {
            return self.can_send_transaction().then_some(self.commit.schedule.not_before);
        }
        if self.awaits_device() {
            return None;
        }
        let asked = self.is_transaction_awaited();
        let times =
            [self.dirty_until(), self.commit.empty.next_time(self.conditions(), &self.engine)];
        let at = if asked { Some(Instant(0)) } else { times.into_iter().flatten().min() };
        at.map(|at| at.max(self.commit.schedule.begins_at()))
    }

    pub(crate) fn on_transaction_refused(&mut self, now: Instant, error: ErrorCode) {
        self.engine.transactions.handle_refused(
            &mut self.engine.items,
            &mut self.engine.loans,
            error,
        );
        self.commit.schedule.not_before = self.engine.retry_time(now);
        self.note_transaction_refused(now, error);
    }

    /// Advances the transaction in progress, and begins the next when one is due.
    pub(crate) fn step_transaction(&mut self, now: Instant) -> More {
        let dirty = self.engine.items.usage().dirty_items;
        let mut more = self.engine.transactions.step(
            &mut self.engine.items,
            &mut self.engine.loans,
            COPY_BUDGET,
        );
        let is_drained = more == More::No;
        if self.update_dirty_budget(now, dirty) {
            self.engine.slots.wake(|park| *park == Park::Durable);
            more = More::Yes;
        }
        let begins =
            is_drained && self.engine.transactions.is_idle() && self.is_transaction_due(now);
        if begins && self.begin_transaction(now) == More::Yes {
            more = More::Yes;
        }
        if !self.engine.transactions.is_copying()
            && self.engine.slots.waits(|park| *park == Park::Snapshot)
        {
            self.engine.slots.wake(|park| *park == Park::Snapshot);
            return More::Yes;
        }
        more
    }

    fn begin_transaction(&mut self, now: Instant) -> More {
        match self.engine.transactions.begin(
            &mut self.engine.items,
            &mut self.engine.loans,
            self.engine.root,
        ) {
            Ok(begun) => {
                self.trace_transaction_started(now);
                self.close_journal(now);
                self.commit.schedule.keeps_blocks =
                    core::mem::take(&mut self.commit.schedule.for_lock)
                        && self.engine.items.usage().dirty_items <= KEPT_ITEMS_MAX;
                self.commit.schedule.dirty_since = None;
                self.commit.empty.on_transaction_begun(now, begun.is_none());
                if begun.is_none() {
                    self.on_durable(now);
                }
                More::Yes
            }
            Err(BeginError::Closed | BeginError::Busy) => More::No,
            Err(BeginError::Loan) => {
                self.commit.schedule.loan_retry_at = self.engine.retry_time(now);
                More::No
            }
        }
    }

    /// Whether a transaction is ready, and the session can take it.
    fn can_send_transaction(&self) -> bool {
        self.engine.transactions.is_unsent()
            && self.engine.fs.declared.request().is_none()
            && !self.link.lease.is_expired()
            && !self.shutdown.quiescing
            && self.link.is_up()
            && self.link.can_send(Kind::Transaction)
    }

    /// Sends the transaction once it is on the device.
    pub(crate) fn send_transaction(&mut self, now: Instant) {
        if self.can_send_transaction()
            && self.commit.schedule.not_before <= now
            && let Some(transaction) = self.engine.transactions.message()
            && self.link.send(&ClientRequest::Transaction(transaction))
        {
            self.trace_transaction_sent(now, transaction.number);
            self.engine.counters.transactions += 1;
            self.commit.schedule.sent_at = now;
            self.engine.transactions.handle_sent();
        }
    }

    /// Handles the server's acknowledgement of a transaction; `done` is `None` for a duplicate.
    pub(in crate::client::mount) fn on_transaction_done(
        &mut self,
        now: Instant,
        done: Option<Durable>,
    ) -> Result<(), Violation> {
        let Some(done) = done else { return Ok(()) };
        self.engine.counters.transactions_durable += 1;
        self.engine.locks.note_commit_time(now.since(self.commit.schedule.sent_at));
        self.trace_transaction_durable(now, &done);
        let [used, _] = self.engine.transactions.used_and_freed();
        self.engine.fs.declared.on_created(used.inodes());
        self.void_journal();
        self.note_transaction_done();
        self.note_root(&done.root)?;
        self.scans.note_stable(done.stable);
        self.commit.empty.on_committed(&done.root);
        self.on_durable(now);
        Ok(())
    }

    /// Notifies the locks and the waiting operations of a commit.
    fn on_durable(&mut self, now: Instant) {
        self.engine.locks.on_durable(now, self.engine.transactions.durable());
        self.engine.slots.wake(|park| *park == Park::Durable);
    }
}
