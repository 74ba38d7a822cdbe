//! The completion of reads: verification, and the recovery of a bad block from other blocks.
//!
//! ```text
//!   read the block --bad--> btree node:  read the mirror ----------------------------> Clean
//!                      |
//!                      +--> item block:  wait for `sum` --> read the parity block -->
//!                                        read each other item block --> reconstruct -> Clean
//! ```
//!
//! # Invariants
//!
//! * A frame stays `Reading` during its recovery, and each read goes into its own buffer. A
//!   recovery therefore takes no other frame, evicts nothing and cannot deadlock with requests.
//! * One frame at a time owns `sum`. The owner always has a read queued or in flight, so each frame
//!   in `queue` gets its turn.
//! * Every input is verified against the same run ID or commit as the bad block. A recovered block
//!   is thus the one that the reference names, even if the reference is stale.
//! * A recovery ends at its first bad input, with the error of the block that was asked for.
//! * Nothing is written: the block stays bad on the device.

use super::{Cache, Frame, FrameId, Pins, State};
use crate::arena::{Arena, ArenaFull};
use crate::error::{Corruption, Error, Stop};
use crate::format::RunId;
use crate::format::bad_block::{BadBlock, Cause};
use crate::format::block::{ExpectedHeader, Magic, Volume, open, seal};
use crate::format::btree::{self, BlockRef};
use crate::format::parity::{self, Stripe};
use crate::format::run::{Filter, Index, Items, RunBlock};
use crate::list::List;
use crate::mutant;
use outrider_hal::{Block, BlockNo, BlockResult, IoError};

/// The blocks from which a frame's block can be recovered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Redundancy {
    None,
    /// The next block is a copy.
    Mirror,
    /// The block is part of a [`Stripe`] with these fields.
    Parity {
        item_blocks: u16,
        parity_index: u16,
    },
}

/// The reason why a read failed. Smaller than an [`Error`], because every frame has room for one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    Corrupt(Corruption),
    Io(IoError),
}

impl Failure {
    fn error(self, blkno: BlockNo) -> Error {
        match self {
            Failure::Corrupt(what) => Error::Corrupt { blkno, what },
            Failure::Io(error) => Error::Io { blkno, error },
        }
    }

    fn cause(self) -> Cause {
        match self {
            Failure::Corrupt(what) => Cause::Corrupt(what),
            Failure::Io(_) => Cause::Unreadable,
        }
    }
}

/// The state of the recovery from parity.
pub(super) struct Recovery<'m> {
    /// The XOR of the blocks that `owner` has read.
    sum: &'m mut Block,
    owner: Option<FrameId>,
    /// Number of blocks in `sum`.
    inputs: u16,
    /// Frames that wait for `sum`.
    queue: List,
}

impl<'m> Recovery<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<Option<Recovery<'m>>, ArenaFull> {
        let sum = arena.one(Block::ZERO)?;
        Ok(sum.map(|sum| Recovery { sum, owner: None, inputs: 0, queue: List::EMPTY }))
    }

    /// Forgets all frames.
    pub(super) fn clear(&mut self) {
        (self.owner, self.queue) = (None, List::EMPTY);
    }
}

impl Frame<'_> {
    fn run_block(&self) -> RunBlock {
        RunBlock { blkno: self.at.blkno(), run: RunId(self.at.seq()), index: self.index }
    }

    fn stripe(&self) -> Option<Stripe> {
        let Redundancy::Parity { item_blocks, parity_index } = self.redundancy else { return None };
        let start = BlockNo(self.at.blkno().0 - u64::from(self.index));
        Some(Stripe { run: RunId(self.at.seq()), start, item_blocks, parity_index })
    }
}

/// The next input for the recovery of item block `bad`, after `inputs` others. The parity block is
/// first and the successors of `bad` follow: if the run was freed and its space reused, one of
/// these is likely to end the recovery early.
fn input(stripe: &Stripe, bad: u32, inputs: u16) -> RunBlock {
    match inputs {
        0 => stripe.parity(),
        _ => stripe.items((bad as u16 + inputs) % stripe.item_blocks),
    }
}

impl<'m> Cache<'m> {
    /// Like [`get_run`](Self::get_run), for an item block. If the block is bad and its run has a
    /// `stripe`, it is recomputed from the run's other blocks.
    pub fn get_items(
        &mut self,
        at: &RunBlock,
        stripe: Option<Stripe>,
        pins: &mut Pins<'_>,
    ) -> Result<FrameId, Stop> {
        let redundancy = stripe.map_or(Redundancy::None, |stripe| {
            assert!(stripe.items(at.index as u16) == *at, "a block of another run");
            let Stripe { item_blocks, parity_index, .. } = stripe;
            Redundancy::Parity { item_blocks, parity_index }
        });
        self.obtain(BlockRef::new(at.blkno, at.run.0), Magic::RunItems, at.index, redundancy, pins)
    }

    /// Like [`get`](Self::get), for the mirror of the btree node `at`. There is no fallback.
    pub fn get_mirror(&mut self, at: BlockRef, pins: &mut Pins<'_>) -> Result<FrameId, Stop> {
        let mirror = BlockRef::new(at.blkno().plus(1), at.seq());
        self.obtain(mirror, Magic::Btree, 0, Redundancy::None, pins)
    }

    /// If the block in this frame was recovered, returns the error of reading the block itself.
    #[must_use]
    pub fn recovered_from(&self, id: FrameId) -> Option<Error> {
        let frame = &self.frames[id.0 as usize];
        let failure = frame.failure.filter(|_| frame.state != State::Dirty)?;
        Some(failure.error(frame.at.blkno()))
    }

    /// Returns the next block that a request asked for and that was corrupt or unreadable. A block
    /// is queued at most once, and is returned again if a later read fails too.
    ///
    /// The block is bad only if the newest root still refers to it. Otherwise it may have been
    /// reused, even if it was recovered: the blocks around it can be reused later.
    pub fn poll_bad_block(&mut self) -> Option<BadBlock> {
        self.bad_blocks.poll()
    }

    /// Whether a read of this block has failed recently. A reader that can do without the block
    /// saves a read, which may take seconds on a failing device.
    #[must_use]
    pub fn is_known_bad(&self, at: &RunBlock) -> bool {
        self.bad_blocks.contains(at.blkno, at.run.0)
    }

    /// The volume whose blocks are cached.
    #[must_use]
    pub fn volume(&self) -> &Volume {
        &self.volume
    }

    fn recovery(&mut self) -> &mut Recovery<'m> {
        self.recovery.as_mut().expect("the sum was carved")
    }

    /// The address of the next read into a frame.
    pub(super) fn read_address(&mut self, id: FrameId) -> BlockNo {
        let inputs = self.recovery().inputs;
        let frame = &self.frames[id.0 as usize];
        match (frame.failure, frame.stripe()) {
            (None, _) => frame.at.blkno(),
            (Some(_), None) => frame.at.blkno().plus(1),
            (Some(_), Some(stripe)) => input(&stripe, frame.index, inputs).blkno,
        }
    }

    /// Handles the completion of a read into a frame that is `Reading`.
    pub(super) fn on_read(&mut self, id: FrameId, result: BlockResult) {
        let frame = &self.frames[id.0 as usize];
        match (frame.failure, frame.stripe()) {
            (None, _) => self.on_block_read(id, result),
            (Some(_), _) if result.is_err() => self.end_read(id, false),
            (Some(_), None) => self.on_mirror_read(id),
            (Some(_), Some(stripe)) => self.on_input_read(id, &stripe),
        }
    }

    fn on_block_read(&mut self, id: FrameId, result: BlockResult) {
        let frame = &mut self.frames[id.0 as usize];
        frame.failure = match result {
            Ok(()) => verify(frame, frame.at.blkno(), &self.volume).err().map(Failure::Corrupt),
            Err(error) => Some(Failure::Io(error)),
        };
        match (frame.failure, frame.redundancy) {
            (None, _) => self.end_read(id, true),
            (Some(_), Redundancy::None) => self.end_read(id, false),
            (Some(_), Redundancy::Mirror) => self.transfers.push_back(self.frames, id.0),
            (Some(_), Redundancy::Parity { .. }) => {
                let recovery = self.recovery.as_mut().expect("the sum was carved");
                recovery.queue.push_back(self.frames, id.0);
                self.start_recovery();
            }
        }
    }

    fn on_mirror_read(&mut self, id: FrameId) {
        let frame = &mut self.frames[id.0 as usize];
        let (blkno, seq) = (frame.at.blkno(), frame.at.seq());
        let is_valid = verify(frame, blkno.plus(1), &self.volume).is_ok();
        if is_valid {
            let block = frame.buffer.as_deref_mut().expect("the transfer has ended");
            seal(block, &self.volume, frame.magic, blkno, seq);
        }
        self.end_read(id, is_valid);
    }

    /// Gives `sum` to the next frame in the queue, unless it has an owner.
    fn start_recovery(&mut self) {
        let recovery = self.recovery.as_mut().expect("the sum was carved");
        if recovery.owner.is_none()
            && let Some(index) = recovery.queue.pop_front(self.frames)
        {
            (recovery.owner, recovery.inputs) = (Some(FrameId(index)), 0);
            recovery.sum.0.fill(0);
            self.transfers.push_back(self.frames, index);
        }
    }

    fn on_input_read(&mut self, id: FrameId, stripe: &Stripe) {
        let recovery = self.recovery.as_mut().expect("the sum was carved");
        let frame = &mut self.frames[id.0 as usize];
        let (bad, volume) = (frame.run_block(), &self.volume);
        let block = frame.buffer.as_deref_mut().expect("the transfer has ended");
        let verdict = match recovery.inputs {
            0 => parity::verify(block, volume, stripe),
            inputs => Items::open(block, volume, &input(stripe, bad.index, inputs)).map(drop),
        };
        mutant!(RecoveryInputUnverified => let verdict = Ok(()));
        if verdict.is_err() {
            return self.end_read(id, false);
        }
        parity::accumulate(recovery.sum, block);
        recovery.inputs += 1;
        if recovery.inputs < stripe.item_blocks {
            return self.transfers.push_back(self.frames, id.0);
        }
        block.0.copy_from_slice(&recovery.sum.0);
        let is_valid = parity::reconstruct(block, volume, &bad).is_ok();
        self.end_read(id, is_valid);
    }

    /// Passes `sum` on if this frame owns it.
    pub(super) fn leave_recovery(&mut self, id: FrameId) {
        if self.recovery().owner.take_if(|owner| *owner == id).is_some() {
            self.start_recovery();
        }
    }

    /// Ends a frame's reads and wakes its waiters. `is_valid` says whether it holds its block.
    fn end_read(&mut self, id: FrameId, is_valid: bool) {
        self.leave_recovery(id);
        let Frame { at, magic: kind, failure, pins, .. } = self.frames[id.0 as usize];
        // A failed prefetch is not reported: no recovery was tried, and a request will read again.
        if let Some(failure) = failure.filter(|_| is_valid || pins > 0) {
            let is_derived = matches!(kind, Magic::RunIndex | Magic::RunFilter | Magic::RunParity);
            let (blkno, seq, cause) = (at.blkno(), at.seq(), failure.cause());
            let is_recovered = is_valid || is_derived;
            self.bad_blocks.add(BadBlock { blkno, kind, seq, cause, is_recovered });
        }
        if is_valid {
            self.mark_clean(id);
        } else {
            self.hash_remove(id);
            self.vacate(id);
        }
        let failure = failure.filter(|_| !is_valid);
        self.wake_waiters(id, failure.map(|failure| (at, failure.error(at.blkno()))));
    }
}

/// Verifies the block that was just read into a frame from `blkno`.
fn verify(frame: &Frame<'_>, blkno: BlockNo, volume: &Volume) -> Result<(), Corruption> {
    let block = frame.buffer.as_deref().expect("the transfer has ended");
    let expected = ExpectedHeader { magic: frame.magic, blkno, seq: Some(frame.at.seq()) };
    match frame.magic {
        Magic::Btree => open(block, volume, &expected).and_then(|()| btree::parse(block)),
        Magic::RunItems => Items::open(block, volume, &frame.run_block()).map(drop),
        Magic::RunIndex => Index::open(block, volume, &frame.run_block()).map(drop),
        Magic::RunFilter => Filter::open(block, volume, &frame.run_block()).map(drop),
        Magic::RunParity => parity::open(block, volume, &frame.run_block()).map(drop),
        Magic::Super
        | Magic::Quorum
        | Magic::Root
        | Magic::JournalEntry
        | Magic::EvictionEpoch
        | Magic::Admin => open(block, volume, &expected),
    }
}
