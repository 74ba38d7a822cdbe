//! Trimming: the mount borrows free extents, discards them and returns them.
//!
//! ```text
//!          sends Trim          extents are lent          submits a piece
//!   Idle -------------> Asked ------------------> Lent -----------------> Discarding
//!    ^                    | nothing is lent,       | ^                        |
//!    |                    | or the term ended      | +------- completed ------+
//!    +--------------------+------------------------+ no piece is left
//! ```
//!
//! A *pass* repeats this over a range of the volume, for a program or in the background.
//!
//! # Invariants
//!
//! * Only extents of the last answer are discarded, only under the lease, and not during a freeze.
//! * Every request returns the last loan, so none is sent while a discard is in flight, and nothing
//!   of that loan is discarded afterwards. The farewell waits for the discard too.
//! * A loan is returned even if its pass is interrupted or fails.
//! * One discard is in flight at most, and its size follows the time that the last one took. A slow
//!   device therefore still serves the leader's lease renewals.
//! * A discard covers whole [units](DiscardUnit) of the device.

pub(super) mod discard_unit;

use super::Violation;
use super::commit::Commit;
use super::conditions::{Conditions, Lifecycle};
use super::config::MountConfig;
use super::counters::Counters;
use super::engine::Engine;
use super::link::Link;
use super::orphans::Orphans;
use super::space::FREEING_MAX;
use crate::client::op::{OpError, Reply, RequestId};
use crate::format::BLOCK_BYTES;
use crate::format::extent::Extent;
use crate::format::wire::message::{ClientRequest, TRIM_EXTENTS_MAX, TrimLoan, TrimRequest};
use crate::format::wire::{ErrorCode, Kind};
use crate::mutant;
use crate::node::Next;
use core::time::Duration;
use discard_unit::DiscardUnit;
use heapless::Deque;
use outrider_hal::{BlockOp, Completion, Instant, IoError};

/// Bounds of a piece, in blocks: 1 MiB to 128 MiB. All sizes are powers of two, before they are
/// rounded to whole units.
const PIECE_MIN: u64 = 1 << 8;
const PIECE_MAX: u64 = 1 << 15;
const PIECE_FIRST: u64 = 1 << 12;
/// A background pass.
const RECENT: TrimRequest = TrimRequest { min_blocks: 16, is_recent: true, ..TrimRequest::ALL };
/// The delay before the next background pass, or the next attempt to return a loan, after a
/// failure.
const FAILURE_DELAY: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Idle,
    Asked,
    Lent,
    /// A piece was submitted at this time.
    Discarding(Instant),
}

#[derive(Debug, Clone, Copy)]
struct Pass {
    /// The range that is still to be borrowed.
    rest: TrimRequest,
    /// The program's request; `None` in the background.
    id: Option<RequestId>,
    discarded: u64,
}

impl Pass {
    /// A pass that borrows no extent shorter than a unit.
    fn new(range: TrimRequest, id: Option<RequestId>, unit: DiscardUnit) -> Pass {
        let rest = TrimRequest { min_blocks: range.min_blocks.max(unit.blocks()), ..range };
        Pass { rest, id, discarded: 0 }
    }
}

/// The part of a mount that trims.
#[derive(Debug)]
pub(super) struct Trimmer {
    stage: Stage,
    pass: Option<Pass>,
    /// A program's pass that has not begun, and until when it waits for the mount's own frees.
    waiting: Option<(Pass, Instant)>,
    answer: Option<(RequestId, Result<Reply, OpError>)>,
    /// The part of the loan that is still to be discarded.
    lent: Deque<Extent, TRIM_EXTENTS_MAX>,
    /// The leader may have a loan on record.
    may_hold: bool,
    piece: u64,
    unit: DiscardUnit,
    /// No request is sent before this time.
    retry_at: Instant,
    /// The time of the next background pass.
    background_at: Instant,
    /// The time between background passes, if there are any.
    interval: Option<Duration>,
    /// The delay after the leader was busy.
    retry: Duration,
    /// A discard that takes longer halves the next piece.
    slow: Duration,
}

impl Trimmer {
    pub(super) fn new(config: &MountConfig) -> Trimmer {
        Trimmer {
            stage: Stage::Idle,
            pass: None,
            waiting: None,
            answer: None,
            lent: Deque::new(),
            may_hold: false,
            piece: PIECE_FIRST,
            unit: config.discard_unit,
            retry_at: Instant(0),
            background_at: Instant(0),
            interval: config.timing.discard,
            retry: config.timing.retry,
            slow: Duration::from_millis(config.quorum.lease_ms.into()) / 10,
        }
    }

    /// The answer to a program's request.
    pub(super) fn poll_answer(&mut self) -> Option<(RequestId, Result<Reply, OpError>)> {
        self.answer.take()
    }

    /// Ends the pass, with the bytes that it has discarded or with an error.
    fn end_pass(&mut self, error: Option<OpError>) {
        self.lent.clear();
        if let Some(Pass { id: Some(id), discarded, .. }) = self.pass.take() {
            let bytes = Reply::Offset(discarded.saturating_mul(BLOCK_BYTES as u64));
            self.answer = Some((id, error.map_or(Ok(bytes), Err)));
        }
    }

    fn fail(&mut self, now: Instant, error: OpError) {
        self.end_pass(Some(error));
        self.background_at = now.plus(FAILURE_DELAY);
    }

    /// Interrupts a program's request, if it is a trim.
    pub(super) fn interrupt(&mut self, id: RequestId) {
        if self.waiting.take_if(|(pass, _)| pass.id == Some(id)).is_some() {
            self.answer = Some((id, Err(OpError::Interrupted)));
        } else if self.pass.is_some_and(|pass| pass.id == Some(id)) {
            self.end_pass(Some(OpError::Interrupted));
        }
    }

    /// Returns the loan as soon as possible. The pass continues with what was not discarded.
    pub(super) fn handle_recall(&mut self) {
        if let (Some(pass), Some(first)) = (&mut self.pass, self.lent.front()) {
            pass.rest.from = first.start();
        }
        self.lent.clear();
    }

    /// The session is new, so a request in flight is never answered.
    pub(super) fn handle_new_leader(&mut self) {
        if self.stage == Stage::Asked {
            self.stage = Stage::Idle;
        }
    }

    /// Handles the leader's answer.
    pub(super) fn handle_loan(
        &mut self,
        now: Instant,
        loan: &TrimLoan<'_>,
    ) -> Result<(), Violation> {
        if self.stage != Stage::Asked {
            return Ok(());
        }
        (self.stage, self.may_hold) = (Stage::Idle, !loan.extents.is_empty());
        let Some(pass) = &mut self.pass else { return Ok(()) };
        let TrimRequest { from, end, .. } = pass.rest;
        if !loan.extents.iter().all(|extent| from <= extent.start() && extent.end() <= end) {
            self.end_pass(Some(OpError::Io));
            return Err(Violation);
        }
        pass.rest.from = loan.next;
        if self.may_hold {
            self.stage = Stage::Lent;
            for extent in loan.extents.iter().filter_map(|extent| self.unit.within(*extent)) {
                self.lent.push_back(extent).expect("bounded by the message");
            }
        } else if loan.next >= end {
            self.end_pass(None);
        } else if loan.next <= from {
            // Another loan waits for space.
            self.retry_at = now.plus(self.retry);
        }
        Ok(())
    }

    /// The next piece to discard.
    fn next_piece(&mut self, now: Instant) -> Option<Extent> {
        let extent = self.lent.front_mut().filter(|_| self.stage == Stage::Lent)?;
        let blocks = self.unit.rest_of_piece(extent.start(), self.unit.round(self.piece));
        let piece;
        (piece, *extent) = extent.split(blocks);
        if extent.is_empty() {
            self.lent.pop_front();
        }
        self.stage = Stage::Discarding(now);
        mutant!(ReturnedWhileDiscarding if self.lent.is_empty() => self.stage = Stage::Idle);
        Some(piece)
    }

    /// Accepts a program's request. Its range is not empty, and the mount may write.
    pub(super) fn submit(
        &mut self,
        now: Instant,
        mount: Conditions,
        id: RequestId,
        range: TrimRequest,
    ) -> Result<(), OpError> {
        let is_running = self.pass.is_some_and(|pass| pass.id.is_some());
        match mount.lifecycle {
            _ if is_running || self.waiting.is_some() || self.answer.is_some() => {
                Err(OpError::Busy)
            }
            Lifecycle::Joining | Lifecycle::Mounted => {
                let pass = Pass::new(range, Some(id), self.unit);
                (self.waiting, self.retry_at) = (Some((pass, now.plus(FREEING_MAX))), now);
                Ok(())
            }
            Lifecycle::Leaving | Lifecycle::Left | Lifecycle::Evicted | Lifecycle::Refused => {
                Err(OpError::Io)
            }
        }
    }

    /// Whether a discard is in flight.
    pub(super) fn is_discarding(&self) -> bool {
        matches!(self.stage, Stage::Discarding(_))
    }

    /// Whether a trim is in progress, or its loan is not yet returned.
    pub(super) fn is_busy(&self) -> bool {
        self.pass.is_some() || self.waiting.is_some() || self.may_hold
    }

    /// Begins and ends passes, and sends the next request. A program's pass first waits for the
    /// mount's own frees.
    pub(super) fn step(
        &mut self,
        now: Instant,
        mount: Conditions,
        orphans: &mut Orphans,
        commit: &mut Commit,
        engine: &Engine<'_>,
        link: &mut Link<'_>,
    ) -> Next {
        if !matches!(mount.lifecycle, Lifecycle::Joining | Lifecycle::Mounted) {
            self.end_pass(Some(OpError::Io));
            self.pass = self.waiting.take().map(|(pass, _)| pass);
            self.end_pass(Some(OpError::Io));
        }
        if mount.is_preparing_reload && self.pass.is_some_and(|pass| pass.id.is_none()) {
            self.end_pass(None);
        }
        if self.stage == Stage::Lent && self.lent.is_empty() {
            self.stage = Stage::Idle;
        }
        if self.stage != Stage::Idle
            || !may_trim(mount)
            || !link.is_up()
            || !link.can_send(Kind::Trim)
        {
            return Next::Idle;
        }
        let next = match self.waiting {
            Some((_, until)) if now < until && orphans.is_freeing(mount, engine) => {
                orphans.expedite();
                commit.expedite_frees(until);
                Next::At(until)
            }
            Some(_) | None => self.begin_pass(now, mount),
        };
        next | self.send_request(now, link)
    }

    /// Begins the pass that is due. A program's replaces one in the background.
    fn begin_pass(&mut self, now: Instant, mount: Conditions) -> Next {
        if let Some((pass, _)) = self.waiting.take() {
            self.pass = Some(pass);
        }
        if let Some(interval) = self.interval
            && !mount.is_preparing_reload
            && self.pass.is_none()
        {
            if now < self.background_at {
                return Next::At(self.background_at);
            }
            self.pass = Some(Pass::new(RECENT, None, self.unit));
            self.background_at = now.plus(interval);
        }
        Next::Idle
    }

    /// Asks for the next loan, or returns the last one, if that is due.
    fn send_request(&mut self, now: Instant, link: &mut Link<'_>) -> Next {
        if self.pass.is_none() && !self.may_hold {
            return Next::Idle;
        }
        if now < self.retry_at {
            return Next::At(self.retry_at);
        }
        let request = self.pass.map_or(TrimRequest::RETURN, |pass| pass.rest);
        if link.send(&ClientRequest::Trim(request)) {
            (self.stage, self.may_hold) = (Stage::Asked, true);
        }
        Next::Idle
    }

    /// Handles the leader's refusal.
    pub(super) fn on_refused(&mut self, now: Instant, error: ErrorCode) {
        self.handle_new_leader();
        match error {
            ErrorCode::Busy => self.retry_at = now.plus(self.retry),
            ErrorCode::BadFeature => {
                self.may_hold = false;
                self.fail(now, OpError::NotSupported);
            }
            _ => {
                self.retry_at = now.plus(FAILURE_DELAY);
                self.fail(now, OpError::Io);
            }
        }
    }

    /// The next discard to submit.
    pub(super) fn poll_discard<'m>(
        &mut self,
        now: Instant,
        mount: Conditions,
    ) -> Option<BlockOp<'m>> {
        let piece = may_trim(mount).then(|| self.next_piece(now))??;
        Some(BlockOp::Discard(piece.start(), piece.len()))
    }

    /// Handles the completion of a discard.
    pub(super) fn on_discarded(
        &mut self,
        now: Instant,
        done: &Completion<'_>,
        counters: &mut Counters,
    ) {
        let (Stage::Discarding(since), BlockOp::Discard(_, blocks)) = (self.stage, &done.op) else {
            return;
        };
        self.stage = Stage::Lent;
        if now.since(since) > self.slow {
            self.piece = PIECE_MIN.max(self.piece / 2);
        } else if now.since(since) < self.slow / 4 && *blocks == self.unit.round(self.piece) {
            self.piece = PIECE_MAX.min(self.piece * 2);
        }
        match done.result {
            Ok(()) => {
                counters.blocks_discarded += blocks;
                self.pass.iter_mut().for_each(|pass| pass.discarded += blocks);
            }
            Err(error) => {
                counters.discards_failed += 1;
                let is_unsupported = error == IoError::Unsupported;
                self.fail(now, if is_unsupported { OpError::NotSupported } else { OpError::Io });
            }
        }
    }
}

/// Whether a pass may advance.
fn may_trim(mount: Conditions) -> bool {
    let may_write = mount.may_submit && !mount.is_read_only && !mount.is_freezing;
    mount.lifecycle == Lifecycle::Mounted && may_write
}
