//! The server's device and network actions, and the handling of I/O completions.
//!
//! # Invariants
//!
//! * I/O of the store or a compaction is submitted only if `voter.may_act` holds at the time of the
//!   current step.
//! * A failed read or write is retried, up to [`RETRIES_MAX`] times in a commit. A failed flush is
//!   never retried, because a later success would not prove that the earlier writes are durable.
//! * A block whose read fails [`READ_RETRIES_MAX`] times in a row is not retried further, and does
//!   not use up the retries of other blocks.
//! * A term's last flush is submitted only when `in_flight` is 0.

use crate::node::{Action, Next};
use crate::quorum::Voter;
use crate::server::compaction::local::LocalCompaction;
use crate::server::{Phase, Server};
use crate::store::Store;
use heapless::Deque;
use outrider_hal::{BlockNo, BlockOp, BlockRequest, Completion, Instant, Tag};

/// The most requests of a term that are in flight. A platform accepts at least 32 more, so that the
/// voter's reads can pass writes that wait at a [barrier](crate::reservation) for a claim check.
pub const TRANSFERS_MAX: u32 = 224;
/// The maximum number of I/O retries for each commit.
const RETRIES_MAX: u32 = 64;
/// The maximum number of consecutive retries of the read of one block.
const READ_RETRIES_MAX: u32 = 8;
/// The flush before a resignation. The voter's tags lie between the store's and this.
const TAG_FLUSH: Tag = Tag(Store::TAGS + Voter::TAGS);
const TAG_EPOCH: Tag = Tag(TAG_FLUSH.0 + 1);
const TAG_PROBE: Tag = Tag(TAG_EPOCH.0 + 1);
const TAG_SUPER: Tag = Tag(TAG_PROBE.0 + 1);
const TAG_ADMIN_BLOCK: Tag = Tag(TAG_SUPER.0 + 1);
const TAG_HEALTH_BLOCK: Tag = Tag(TAG_ADMIN_BLOCK.0 + 1);
/// The first tag of the local compaction's writes.
const TAG_COMPACTION: Tag = Tag(TAG_HEALTH_BLOCK.0 + 1);
const _: () = assert!(TAG_COMPACTION.0.checked_add(LocalCompaction::TAGS).is_some());

/// The device I/O of a term.
#[derive(Default)]
pub(in crate::server) struct Transfers<'m> {
    /// Incomplete requests of the store and the local compaction, the epoch write, the probe of a
    /// bad block, the list of bad data and the last flush.
    pub(in crate::server) in_flight: u32,
    /// Failed reads and writes that wait to be retried.
    retries: Deque<Completion<'m>, 16>,
    /// The retries allowed until the next commit is confirmed.
    retries_left: u32,
    /// Something was written since the term began.
    pub(super) has_written: bool,
    /// The block whose read was retried last, and how many times in a row.
    retried_read: Option<(BlockNo, u32)>,
}

impl Transfers<'_> {
    /// Allows the retries of another commit.
    pub(super) fn renew_retries(&mut self) {
        self.retries_left = RETRIES_MAX;
    }

    /// Whether a completed request must be retried. Counts the retry.
    fn take_retry(&mut self, done: &Completion<'_>) -> bool {
        let mut retried = 0;
        if let BlockOp::Read(blkno, _) = done.op {
            retried = self.retried_read.take_if(|(last, _)| *last == blkno).map_or(0, |it| it.1);
        }
        if done.result.is_ok() || matches!(done.op, BlockOp::Flush) {
            return false;
        }
        if retried == READ_RETRIES_MAX {
            self.retries_left = RETRIES_MAX.min(self.retries_left + retried);
            return false;
        }
        if self.retries_left == 0 || self.retries.is_full() {
            return false;
        }
        if let BlockOp::Read(blkno, _) = done.op {
            self.retried_read = Some((blkno, retried + 1));
        }
        self.retries_left -= 1;
        true
    }
}

impl<'m> Server<'m> {
    /// Queues the next device and network actions.
    pub(in crate::server) fn step_actions(&mut self, now: Instant) -> Next {
        while !self.actions.is_full() {
            let Some(action) = self.next_action(now) else {
                return self.listener.retry_at().into();
            };
            self.actions.push(action);
        }
        Next::Idle
    }

    fn next_action(&mut self, now: Instant) -> Option<Action<'m>> {
        if let Some(request) = self.voter.poll_request(now) {
            return Some(Action::Block(request));
        }
        let (server, role) = (self.conditions(), self.voter.role());
        if let Some(action) = self.listener.poll_action(now, server, role, &mut self.clients) {
            return Some(action);
        }
        if let Some((stream, _)) = self.clients.sessions.poll_close() {
            return Some(Action::Close(stream));
        }
        if let Some(stream) = self.listener.poll_close() {
            return Some(Action::Close(stream));
        }
        // A probe only reads, and also runs while a term ends.
        if let Some(op) = self.bad_blocks.poll_read() {
            self.transfers.in_flight += 1;
            return Some(Action::Block(BlockRequest { tag: TAG_PROBE, op }));
        }
        if !self.is_in_term() || !self.voter.may_act(now) || self.freeze.holds_io() {
            return None;
        }
        if let Some(Completion { tag, op, .. }) = self.transfers.retries.pop_front() {
            return Some(Action::Block(BlockRequest { tag, op }));
        }
        if self.transfers.in_flight >= TRANSFERS_MAX {
            return None;
        }
        let request = self
            .epoch_writer
            .poll_request(now, self.serving(), &self.config.volume, &self.clients.members)
            .map(|op| BlockRequest { tag: TAG_EPOCH, op });
        let request = request.or_else(|| {
            self.settings
                .poll_request(&self.config.volume)
                .map(|op| BlockRequest { tag: TAG_SUPER, op })
        });
        let request = request.or_else(|| {
            self.admin_block
                .poll_request(&self.config)
                .map(|op| BlockRequest { tag: TAG_ADMIN_BLOCK, op })
        });
        let request = request.or_else(|| {
            self.health[0]
                .poll_request(&self.config)
                .map(|op| BlockRequest { tag: TAG_HEALTH_BLOCK, op })
        });
        let request = request.or_else(|| self.store.poll_request());
        let request = request.or_else(|| self.compactions.local.poll_request(TAG_COMPACTION))?;
        self.transfers.in_flight += 1;
        self.transfers.has_written |= matches!(request.op, BlockOp::Write(..));
        Some(Action::Block(request))
    }

    /// Handles an I/O completion.
    pub(in crate::server) fn on_completed(&mut self, now: Instant, done: Completion<'m>) {
        let Server { voter, clients, log, .. } = self;
        if done.tag == TAG_FLUSH {
            self.transfers.in_flight -= 1;
            self.on_flushed(now, &done);
        } else if done.tag == TAG_EPOCH {
            self.transfers.in_flight -= 1;
            self.epoch_writer.handle_completion(now, done, clients);
        } else if done.tag == TAG_SUPER {
            self.transfers.in_flight -= 1;
            let table = &mut self.requests.table;
            if let Err(error) = self.settings.handle_completion(done, clients, table, log) {
                self.resign(error);
            }
        } else if done.tag == TAG_ADMIN_BLOCK {
            self.transfers.in_flight -= 1;
            if let Err(error) = self.admin_block.handle_completion(done, &self.config) {
                self.resign(error);
            }
        } else if done.tag == TAG_HEALTH_BLOCK {
            self.transfers.in_flight -= 1;
            if let Err(error) = self.health[0].handle_completion(done, &self.config) {
                self.resign(error);
            }
        } else if done.tag == TAG_PROBE {
            self.transfers.in_flight -= 1;
            self.bad_blocks.on_probe_read(done, &mut self.requests.table);
        } else if (Store::TAGS..TAG_FLUSH.0).contains(&done.tag.0) {
            voter.handle_completion(now, done);
            self.bad_blocks.log_super_events(voter, &mut self.compactions.planner, log);
        } else if self.is_in_term() && self.transfers.take_retry(&done) {
            assert!(self.transfers.retries.push_back(done).is_ok(), "capacity was checked");
        } else {
            self.on_transferred(done);
        }
    }

    /// Delivers the final result of a request of the store or the local compaction.
    fn on_transferred(&mut self, done: Completion<'m>) {
        self.transfers.in_flight -= 1;
        match done.tag >= TAG_COMPACTION {
            true => self.compactions.local.handle_completion(TAG_COMPACTION, done),
            false => self.store.handle_completion(done),
        }
    }

    /// Fails the pending retries at the end of a term.
    pub(super) fn cancel_retries(&mut self) {
        while let Some(failed) = self.transfers.retries.pop_front() {
            self.on_transferred(failed);
        }
    }

    /// Submits the last flush of a term, if the action queue has room.
    pub(super) fn flush(&mut self) {
        let request = BlockRequest { tag: TAG_FLUSH, op: BlockOp::Flush };
        if !self.actions.is_full() {
            self.actions.push(Action::Block(request));
            self.transfers.in_flight += 1;
        }
    }

    fn on_flushed(&mut self, now: Instant, done: &Completion<'m>) {
        let is_flushed = done.result.is_ok();
        let at = if is_flushed { now } else { now.plus(self.config.timing.flush_retry) };
        self.phase = Phase::Ending { is_flushed, at };
    }
}
