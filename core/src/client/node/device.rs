//! Block I/O dispatch: the priority of the mount's components, and the routing of their
//! completions.
//!
//! # Invariants
//!
//! * A flush succeeds only after all concurrent flushes have completed. A device reports a lost
//!   write once, and to any one of them.

use super::Mount;
use super::link::device_check::DeviceCheck;
use super::slots::Park;
use crate::client::fs::exposed::copier::{self, Copier};
use crate::client::journal::Journal;
use crate::client::reader::Reader;
use crate::client::transaction::Transactions;
use crate::client::{compact, run_blocks};
use crate::format::bad_block::{BadBlock, Cause};
use crate::format::block::Magic;
use crate::format::wire::message::AT_ONCE_MAX;
use crate::node::{Action, Next};
use crate::quorum::Watcher;
use heapless::Vec;
use outrider_hal::{BlockOp, BlockRequest, Completion, Instant, Tag};

/// The first tag of each component's block requests.
const TAG_READER: u64 = 0;
const TAG_TRANSACTION: u64 = TAG_READER + Reader::TAGS;
const TAG_JOURNAL: u64 = TAG_TRANSACTION + Transactions::TAGS;
const TAG_COPIER: u64 = TAG_JOURNAL + Journal::TAGS;
const TAG_DISCARD: u64 = TAG_COPIER + Copier::TAGS;
pub(super) const TAG_WATCHER: u64 = TAG_DISCARD + 1;
pub(super) const TAG_DEVICE_CHECK: u64 = TAG_WATCHER + Watcher::TAGS;
const TAG_COMPACT: u64 = TAG_DEVICE_CHECK + DeviceCheck::TAGS;

/// Maximum concurrent flushes: the transaction's, the journal's, the copier's, and one per
/// compaction.
const FLUSHES_MAX: usize = 3 + AT_ONCE_MAX as usize;

/// The most writes, flushes and discards that a mount has in flight. A write barrier may hold them
/// all until the leader has answered, so the platform's queue needs room for reads beyond them.
pub const WRITES_IN_FLIGHT_MAX: u32 = {
    let (transaction, journal) = (run_blocks::WRITES_MAX, run_blocks::WRITES_MAX + 1);
    let discard = 1;
    transaction
        + journal
        + copier::BATCH_MAX
        + compact::IN_FLIGHT_MAX
        + FLUSHES_MAX as u32
        + discard
};

/// Concurrent flushes.
#[derive(Debug, Default)]
pub(super) struct Flushes {
    /// Number of flushes in flight.
    in_flight: u32,
    /// Successful flushes that wait for the others to complete.
    done: Vec<Tag, FLUSHES_MAX>,
    /// A flush has failed, and the platform has not polled that.
    has_failed: bool,
}

impl<'m> Mount<'m> {
    /// Queues block requests and connection actions, in priority order.
    pub(super) fn step_actions(&mut self, now: Instant) -> Next {
        let mount = self.conditions();
        let may = mount.may_submit;
        let writes = may && self.freeze.allows_writes();
        while !self.actions.is_full() {
            let logs = (may || !self.engine.journal.is_ready()) && self.freeze.allows_writes();
            let action = if let Some(action) = self.link.leader.poll_action(now) {
                action
            } else if let Some(request) = self.link.leader.watcher.poll_request(now) {
                Action::Block(request)
            } else if let Some(request) = self.link.poll_device_check(now, mount) {
                Action::Block(request)
            } else if let Some(request) = may.then(|| self.engine.reader.poll_request()).flatten() {
                Action::Block(tagged(request, TAG_READER))
            } else if let Some(request) = logs.then(|| self.engine.journal.poll_request()).flatten()
            {
                Action::Block(tagged(request, TAG_JOURNAL))
            } else if let Some(request) =
                writes.then(|| self.engine.transactions.poll_request()).flatten()
            {
                Action::Block(tagged(request, TAG_TRANSACTION))
            } else if let Some(request) = writes.then(|| self.poll_copier()).flatten() {
                Action::Block(tagged(request, TAG_COPIER))
            } else if let Some(request) =
                writes.then(|| self.engine.compactor.poll_request()).flatten()
            {
                Action::Block(tagged(request, TAG_COMPACT))
            } else if let Some(op) = self.trimmer.poll_discard(now, mount) {
                Action::Block(BlockRequest { tag: Tag(TAG_DISCARD), op })
            } else {
                return self.link.device_check_time(mount).into();
            };
            if let Action::Block(request) = &action {
                self.freeze.on_submitted(&request.op);
            }
            if let Action::Block(BlockRequest { op: BlockOp::Flush, .. }) = action {
                self.flushes.in_flight += 1;
                self.initializing.on_flush_submitted();
            }
            self.actions.push(action);
        }
        Next::Idle
    }

    /// The copier's next request. Its writes are first writes of file data.
    fn poll_copier(&mut self) -> Option<BlockRequest<'m>> {
        let request =
            self.engine.fs.relocations.copier.poll_request(self.engine.has_write_behind)?;
        if let BlockOp::Write(..) = request.op {
            self.initializing.on_issued();
        }
        Some(request)
    }

    fn on_copier(&mut self, done: Completion<'m>) {
        if let BlockOp::Write(..) = done.op {
            self.initializing.on_completed(done.result.is_ok());
        }
        let copier = &mut self.engine.fs.relocations.copier;
        copier.handle_completion(done);
        if copier.has_outcome() {
            self.engine.slots.wake(|park| *park == Park::Copy);
        }
    }

    /// Whether a flush has failed since the last call. The device may have lost any recent write.
    pub fn poll_failed_flush(&mut self) -> bool {
        core::mem::take(&mut self.flushes.has_failed)
    }

    /// Whether the mount has kept failing to read a device that the leader uses. While that lasts,
    /// this is true again each minute.
    pub fn poll_failing_device(&mut self) -> bool {
        self.link.poll_failing_device()
    }

    pub(super) fn on_completed(&mut self, now: Instant, done: Completion<'m>) {
        self.freeze.on_completed(&done.op);
        if !matches!(done.op, BlockOp::Flush) {
            return self.dispatch_completion(now, done);
        }
        self.flushes.in_flight -= 1;
        if done.result.is_ok() {
            self.flushes.done.push(done.tag).expect("one flush per component");
        } else {
            self.flushes.has_failed = true;
            self.on_flush_failed(now);
            self.engine.transactions.handle_failed_flush();
            self.engine.journal.handle_failed_flush();
            self.engine.compactor.handle_failed_flush();
            self.dispatch_completion(now, done);
        }
        if self.flushes.in_flight > 0 {
            return;
        }
        self.initializing.on_flushes_completed();
        while let Some(tag) = self.flushes.done.pop() {
            self.dispatch_completion(now, Completion { tag, op: BlockOp::Flush, result: Ok(()) });
        }
    }

    fn dispatch_completion(&mut self, now: Instant, done: Completion<'m>) {
        match done.tag.0 {
            TAG_READER..TAG_TRANSACTION => {
                self.engine.reader.handle_completion(untagged(done, TAG_READER));
            }
            TAG_TRANSACTION..TAG_JOURNAL => {
                if let (BlockOp::Write(_, block), Ok(())) = (&done.op, done.result)
                    && self.commit.keeps_blocks()
                {
                    self.engine.reader.adopt(block);
                }
                self.engine.transactions.handle_completion(untagged(done, TAG_TRANSACTION));
            }
            TAG_JOURNAL..TAG_COPIER => self.on_journal(now, untagged(done, TAG_JOURNAL)),
            TAG_COPIER..TAG_DISCARD => self.on_copier(untagged(done, TAG_COPIER)),
            TAG_DISCARD => self.trimmer.on_discarded(now, &done, &mut self.engine.counters),
            TAG_WATCHER..TAG_DEVICE_CHECK => self.link.leader.watcher.handle_completion(now, done),
            TAG_DEVICE_CHECK..TAG_COMPACT => {
                if let Err(refusal) =
                    self.link.on_device_check(now, done, self.conditions(), &mut self.engine)
                {
                    self.refuse(now, refusal);
                }
            }
            TAG_COMPACT.. => self.engine.compactor.handle_completion(untagged(done, TAG_COMPACT)),
        }
    }

    fn on_journal(&mut self, now: Instant, done: Completion<'m>) {
        if let (BlockOp::Read(blkno, _), Err(_)) = (&done.op, done.result) {
            // Nothing is lost: the sync falls back to a transaction.
            let (blkno, kind, cause) = (*blkno, Magic::EvictionEpoch, Cause::Unreadable);
            let bad = BadBlock { blkno, kind, seq: 0, cause, is_recovered: true };
            self.bad_blocks.record(bad, self.conditions(), &mut self.engine);
        }
        self.syncs.on_completed(now, done, &mut self.engine);
    }
}

/// Moves a component's request into its range of tags.
fn tagged(request: BlockRequest<'_>, base: u64) -> BlockRequest<'_> {
    BlockRequest { tag: Tag(base + request.tag.0), op: request.op }
}

fn untagged(done: Completion<'_>, base: u64) -> Completion<'_> {
    Completion { tag: Tag(done.tag.0 - base), ..done }
}
