//! What the server asks of the device and the network, and what comes back from the device.
//!
//! # Invariants
//!
//! * Nothing is submitted for the store or a merge unless the voter says that the server may act,
//!   asked with the time of this very step.
//! * What failed is submitted again, [`RETRIES_MAX`] times in a commit. A flush never is: it would
//!   not tell that what the one before it lost is there.
//! * A term's last flush comes when nothing of it is with the device any more.
//!
//! What this module deliberately doesn't know: what is read and written.

use super::compaction::local::Merger;
use super::timers::Timer;
use super::{Phase, Server};
use crate::node::{Action, More};
use crate::quorum::Voter;
use crate::store::Store;
use heapless::Deque;
use outrider_hal::{BlockOp, BlockRequest, Completion, Instant, Tag};

/// Transfers submitted again, after they failed, for each commit.
pub(super) const RETRIES_MAX: u32 = 64;
/// The flush before a resignation. The voter's tags lie between the store's and this.
const TAG_FLUSH: Tag = Tag(Store::TAGS + Voter::TAGS);
const TAG_BULLETIN: Tag = Tag(TAG_FLUSH.0 + 1);
/// Tags of the merge's writes begin here.
const TAG_MERGE: Tag = Tag(TAG_BULLETIN.0 + 1);
const _: () = assert!(TAG_MERGE.0.checked_add(Merger::TAGS).is_some());

/// What a term has with the device.
#[derive(Default)]
pub(super) struct Transfers<'m> {
    /// Requests of the store and the merge, and the last flush, that have not completed.
    pub(super) in_flight: u32,
    /// Reads and writes that failed, and are to be submitted again.
    retries: Deque<Completion<'m>, 16>,
    /// How many more may be, until the next commit is confirmed.
    pub(super) retries_left: u32,
    /// Something was written since the term began.
    pub(super) has_written: bool,
}

impl<'m> Server<'m> {
    /// Decides what is submitted, closed and listened at.
    pub(super) fn step_actions(&mut self, now: Instant) -> More {
        while !self.actions.is_full() {
            let Some(action) = self.next_action(now) else { return More::No };
            assert!(self.actions.push_back(action).is_ok(), "room was looked for");
        }
        // The driver takes these first.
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
        if let Some(stream) = self.closes.pop_front() {
            return Some(Action::Close(stream));
        }
        if !self.is_in_office() || !self.voter.may_act(now) {
            return None;
        }
        if let Some(Completion { tag, op, .. }) = self.transfers.retries.pop_front() {
            return Some(Action::Block(BlockRequest { tag, op }));
        }
        let request = self.poll_bulletin(now).map(|op| BlockRequest { tag: TAG_BULLETIN, op });
        let request = request.or_else(|| self.store.poll_request());
        let request = request.or_else(|| self.office.merger.poll_request(TAG_MERGE))?;
        self.transfers.in_flight += 1;
        self.transfers.has_written |= matches!(request.op, BlockOp::Write(..));
        Some(Action::Block(request))
    }

    /// The device has done something, or failed to.
    pub(super) fn on_completed(&mut self, now: Instant, done: Completion<'m>) {
        if done.tag == TAG_FLUSH {
            self.transfers.in_flight -= 1;
            self.on_flushed(now, &done);
        } else if done.tag == TAG_BULLETIN {
            self.transfers.in_flight -= 1;
            self.on_bulletin(now, done);
        } else if (Store::TAGS..TAG_FLUSH.0).contains(&done.tag.0) {
            self.voter.handle_completion(now, done);
        } else if done.result.is_err()
            && !matches!(done.op, BlockOp::Flush)
            && self.is_in_office()
            && self.transfers.retries_left > 0
            && !self.transfers.retries.is_full()
        {
            self.transfers.retries_left -= 1;
            assert!(self.transfers.retries.push_back(done).is_ok(), "it is not full");
        } else {
            self.on_transferred(done);
        }
    }

    /// A transfer of the store, or a write of the merge, has ended for good.
    fn on_transferred(&mut self, done: Completion<'m>) {
        self.transfers.in_flight -= 1;
        match done.tag >= TAG_MERGE {
            true => self.office.merger.handle_completion(TAG_MERGE, done),
            false => self.store.handle_completion(done),
        }
    }

    /// What failed isn't tried again: the term is over.
    pub(super) fn give_up_retries(&mut self) {
        while let Some(failed) = self.transfers.retries.pop_front() {
            self.on_transferred(failed);
        }
    }

    /// Submits the last flush of a term, if there is room.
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
