//! Back-pressure: when requests are throttled, and when they resume.
//!
//! # Invariants
//!
//! * A request is throttled only for work that makes progress. A transaction waits for level 0 to
//!   shrink only while compaction runs, a request that frees space waits for the freed lists to
//!   drain, and a loan without space waits for a recall.
//! * A backlog in level 0 delays a large transaction for a bounded time, so none can starve.
//! * No request that this work depends on is throttled.

use crate::format::wire::message::LoanPurpose;
use crate::format::{ClientId, CommitNo};
use crate::node::Next;
use crate::server::Server;
use crate::server::request::loan::LoanState;
use crate::server::request::recall_space::{is_returning, recall};
use crate::server::request::table::{Slot, Stage, Work};
use crate::server::request::transaction::parse_transaction;
use outrider_hal::Instant;

impl Server<'_> {
    /// Whether this request must wait for level 0 to shrink, for the freed lists to drain, or for
    /// recalled space.
    pub(super) fn should_throttle(&self, now: Instant, index: usize) -> bool {
        let slot = &self.requests.table.slots[index];
        match slot.work {
            Work::Transaction { .. } => {
                // A freeze waits for transactions, and pauses the clients' compactions.
                self.compactions.throttles_writes(&self.store.trees) && !self.freeze.is_active()
                    || self.delayed_until(slot).is_some_and(|end| now < end)
                    || self.is_drain_behind()
                    || !self.freeze.is_active()
                        && self.requests.references.throttles(slot, &self.store.trees)
            }
            // A loan that has already changed the trees ends with what it has.
            Work::Loan => {
                (slot.loan.commit == CommitNo(0) && self.is_drain_behind())
                    || self.waits_for_space(now, &slot.loan)
            }
            Work::Unshare(_, queued) => {
                let (references, trees) = (&self.requests.references, &self.store.trees);
                references.is_progressing(trees) && !references.has_applied(queued, trees)
            }
            // What was freed before a trim is part of it.
            Work::Trim(_) => {
                self.requests.needs_drain(&self.store.trees)
                    || self.requests.references.is_due(&self.store.trees)
                    || self.is_drain_behind()
            }
            Work::LocalCompaction | Work::PickCompaction | Work::Compacted { .. } => {
                self.snapshots.holds_manifest()
            }
            Work::Load(_)
            | Work::DrainFreed
            | Work::DrainReferences
            | Work::FreeQuarantined { .. }
            | Work::FreeExposed
            | Work::CheckBlock
            | Work::Configure
            | Work::Snapshots
            | Work::CompactReady { .. }
            | Work::CancelCompaction { .. }
            | Work::Greet { .. }
            | Work::Declare { .. }
            | Work::Shard(_)
            | Work::Farewell
            | Work::Evict(_)
            | Work::UpdateRecord(_) => false,
        }
    }

    /// The end of a transaction's delay for the backlog in level 0.
    fn delayed_until(&self, slot: &Slot<'_>) -> Option<Instant> {
        let Work::Transaction { arrived, .. } = slot.work else { return None };
        let blocks = || match parse_transaction(&slot.payload[..slot.payload_len]) {
            Ok(transaction) => transaction.runs().map(|run| run.blocks()).sum(),
            // It is refused when it is executed.
            Err(_) => 0,
        };
        let delay = self.compactions.backlog_delay(&self.store.trees, blocks);
        (!self.freeze.is_active()).then(|| arrived.plus(delay))
    }

    /// Whether requests that free space must wait for the freed lists to drain.
    pub(super) fn is_drain_behind(&self) -> bool {
        self.requests.drain.is_behind(&self.store.trees.freed)
    }

    /// Called when the open commit has applied as many additions and drops as it can.
    pub(super) fn on_references_drained(&mut self, now: Instant) {
        if !self.store.trees.references.is_empty() {
            self.commits.close_soon(now);
        }
        // Earlier loans would let the clients go on, until the table has taken all reserves.
        let is_full = self.store.trees.free.free_blocks() < self.store.floors().data();
        if self.requests.references.take_growth() && is_full {
            recall(now, ClientId(0), &mut self.clients, &mut self.log);
        }
    }

    /// Wakes the local compaction, and the throttled requests that can resume.
    pub(super) fn wake_throttled(&mut self, now: Instant) -> Next {
        if let Some(index) = self.compactions.local.wake() {
            self.requests.table.ready(index);
        }
        let mut next = Next::Idle;
        if self.requests.table.throttled() > 0 {
            for index in 0..self.requests.table.slots.len() {
                let slot = &self.requests.table.slots[index];
                if slot.stage != Stage::Throttled {
                    continue;
                }
                if self.should_throttle(now, index) {
                    next |= slot.loan.space_wait.map(|wait| wait.until).filter(|at| *at > now);
                    next |= self.delayed_until(slot).filter(|at| *at > now);
                } else {
                    self.requests.table.unthrottle(index);
                }
            }
        }
        next
    }

    /// Called when a loan has found no space. It resumes when more is free, or when there is
    /// nothing to wait for.
    pub(super) fn on_out_of_space(&mut self, now: Instant, index: usize) {
        let client = self.requests.table.slots[index].client;
        recall(now, client, &mut self.clients, &mut self.log);
        self.revoke_pins(now);
        let loan = &self.requests.table.slots[index].loan;
        if loan.lacks.is_some() && loan.purpose != LoanPurpose::Prefetch {
            self.courtesy.on_space_needed();
        }
        if let Some(pressure) = loan.pressure() {
            self.compactions.press(pressure, &self.store);
        }
        if self.recalls.awaits_commit(&self.commits) {
            self.commits.close_soon(now);
        }
        let is_coming = self.is_space_coming(now, loan);
        let free = self.store.trees.free.free_blocks();
        self.requests.table.slots[index].loan.wait(now, free, is_coming);
        self.requests.table.ready(index);
    }

    /// Whether a loan waits for blocks.
    fn waits_for_space(&self, now: Instant, loan: &LoanState) -> bool {
        let Some(short) = loan.space_wait.filter(|_| !loan.is_last) else { return false };
        let has_more = self.store.trees.free.free_blocks() > short.free;
        !has_more && now < short.until && self.is_space_coming(now, loan)
    }

    /// Whether more space for this loan may soon be free.
    fn is_space_coming(&self, now: Instant, loan: &LoanState) -> bool {
        let drain = &self.requests.drain;
        let is_draining =
            (!drain.is_over || drain.is_truncated) && !self.store.trees.freed.is_empty();
        is_draining
            || self.requests.references.is_progressing(&self.store.trees)
            || (loan.is_awaited() && self.compactions.is_compacting())
            || self.snapshots.is_freeing()
            || self.recalls.awaits_commit(&self.commits)
            || is_returning(now, &self.clients.members, &self.requests.table)
    }

    /// Called when a request has found too little space. Revokes all pins if that frees any.
    pub(super) fn revoke_pins(&mut self, now: Instant) {
        if self.store.deferred.blocks() > 0 {
            self.store.deferred.drop_pins();
            self.next |= self.readers.step(now, &mut self.store, &mut self.clients, &mut self.log);
            self.requests.drain.take_released(&mut self.store);
        }
    }
}
