//! The server's device and network actions, and the handling of I/O completions.
//!
//! # Invariants
//!
//! * I/O of the store or a compaction is submitted only if `voter.may_act` holds at the time of the
//!   current step.
//! * A failed read or write is retried, up to [`RETRIES_MAX`] times in a commit. A failed flush is
//!   never retried, because a later success would not prove that the earlier writes are durable.
//! * A term's last flush is submitted only when `in_flight` is 0.

use super::compaction::local::LocalCompaction;
use super::timers::Timer;
use super::{Phase, Server};
use crate::node::{Action, More};
use crate::quorum::Voter;
use crate::store::Store;
use heapless::Deque;
use outrider_hal::{BlockOp, BlockRequest, Completion, Instant, Tag};

/// The maximum number of I/O retries for each commit.
pub(super) const RETRIES_MAX: u32 = 64;
/// The flush before a resignation. The voter's tags lie between the store's and this.
const TAG_FLUSH: Tag = Tag(Store::TAGS + Voter::TAGS);
const TAG_EPOCH: Tag = Tag(TAG_FLUSH.0 + 1);
/// The first tag of the local compaction's writes.
const TAG_COMPACTION: Tag = Tag(TAG_EPOCH.0 + 1);
const _: () = assert!(TAG_COMPACTION.0.checked_add(LocalCompaction::TAGS).is_some());

/// The device I/O of a term.
#[derive(Default)]
pub(super) struct Transfers<'m> {
    /// Incomplete requests of the store and the local compaction, the epoch write and the last
    /// flush.
    pub(super) in_flight: u32,
    /// Failed reads and writes that wait to be retried.
    retries: Deque<Completion<'m>, 16>,
    /// The retries allowed until the next commit is confirmed.
    pub(super) retries_left: u32,
    /// Something was written since the term began.
    pub(super) has_written: bool,
}

impl<'m> Server<'m> {
    /// Queues the next device and network actions.
    pub(super) fn step_actions(&mut self, now: Instant) -> More {
        while !self.actions.is_full() {
            let Some(action) = self.next_action(now) else { return More::No };
            assert!(self.actions.push_back(action).is_ok(), "capacity was checked");
        }
        // The driver must drain the queue first.
        More::Yes
    }

    fn next_action(&mut self, now: Instant) -> Option<Action<'m>> {
        if let Some(request) = self.voter.poll_request(now) {
            return Some(Action::Block(request));
        }
        if let Some(action) = self.poll_listening(now) {
            return Some(action);
        }
        if let Some((stream, _)) = self.sessions.poll_close() {
            return Some(Action::Close(stream));
        }
        if let Some(stream) = self.net.poll_close() {
            return Some(Action::Close(stream));
        }
        if !self.is_in_term() || !self.voter.may_act(now) {
            return None;
        }
        if let Some(Completion { tag, op, .. }) = self.transfers.retries.pop_front() {
            return Some(Action::Block(BlockRequest { tag, op }));
        }
        let request = self.poll_epoch_write(now).map(|op| BlockRequest { tag: TAG_EPOCH, op });
        let request = request.or_else(|| self.store.poll_request());
        let request =
            request.or_else(|| self.leader.compactions.local.poll_request(TAG_COMPACTION))?;
        self.transfers.in_flight += 1;
        self.transfers.has_written |= matches!(request.op, BlockOp::Write(..));
        Some(Action::Block(request))
    }

    /// Handles an I/O completion.
    pub(super) fn on_completed(&mut self, now: Instant, done: Completion<'m>) {
        if done.tag == TAG_FLUSH {
            self.transfers.in_flight -= 1;
            self.on_flushed(now, &done);
        } else if done.tag == TAG_EPOCH {
            self.transfers.in_flight -= 1;
            self.on_epoch_written(now, done);
        } else if (Store::TAGS..TAG_FLUSH.0).contains(&done.tag.0) {
            self.voter.handle_completion(now, done);
        } else if done.result.is_err()
            && !matches!(done.op, BlockOp::Flush)
            && self.is_in_term()
            && self.transfers.retries_left > 0
            && !self.transfers.retries.is_full()
        {
            self.transfers.retries_left -= 1;
            assert!(self.transfers.retries.push_back(done).is_ok(), "capacity was checked");
        } else {
            self.on_transferred(done);
        }
    }

    /// Delivers the final result of a request of the store or the local compaction.
    fn on_transferred(&mut self, done: Completion<'m>) {
        self.transfers.in_flight -= 1;
        match done.tag >= TAG_COMPACTION {
            true => self.leader.compactions.local.handle_completion(TAG_COMPACTION, done),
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
        if self.actions.push_back(Action::Block(request)).is_ok() {
            self.transfers.in_flight += 1;
        }
    }

    fn on_flushed(&mut self, now: Instant, done: &Completion<'m>) {
        let is_flushed = done.result.is_ok();
        self.phase = Phase::Ending { is_flushed };
        if !is_flushed {
            self.timers.set(now, Timer::Flush);
        }
    }
}
