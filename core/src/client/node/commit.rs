//! Commit scheduling: the triggers that begin a transaction.
//!
//! Changes stay in the item cache until a transaction takes them to the leader. Each transaction
//! costs writes and flushes, so a mount collects as many changes as it can. The route of one is in
//! `docs/internals/storage/fsync.md`.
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
//! | half of an account's allowance is used | other clients must see it: `fs::quotas::accounts` |
//! | a lock is revoked | its dirty items must be committed first |
//! | half of the dirty budget is used | changes continue while that half is written |
//! | the used or freed extents nearly fill a transaction | no change has to wait |
//! | the oldest change reaches `MountTiming::dirty_age` | bounds the loss in a crash |
//! | it reaches [`SPACE_AGE`], and much space was used or freed | keeps others' statfs current |
//! | blocks were freed, and a request waits for space | see `space` |
//! | other clients commit while this one is idle | advances its sequence number: see `empty` |
//! | the client unmounts | everything must be committed |
//!
//! A transaction is durable only after all file data that was acknowledged before it began has left
//! write-behind, so no write outlives its lock or its declaration. The transaction's flush waits
//! for that data. One without items has no flush, and does not begin while any is pending.
//!
//! A transaction has only a few runs. While the lent run blocks are in short extents, the dirty
//! budget therefore shrinks to what fits, and transactions are more frequent. So none has to wait
//! for longer extents, which a fragmented volume may not have.

mod empty;
pub(super) mod syncs;

use super::Lifecycle;
use super::conditions::Conditions;
use super::engine::Engine;
use super::link::Link;
use super::slots::Park;
use crate::client::transaction::{BeginError, Durable};
use crate::format::Seq;
use crate::format::wire::message::{ClientRequest, ManifestRoot};
use crate::format::wire::{ErrorCode, Kind};
use crate::mutant;
use crate::node::{More, Next};
use crate::trace::TraceEvent;
use core::time::Duration;
use empty::EmptyCommits;
use outrider_hal::Instant;
use syncs::{Syncs, is_sync};

/// Maximum age of a change when much space was used or freed, so that other clients see the new
/// free space within a second.
const SPACE_AGE: Duration = Duration::from_millis(600);
/// Threshold for [`SPACE_AGE`], in blocks: 1 MiB.
const SPACE_THRESHOLD: u64 = 256;
/// Items copied for a batch, or cleaned after one, per step.
const COPY_BUDGET: u32 = 512;
/// Maximum number of items in a transaction whose blocks are kept.
const KEPT_ITEMS_MAX: u32 = 512;

/// The part of a mount that begins and sends transactions.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Commit {
    /// The time of the oldest uncommitted change.
    dirty_since: Option<Instant>,
    /// A revoke waits for a commit.
    for_lock: bool,
    /// No transaction begins or is resent before this time, because the last attempt failed or was
    /// refused.
    not_before: Instant,
    /// The last transaction lacked run blocks. None begins before this time, unless a loan arrives.
    loan_retry_at: Instant,
    /// Until this time, freed blocks are committed at once because a request waits for them.
    expedite_until: Instant,
    /// The transaction in progress is small and a revoke waits for it. Its blocks are kept in the
    /// reader's cache, because the items will be dropped and probably read again.
    keeps_blocks: bool,
    /// The time at which the last transaction was sent.
    sent_at: Instant,
    empty: EmptyCommits,
}

impl Commit {
    /// Makes a transaction due, because a revoked lock has dirty items.
    pub(super) fn request_for_revoke(&mut self) {
        self.for_lock = true;
    }

    /// Whether the reader caches the blocks that the transaction in progress writes.
    pub(super) fn keeps_blocks(&self) -> bool {
        self.keeps_blocks
    }

    /// Has freed blocks committed at once until this time, because a request waits for them.
    pub(super) fn expedite_frees(&mut self, until: Instant) {
        self.expedite_until = until;
    }

    /// Ends the delay of a transaction that lacked run blocks.
    pub(super) fn on_loans_changed(&mut self, now: Instant) {
        self.loan_retry_at = now;
    }

    /// Records a root, whose manifest shows whether other clients commit.
    pub(super) fn note_root(&mut self, root: &ManifestRoot) {
        self.empty.note_root(root);
    }

    /// Wall-clock time of the open transaction's oldest change; 0 if the clock is unknown.
    pub(super) fn dirty_since_ms(&self, now: Instant, link: &Link<'_>) -> u64 {
        let age = now.since(self.dirty_since.unwrap_or(now));
        link.clock_ms(now).saturating_sub(age.as_millis() as u64)
    }

    /// Updates the failure delay, the dirty age and the dirty budget. Returns true if more budget
    /// is available than when `before` items were dirty.
    fn update_dirty_budget(&mut self, now: Instant, before: u32, engine: &mut Engine<'_>) -> bool {
        while engine.transactions.poll_failure().is_some() {
            engine.journal.on_failed();
            self.not_before = engine.retry_time(now);
        }

        if !engine.is_dirty() {
            self.dirty_since = None;
        } else if self.dirty_since.is_none() {
            self.dirty_since = Some(now);
        }

        let is_wider = engine.narrow_dirty_budget();
        // Committed items count as dirty until the item cache has cleaned them.
        is_wider || engine.items.usage().dirty_items < before
    }

    /// The time at which the next transaction begins, unless an event comes first.
    fn begin_time(
        &self,
        now: Instant,
        mount: Conditions,
        syncs: &Syncs,
        engine: &Engine<'_>,
    ) -> Option<Instant> {
        if !engine.transactions.is_idle() || awaits_device(engine) || mount.is_quiescing {
            return None;
        }

        let usage = engine.items.usage();
        let (items_max, chunks_max) = engine.items.dirty_max();
        let is_wanted = self.is_awaited(mount, syncs, engine)
            || engine.journal.is_transaction_wanted()
            // Overwrites leave their checksums unlogged, even when they are synced.
            || (!engine.fs.marks.is_empty() && engine.items.has_many_unlogged())
            || usage.dirty_items > items_max / 2
            || usage.dirty_chunks > chunks_max / 2
            || engine.loans.is_transaction_wanted()
            || (self.expedite_until > now && engine.loans.blocks.released() > 0)
            || (mount.lifecycle == Lifecycle::Leaving && usage.dirty_items > 0);

        let times = [
            is_wanted.then_some(now),
            self.dirty_until(engine),
            self.empty.next_time(mount, engine),
        ];
        let earliest = times.into_iter().flatten().min()?;

        // No trigger shortens the delay after a failure.
        Some(earliest.max(self.not_before).max(self.loan_retry_at))
    }

    /// Whether something waits for the next transaction.
    fn is_awaited(&self, mount: Conditions, syncs: &Syncs, engine: &Engine<'_>) -> bool {
        self.for_lock
            || (mount.is_preparing_reload && engine.slots.used() == 0 && engine.has_uncommitted())
            || engine.slots.waits(|park| matches!(park, Park::Durable | Park::Committed { .. }))
            || syncs.need_server(engine)
            || engine.fs.accounts.wants_commit(engine.journal.recorded())
            || (mount.is_draining && engine.is_dirty())
    }

    /// The deadline for making the oldest change durable.
    fn dirty_until(&self, engine: &Engine<'_>) -> Option<Instant> {
        let blocks = &engine.loans.blocks;
        let mut age = engine.config.timing.dirty_age;
        if blocks.released().max(blocks.used.count()) >= SPACE_THRESHOLD {
            age = age.min(SPACE_AGE);
        }
        self.dirty_since.map(|since| since.plus(age))
    }

    /// Handles the refusal of the transaction.
    pub(super) fn on_refused(&mut self, now: Instant, error: ErrorCode, engine: &mut Engine<'_>) {
        engine.transactions.handle_refused(&mut engine.items, &mut engine.loans, error);
        self.not_before = engine.retry_time(now);
    }

    /// Advances the transaction in progress, and begins the next when one is due.
    pub(super) fn step(
        &mut self,
        now: Instant,
        mount: Conditions,
        syncs: &Syncs,
        engine: &mut Engine<'_>,
        link: &Link<'_>,
    ) -> Next {
        let dirty = engine.items.usage().dirty_items;
        let more = engine.transactions.step(&mut engine.items, &mut engine.loans, COPY_BUDGET);
        let mut next = Next::from(more);

        if self.update_dirty_budget(now, dirty, engine) {
            engine.slots.wake(|park| *park == Park::Durable);
            next = Next::Again;
        }

        if more == More::No
            && let Some(at) = self.begin_time(now, mount, syncs, engine)
        {
            next |= if now < at { Next::At(at) } else { self.begin(now, syncs, engine, link) };
        }

        // Changes wait while a transaction copies the dirty items.
        if !engine.transactions.is_copying() && engine.slots.waits(|park| *park == Park::Batch) {
            engine.slots.wake(|park| *park == Park::Batch);
            next = Next::Again;
        }
        next
    }

    /// Begins a transaction with all dirty items, and clears its triggers.
    fn begin(
        &mut self,
        now: Instant,
        syncs: &Syncs,
        engine: &mut Engine<'_>,
        link: &Link<'_>,
    ) -> Next {
        match engine.transactions.begin(&mut engine.items, &mut engine.loans, engine.root) {
            Ok(begun) => {
                self.trace_started(now, syncs, engine);

                // The transaction will make the journal's entries so far void.
                let named = engine.transactions.used_and_freed();
                let since_ms = self.dirty_since_ms(now, link);
                let entries = engine.journal.close(&mut engine.items, named, since_ms);
                engine.transactions.set_voided_entries(entries);

                let is_for_lock = core::mem::take(&mut self.for_lock);
                self.keeps_blocks =
                    is_for_lock && engine.items.usage().dirty_items <= KEPT_ITEMS_MAX;
                self.dirty_since = None;

                self.empty.on_transaction_begun(now, begun.is_none());
                if begun.is_none() {
                    notify_durable(now, engine);
                }
                Next::Again
            }
            Err(BeginError::Closed | BeginError::Busy) => Next::Idle,
            Err(BeginError::Loan) => {
                self.loan_retry_at = engine.retry_time(now);
                Next::At(self.loan_retry_at)
            }
        }
    }

    /// Sends the transaction once it is on the device.
    pub(super) fn send(
        &mut self,
        now: Instant,
        mount: Conditions,
        engine: &mut Engine<'_>,
        link: &mut Link<'_>,
    ) -> Next {
        if !can_send(mount, engine, link) {
            return Next::Idle;
        }
        if now < self.not_before {
            return Next::At(self.not_before);
        }

        if let Some(transaction) = engine.transactions.message()
            && link.send(&ClientRequest::Transaction(transaction))
        {
            let seq = seq_in_flight(engine);
            let number = transaction.number;
            engine.emit(now, TraceEvent::TransactionSent { seq, number });
            engine.counters.transactions += 1;
            self.sent_at = now;
            engine.transactions.handle_sent();
        }
        Next::Idle
    }

    /// Handles the leader's record of the transaction: its journal entries are void.
    pub(super) fn on_recorded(&self, now: Instant, done: &Durable, engine: &mut Engine<'_>) {
        engine.counters.transactions_durable += 1;
        engine.locks.note_commit_time(now.since(self.sent_at));
        engine
            .emit(now, TraceEvent::TransactionDurable { seq: done.seq, commit: done.root.commit });

        let [used, _] = engine.transactions.used_and_freed();
        engine.fs.declared.on_created(used.inodes());
        engine.journal.on_committed();
        engine.slots.wake(is_sync);
    }

    /// Completes the transaction in flight, once its root has been recorded.
    pub(super) fn on_durable(&mut self, now: Instant, done: &Durable, engine: &mut Engine<'_>) {
        self.empty.on_committed(&done.root);
        notify_durable(now, engine);
    }

    /// Records that a transaction has just begun, before its triggers are cleared.
    #[inline]
    fn trace_started(&self, now: Instant, syncs: &Syncs, engine: &mut Engine<'_>) {
        if !engine.tracer.is_enabled() {
            return;
        }
        let trigger = if self.for_lock {
            "revoke"
        } else if syncs.need_server(engine) {
            "sync"
        } else if engine.slots.waits(|park| matches!(park, Park::Durable | Park::Committed { .. }))
        {
            "request"
        } else {
            "background"
        };

        let seq = seq_in_flight(engine);
        let dirty_items = engine.items.usage().dirty_items;
        engine.emit(now, TraceEvent::TransactionStarted { seq, dirty_items, trigger });
    }
}

/// Notifies the locks and the waiting operations of a commit.
fn notify_durable(now: Instant, engine: &mut Engine<'_>) {
    engine.locks.on_durable(now, engine.transactions.durable());
    engine.slots.wake(|park| *park == Park::Durable);
}

/// Whether no transaction may begin until a write has completed.
fn awaits_device(engine: &Engine<'_>) -> bool {
    let lacks_flush = !engine.is_dirty();
    mutant!(EmptyCommitPassesWrites => let lacks_flush = false);
    engine.journal.is_writing() || (lacks_flush && engine.has_write_behind)
}

/// Whether a transaction is ready, and the session can take it.
fn can_send(mount: Conditions, engine: &Engine<'_>, link: &Link<'_>) -> bool {
    // The lease may be waiting for the answer to this transaction, which was sent before.
    let verifies = link.is_verifying() && engine.transactions.is_in_doubt();
    mutant!(DoubtEndsVerification => let verifies = false);
    engine.transactions.is_unsent()
        && engine.fs.declared.request().is_none()
        && (verifies || !link.lease.is_expired())
        && !mount.is_quiescing
        && link.is_up()
        && link.can_send(Kind::Transaction)
}

/// The mount's own number of the transaction in flight: the one before the open one.
fn seq_in_flight(engine: &Engine<'_>) -> Seq {
    Seq(engine.transactions.seq().unwrap_or_default().0.saturating_sub(1))
}
