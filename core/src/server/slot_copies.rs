//! The leader's reads and writes of [state with two copies for each slot](SlotCopies).
//!
//! ```text
//!   load:  read both copies of each slot, and keep the newest
//!   store: write the first copy --> flush --> write the second copy --> flush
//! ```
//!
//! # Invariants
//!
//! * A load fails if both copies of a slot are unreadable: they may have been the newest.
//! * The second copy is written after the flush of the first, so a crash tears at most one.
//! * The state changes only while no load or store is in progress, so both copies are equal.
//! * A failed flush ends the term: it may have reported the loss of a commit's write.

use super::config::ServerConfig;
use crate::arena::{Arena, ArenaFull};
use crate::error::Error;
use crate::format::Term;
use crate::format::quorum::Slot;
use crate::format::slot_copies::{LostSlots, SlotCopies, is_intact};
use crate::format::wire::ErrorCode;
use outrider_hal::{Block, BlockNo, BlockOp, Completion};

/// The next I/O. `copy` is 0 or 1, and `has_other` says that the first copy was read or written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Idle,
    Read { slot: usize, copy: usize, has_other: bool },
    Write { copy: usize, has_other: bool },
    Flush { copy: usize },
    Ended(Result<(), ErrorCode>),
}

/// The leader's copy of a state in memory.
pub(super) struct Copies<'m, S> {
    state: &'m mut [S],
    step: Step,
    is_loaded: bool,
    /// The slots of which the load in progress has read no intact copy.
    lost_slots: LostSlots,
    /// This leader has flushed the state as it is. What it has only read may not be durable.
    is_durable: bool,
    block: Option<&'m mut Block>,
    is_in_flight: bool,
}

impl<'m, S: SlotCopies> Copies<'m, S> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<Self, ArenaFull> {
        Ok(Copies {
            state: arena.slice(1, |_| S::default())?,
            step: Step::Idle,
            is_loaded: false,
            lost_slots: LostSlots::default(),
            is_durable: false,
            block: arena.one(Block::ZERO)?,
            is_in_flight: false,
        })
    }

    /// Called at the end of a term. The next term begins after all I/O has completed.
    pub(super) fn reset(&mut self) {
        self.step = Step::Idle;
        self.is_loaded = false;
        self.is_durable = false;
    }

    pub(super) fn state(&self) -> &S {
        &self.state[0]
    }

    /// Applies `change`, which returns whether it has changed anything.
    pub(super) fn change(&mut self, change: impl FnOnce(&mut S) -> bool) {
        assert!(self.is_idle(), "the state is being read or written");
        self.is_durable &= !change(&mut self.state[0]);
    }

    pub(super) fn is_loaded(&self) -> bool {
        self.is_loaded
    }

    pub(super) fn is_durable(&self) -> bool {
        self.is_durable
    }

    /// Whether no load or store is in progress, and its result has been taken.
    pub(super) fn is_idle(&self) -> bool {
        self.step == Step::Idle && !self.is_in_flight
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.is_in_flight
    }

    pub(super) fn begin_load(&mut self) {
        assert!(self.is_idle() && !self.is_loaded, "a state is loaded once in a term");
        self.state[0] = S::default();
        self.lost_slots.fill(true);
        self.step = Step::Read { slot: 0, copy: 0, has_other: false };
    }

    /// Takes the state in memory for the newest, without reading any.
    pub(super) fn skip_load(&mut self) {
        self.is_loaded = true;
    }

    /// Begins to write the state as a new version.
    pub(super) fn begin_store(&mut self, term: Term) {
        assert!(self.is_idle() && self.is_loaded, "only the newest state may be replaced");
        self.state[0].version_mut().advance(term);
        self.step = Step::Write { copy: 0, has_other: false };
    }

    /// Gives up a load or a store between two of its requests.
    pub(super) fn cancel(&mut self) {
        self.step = Step::Idle;
    }

    /// The result of the load or the store, once it has ended.
    pub(super) fn poll_result(&mut self) -> Option<Result<(), ErrorCode>> {
        let Step::Ended(result) = self.step else { return None };
        self.step = Step::Idle;
        Some(result)
    }

    /// The next request for the device.
    pub(super) fn poll_request(&mut self, config: &ServerConfig) -> Option<BlockOp<'m>> {
        let op = match self.step {
            _ if self.is_in_flight => return None,
            Step::Idle | Step::Ended(_) => return None,
            Step::Read { slot, copy, .. } => {
                BlockOp::Read(S::copies(Slot::ALL[slot])[copy], self.block.take()?)
            }
            Step::Write { copy, .. } => {
                let blkno = S::copies(config.slot)[copy];
                let block = self.block.take()?;
                self.state[0].seal(block, &config.volume.volume(), blkno);
                BlockOp::Write(blkno, block)
            }
            Step::Flush { .. } => BlockOp::Flush,
        };
        self.is_in_flight = true;
        Some(op)
    }

    /// Handles the completion of that request. After an error the term must end.
    pub(super) fn handle_completion(
        &mut self,
        done: Completion<'m>,
        config: &ServerConfig,
    ) -> Result<(), Error> {
        assert!(core::mem::take(&mut self.is_in_flight), "a request is in flight");
        let is_ok = done.result.is_ok();
        if let BlockOp::Read(blkno, block) | BlockOp::Write(blkno, block) = done.op {
            if let (Step::Read { slot, .. }, true) = (self.step, is_ok) {
                let volume = config.volume.volume();
                self.state[0].keep_if_newer(block, &volume, blkno);
                self.lost_slots[slot] &= !is_intact(block, &volume, blkno);
            }
            self.block = Some(block);
        }

        self.step = match (self.step, done.result) {
            // The term has ended.
            (Step::Idle | Step::Ended(_), _) => self.step,
            (Step::Flush { .. }, Err(error)) => return Err(Error::Io { blkno: BlockNo(0), error }),
            (Step::Read { slot, copy: 0, .. }, _) => Step::Read { slot, copy: 1, has_other: is_ok },
            (Step::Write { copy: 0, .. }, Err(_)) => Step::Write { copy: 1, has_other: false },
            (
                Step::Read { has_other: false, .. } | Step::Write { has_other: false, .. },
                Err(_),
            ) => Step::Ended(Err(ErrorCode::Io)),
            (Step::Read { slot, .. }, _) if slot + 1 < Slot::ALL.len() => {
                Step::Read { slot: slot + 1, copy: 0, has_other: false }
            }
            (Step::Read { .. }, _) => {
                self.state[0].note_lost_slots(self.lost_slots);
                self.is_loaded = true;
                Step::Ended(Ok(()))
            }
            (Step::Write { copy, .. }, Ok(())) => Step::Flush { copy },
            (Step::Flush { copy: 0 }, Ok(())) => Step::Write { copy: 1, has_other: true },
            (Step::Flush { .. }, Ok(())) | (Step::Write { .. }, Err(_)) => {
                self.is_durable = true;
                Step::Ended(Ok(()))
            }
        };
        Ok(())
    }
}
