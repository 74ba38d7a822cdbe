//! The journal's write path: four device round trips per entry, two of them flushes.
//!
//! ```text
//!        stage_entry      write_entry
//! Idle -------------> Staged --------> Run ---> Flush ---> Entry ---> Seal ---> Idle
//!   |                                                                  ^ |       ^
//!   +-------------------------- flush_data ----------------------------+ +-Copy--+
//! ```
//!
//! # The eviction epoch block
//!
//! A client may be unaware of its eviction if its clock stopped, or if it was wrongly declared
//! fenced. So the leader writes the [eviction epoch block](EvictionEpoch) and then reads the
//! journal, while the client writes its entry and then reads that block. At least one of them sees
//! the other's write. No clock is involved.
//!
//! # Invariants
//!
//! * An entry is submitted after a flush that covers its run and the data of all writes that were
//!   acknowledged before it was cut.
//! * An entry is durable after a second flush, provided that the eviction epoch block, read after
//!   the entry was written, is unchanged.
//! * A value of that block is trusted only after a server has committed a request that the client
//!   made after reading it: the journal's loan, or the transaction that follows a failure here.
//! * A value that announces a copy is taken from the copy. Its write has then completed, and cannot
//!   be repeated over a later value.
//! * The writer never retries. After a failure the transaction makes the changes durable.

use super::Counters;
use super::stack::RUN_BLOCKS_MAX;
use crate::arena::{Arena, ArenaFull};
use crate::client::fs::Synced;
use crate::client::run_blocks::{RunBlocks, TAG_WRITES};
use crate::format::block::Volume;
use crate::format::journal::{EvictionEpoch, EvictionEpochBlock, JournalEntry, JournalOwner};
use crate::format::layout::{EVICTION_EPOCH_BLKNO, EVICTION_EPOCH_COPY_BLKNO};
use crate::format::{Block, BlockNo};
use crate::mutant;
use outrider_hal::{BlockOp, BlockRequest, Completion, Tag};
use zerocopy::FromBytes;

const TAG_FLUSH: Tag = Tag(0);
/// Tag of the entry's write, and of the eviction epoch block's read.
const TAG_BLOCK: Tag = Tag(TAG_WRITES + RUN_BLOCKS_MAX as u64);

/// The entry is not known to be durable.
#[derive(Debug, Clone, Copy)]
pub(super) struct Failed;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The eviction epoch block is being read for the first time.
    Starting,
    /// Its copy is being read after that.
    StartingCopy,
    Idle,
    /// An entry is staged, but no sync has needed it yet.
    Staged,
    /// The entry's run is being written.
    Run,
    /// The run and the file data are being flushed.
    Flush,
    /// The entry is being written.
    Entry,
    /// The entry is being flushed while the eviction epoch block is read.
    Seal,
    /// That block has changed, so the entry has failed. The block's copy is being read.
    Copy,
}

/// The state machine that writes one entry at a time.
pub(super) struct Writer<'m> {
    volume: Volume,
    phase: Phase,
    /// Requests of this phase that were submitted, and that have completed.
    submitted: u32,
    completed: u32,
    has_failed: bool,
    /// This phase has read a new eviction epoch that announces a copy.
    is_copy_due: bool,
    pub(super) run: RunBlocks<'m>,
    /// Buffer for the entry, then for the eviction epoch block. `None` while in flight.
    block: Option<&'m mut Block>,
    blkno: BlockNo,
    /// The edits that are durable if this write succeeds.
    goal: Synced,
    /// The eviction epoch that is trusted. Compared as raw bytes, since it may never have been
    /// written.
    eviction_epoch: Option<EvictionEpoch>,
    pub(super) counters: Counters,
}

impl<'m> Writer<'m> {
    pub(super) const TAGS: u64 = TAG_BLOCK.0 + 1;

    pub(super) fn carve(
        arena: &mut Arena<'m>,
        volume: Volume,
        is_wanted: bool,
    ) -> Result<Writer<'m>, ArenaFull> {
        Ok(Writer {
            volume,
            phase: if is_wanted { Phase::Starting } else { Phase::Idle },
            submitted: 0,
            completed: 0,
            has_failed: false,
            is_copy_due: false,
            // Finishing a run needs one extra block.
            run: RunBlocks::carve(arena, RUN_BLOCKS_MAX + 1)?,
            block: arena.one(Block::ZERO)?,
            blkno: BlockNo(0),
            goal: Synced::default(),
            eviction_epoch: None,
            counters: Counters::default(),
        })
    }

    pub(super) fn eviction_epoch(&self) -> Option<EvictionEpoch> {
        self.eviction_epoch
    }

    /// Takes the eviction epoch block from a predecessor, instead of the first read.
    pub(super) fn continue_with(&mut self, eviction_epoch: Option<EvictionEpoch>) {
        self.eviction_epoch = eviction_epoch;
        self.enter(Phase::Idle);
    }

    pub(super) fn is_ready(&self) -> bool {
        !matches!(self.phase, Phase::Starting | Phase::StartingCopy)
    }

    pub(super) fn is_writing(&self) -> bool {
        self.is_ready() && !matches!(self.phase, Phase::Idle | Phase::Staged)
    }

    pub(super) fn has_entry(&self) -> bool {
        self.phase == Phase::Staged
    }

    pub(super) fn in_flight(&self) -> u32 {
        self.submitted - self.completed
    }

    /// Stages an entry that covers `edits` edits. Its new run is in `run`.
    pub(super) fn stage_entry(
        &mut self,
        entry: &JournalEntry<'_>,
        blkno: BlockNo,
        author: &JournalOwner,
        edits: u64,
    ) {
        assert_eq!(self.phase, Phase::Idle);
        entry.seal(self.block.as_mut().expect("no I/O in flight"), &self.volume, blkno, author);
        (self.phase, self.blkno, self.goal) = (Phase::Staged, blkno, Synced::both(edits));
    }

    /// Discards the staged entry, if any.
    pub(super) fn drop_entry(&mut self) {
        if self.has_entry() {
            self.run.clear();
            self.phase = Phase::Idle;
        }
    }

    pub(super) fn write_entry(&mut self) {
        self.enter(Phase::Run);
    }

    pub(super) fn flush_data(&mut self, edits: u64) {
        self.goal = Synced { all: 0, data: edits };
        self.enter(Phase::Seal);
    }

    pub(super) fn handle_failed_flush(&mut self) {
        self.has_failed = true;
    }

    fn enter(&mut self, phase: Phase) {
        (self.phase, self.submitted, self.completed, self.has_failed) = (phase, 0, 0, false);
        self.is_copy_due = false;
    }

    /// The number of requests in this phase.
    fn requests(&self) -> u32 {
        mutant!(LoggedBeforeFlush if matches!(self.phase, Phase::Seal) => return 1);
        match self.phase {
            Phase::Idle | Phase::Staged => 0,
            Phase::Starting | Phase::StartingCopy | Phase::Flush | Phase::Entry | Phase::Copy => 1,
            Phase::Run => self.run.len as u32,
            Phase::Seal => 2,
        }
    }

    pub(super) fn poll_request(&mut self) -> Option<BlockRequest<'m>> {
        if self.submitted == self.requests() {
            return None;
        }
        let of_block = |op| BlockRequest { tag: TAG_BLOCK, op };
        let request = match (self.phase, self.submitted) {
            (Phase::Idle | Phase::Staged, _) => return None,
            (Phase::Run, _) => self.run.poll()?,
            (Phase::Entry, _) => of_block(BlockOp::Write(self.blkno, self.block.take()?)),
            (Phase::Starting, _) | (Phase::Seal, 0) => {
                of_block(BlockOp::Read(EVICTION_EPOCH_BLKNO, self.block.take()?))
            }
            (Phase::StartingCopy | Phase::Copy, _) => {
                of_block(BlockOp::Read(EVICTION_EPOCH_COPY_BLKNO, self.block.take()?))
            }
            (Phase::Flush | Phase::Seal, _) => BlockRequest { tag: TAG_FLUSH, op: BlockOp::Flush },
        };
        self.submitted += 1;
        Some(request)
    }

    /// Handles a completion. Returns the outcome if it ends the write.
    pub(super) fn handle_completion(
        &mut self,
        done: Completion<'m>,
    ) -> Option<Result<Synced, Failed>> {
        self.record_completion(done);
        if self.completed < self.requests() {
            return None;
        }
        let (next, outcome) = match self.phase {
            Phase::Starting if self.is_copy_due => (Phase::StartingCopy, None),
            Phase::Starting | Phase::StartingCopy => (Phase::Idle, None),
            Phase::Seal if self.is_copy_due && self.has_failed => (Phase::Copy, None),
            Phase::Copy => (Phase::Idle, Some(Err(Failed))),
            _ if self.has_failed => (Phase::Idle, Some(Err(Failed))),
            Phase::Run => (Phase::Flush, None),
            Phase::Flush => (Phase::Entry, None),
            Phase::Entry => (Phase::Seal, None),
            Phase::Seal => (Phase::Idle, Some(Ok(self.goal))),
            Phase::Idle | Phase::Staged => unreachable!("no request was submitted"),
        };
        mutant!(EntryBeforeFlush if matches!(next, Phase::Flush) => let next = Phase::Entry);
        match outcome {
            Some(Ok(synced)) => self.counters.entries += u64::from(synced.all > 0),
            Some(Err(Failed)) => self.counters.failures += 1,
            None => {}
        }
        self.run.clear();
        self.enter(next);
        outcome
    }

    fn record_completion(&mut self, Completion { tag, op, result }: Completion<'m>) {
        self.completed += 1;
        self.has_failed |= result.is_err();
        match op {
            BlockOp::Flush => self.counters.flushes += 1,
            BlockOp::Discard(..) => unreachable!("a journal issues no discards"),
            BlockOp::Write(_, block) => {
                self.counters.blocks += 1;
                match tag {
                    TAG_BLOCK => self.block = Some(block),
                    Tag(_) => drop(self.run.handle(tag, block, result.is_ok())),
                }
            }
            BlockOp::Read(blkno, block) => {
                let (read, _) = EvictionEpochBlock::read_from_prefix(&block.0).expect("it fits");
                mutant!(EvictionEpochIgnored => self.eviction_epoch = Some(read.epoch));
                if result.is_ok() && self.eviction_epoch != Some(read.epoch) {
                    self.has_failed = true;
                    self.is_copy_due = blkno == EVICTION_EPOCH_BLKNO && read.has_copy != 0;
                    if !self.is_copy_due {
                        self.eviction_epoch = Some(read.epoch);
                    }
                }
                self.block = Some(block);
            }
        }
    }
}
