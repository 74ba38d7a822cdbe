//! The copying of file data from one place on the device to another.
//!
//! A relocation serves no single request, so the platform has no buffer for it. The mount reads and
//! writes the blocks itself, a batch at a time. It keeps the sums of what it has read, from which
//! the relocation makes checksums. For that it can also read blocks without copying them.
//!
//! ```text
//!   flush, if the platform has writes in flight --> read --> read again --> write --> next batch
//! ```
//!
//! # Invariants
//!
//! * A block is written only as two reads in a row have given it. In a doubt, no checksum would
//!   tell a wrong read.
//! * The platform's earlier writes precede the reads.
//! * It has an outcome only when no request is in flight.

use super::PIECE_BLOCKS;
use crate::arena::{Arena, ArenaFull};
use crate::client::fs::data::BLOCK;
use crate::format::checksums::block_sum;
use crate::format::extent::Extent;
use crate::format::key::FileBlock;
use crate::format::{Block, BlockNo};
use crate::mutant;
use core::ops::Range;
use outrider_hal::{BlockOp, BlockRequest, Completion, Tag};

/// The most blocks in a batch.
pub(in crate::client) const BATCH_MAX: u32 = 64;
/// A block counts as unreadable after this many reads.
const READS_MAX: u8 = 5;

/// How a copy has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Copied {
    All,
    /// This block cannot be read.
    Unreadable(FileBlock),
    /// A write or the flush has failed.
    Failed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Flush,
    /// The reads of a batch, which each of its blocks has had this many times.
    Read(u8),
    Write,
    Ended(Copied),
}

/// Blocks of a file, within one aligned piece.
#[derive(Debug, Clone, Copy)]
pub(super) struct Source {
    pub(super) first: FileBlock,
    pub(super) blocks: Extent,
    /// The size of the file. Bytes past it count in no sum.
    pub(super) size: u64,
}

#[derive(Debug, Clone, Copy)]
struct Copy {
    from: Source,
    /// `None` if the blocks are only read.
    to: Option<BlockNo>,
    /// The blocks before the batch.
    done: u64,
    phase: Phase,
    /// The first block of the batch that the phase has not submitted.
    next: usize,
    has_failed: bool,
}

/// One block of a batch.
struct Buffer<'m> {
    /// `None` while a request has it.
    block: Option<&'m mut Block>,
    /// The checksum of its last read, if that has succeeded.
    sum: Option<u32>,
    is_confirmed: bool,
}

/// See the module.
pub(in crate::client) struct Copier<'m> {
    buffers: &'m mut [Buffer<'m>],
    copy: Option<Copy>,
    in_flight: u32,
    /// The sum of each block of the piece that it has read, and otherwise 0.
    sums: &'m mut [u32],
}

impl<'m> Copier<'m> {
    /// The number of tags that its requests use.
    pub(in crate::client) const TAGS: u64 = BATCH_MAX as u64;

    /// Reserves the buffers for batches of this many blocks.
    pub(super) fn carve(arena: &mut Arena<'m>, blocks: u32) -> Result<Copier<'m>, ArenaFull> {
        let count = blocks.clamp(1, BATCH_MAX);
        let mut blocks = arena.slice(count, |_| Block::ZERO)?.iter_mut();
        let buffer = |_| Buffer { block: blocks.next(), sum: None, is_confirmed: false };
        let buffers = arena.slice(count, buffer)?;
        let sums = arena.slice(PIECE_BLOCKS as u32, |_| 0)?;
        Ok(Copier { buffers, copy: None, in_flight: 0, sums })
    }

    /// Begins a copy, and forgets all sums.
    pub(super) fn begin_copy(&mut self, from: Source, to: BlockNo) {
        self.sums.fill(0);
        self.begin(from, Some(to));
    }

    /// Begins to read further blocks of the same piece.
    pub(super) fn begin_reading(&mut self, from: Source) {
        self.begin(from, None);
    }

    fn begin(&mut self, from: Source, to: Option<BlockNo>) {
        assert!(self.in_flight == 0, "only a failed mount abandons a copy");
        assert!(from.first.0 % PIECE_BLOCKS + from.blocks.len() <= PIECE_BLOCKS, "it is one piece");
        let phase = Phase::Flush;
        self.copy = Some(Copy { from, to, done: 0, phase, next: 0, has_failed: false });
    }

    /// The sums of these blocks of the piece.
    pub(super) fn sums(&self, blocks: &Range<u64>) -> &[u32] {
        &self.sums[(blocks.start % PIECE_BLOCKS) as usize..][..(blocks.end - blocks.start) as usize]
    }

    /// How the last copy has ended; `None` while it is in progress.
    pub(super) fn outcome(&self) -> Option<Copied> {
        match self.copy?.phase {
            Phase::Ended(copied) => Some(copied),
            Phase::Flush | Phase::Read(_) | Phase::Write => None,
        }
    }

    /// Forgets the copy. Its requests in flight still complete.
    pub(super) fn end(&mut self) {
        self.copy = None;
    }

    /// Whether a task that waits for it can go on.
    pub(in crate::client) fn has_outcome(&self) -> bool {
        self.outcome().is_some()
    }

    pub(in crate::client) fn in_flight(&self) -> u32 {
        self.in_flight
    }

    /// The next request.
    pub(in crate::client) fn poll_request(
        &mut self,
        has_write_behind: bool,
    ) -> Option<BlockRequest<'m>> {
        if self.copy?.phase == Phase::Flush && self.in_flight == 0 {
            if has_write_behind {
                self.in_flight += 1;
                return Some(BlockRequest { tag: Tag(0), op: BlockOp::Flush });
            }
            self.end_phase();
        }

        let index = self.next_index()?;
        let copy = self.copy.as_mut()?;
        let block = self.buffers[index].block.take().expect("a phase submits a block once");
        let skip = copy.done + index as u64;
        let op = match copy.to.filter(|_| copy.phase == Phase::Write) {
            Some(to) => BlockOp::Write(to.plus(skip), block),
            None => BlockOp::Read(copy.from.blocks.start().plus(skip), block),
        };
        copy.next = index + 1;
        self.in_flight += 1;
        Some(BlockRequest { tag: Tag(index as u64), op })
    }

    /// The next block that the phase has to submit.
    fn next_index(&self) -> Option<usize> {
        let copy = self.copy?;
        let mut rest = copy.next..self.batch_len(&copy);
        match copy.phase {
            Phase::Read(_) => rest.find(|index| !self.buffers[*index].is_confirmed),
            Phase::Write => rest.next(),
            Phase::Flush | Phase::Ended(_) => None,
        }
    }

    fn batch_len(&self, copy: &Copy) -> usize {
        (copy.from.blocks.len() - copy.done).min(self.buffers.len() as u64) as usize
    }

    pub(in crate::client) fn handle_completion(&mut self, done: Completion<'m>) {
        let buffer = &mut self.buffers[done.tag.0 as usize];
        let is_read = matches!(done.op, BlockOp::Read(..));
        if let BlockOp::Read(_, block) | BlockOp::Write(_, block) = done.op {
            let sum = (is_read && done.result.is_ok()).then(|| block_sum(0, &block.0));
            let is_confirmed = sum.is_some() && sum == buffer.sum;
            mutant!(RelocatedFromOneRead => let is_confirmed = sum.is_some());
            *buffer = Buffer { block: Some(block), sum, is_confirmed };
        }
        self.in_flight -= 1;

        if let Some(copy) = &mut self.copy {
            copy.has_failed |= !is_read && done.result.is_err();
            if self.in_flight == 0 && self.next_index().is_none() {
                self.end_phase();
            }
        }
    }

    /// Begins what follows a phase whose requests have all completed.
    fn end_phase(&mut self) {
        let Some(mut copy) = self.copy else { return };
        let len = self.batch_len(&copy);
        let unconfirmed = self.buffers[..len].iter().position(|buffer| !buffer.is_confirmed);

        let mut ended = copy.phase;
        if matches!(ended, Phase::Read(_)) && unconfirmed.is_none() {
            self.keep_sums(&copy);
            // Such a batch has nothing to write.
            if copy.to.is_none() {
                ended = Phase::Write;
            }
        }
        if ended == Phase::Write {
            copy.done += len as u64;
        }

        copy.phase = match (ended, unconfirmed) {
            _ if copy.has_failed => Phase::Ended(Copied::Failed),
            _ if copy.done == copy.from.blocks.len() => Phase::Ended(Copied::All),
            (Phase::Flush | Phase::Write, _) => {
                self.buffers.iter_mut().for_each(|it| (it.sum, it.is_confirmed) = (None, false));
                Phase::Read(1)
            }
            (Phase::Read(_), None) => Phase::Write,
            (Phase::Read(READS_MAX), Some(index)) => {
                let block = FileBlock(copy.from.first.0 + copy.done + index as u64);
                Phase::Ended(Copied::Unreadable(block))
            }
            (Phase::Read(reads), Some(_)) => Phase::Read(reads + 1),
            (Phase::Ended(_), _) => unreachable!("it has no requests"),
        };
        self.copy = Some(Copy { next: 0, ..copy });
    }

    /// Keeps the sums of a batch whose reads are all confirmed.
    fn keep_sums(&mut self, copy: &Copy) {
        let batch = &self.buffers[..self.batch_len(copy)];
        for (buffer, number) in batch.iter().zip(copy.from.first.0 + copy.done..) {
            let block = buffer.block.as_ref().expect("no request is in flight");
            self.sums[(number % PIECE_BLOCKS) as usize] =
                match copy.from.size.saturating_sub(number * BLOCK) {
                    BLOCK.. => buffer.sum.expect("it is confirmed"),
                    counted => block_sum(0, &block.0[..counted as usize]),
                };
        }
    }
}
