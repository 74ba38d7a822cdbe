//! Partial-block zeroing, by read-modify-write on the device.
//!
//! ```text
//!   Idle --begin--> ToRead --> Reading --> ToWrite --> Writing --> Ended --poll_ended--> Idle
//!                                 |                       |          ^
//!                                 +-------- failed -------+----------+
//! ```
//!
//! # Invariants
//!
//! * No other I/O touches the block meanwhile: the operation holds the inode's lock, and excludes
//!   other local operations from the inode.

use crate::arena::{Arena, ArenaFull};
use crate::client::mount::slots::{self, Slots};
use crate::client::op::{IoRange, Place};
use crate::format::BLOCK_BYTES;
use crate::lock::client::LockClient;
use core::ops::Range;
use outrider_hal::{Block, BlockNo, BlockOp, BlockRequest, Completion, Tag};

#[derive(Debug, Clone, PartialEq, Eq)]
enum Stage {
    Idle,
    ToRead,
    Reading,
    ToWrite,
    Writing,
    Ended(bool),
}

struct Job<'m> {
    stage: Stage,
    /// The operation's slot.
    slot: usize,
    blkno: BlockNo,
    bytes: Range<usize>,
    block: Option<&'m mut Block>,
}

/// The zeroing jobs, each with a block buffer.
pub(crate) struct Zeroing<'m> {
    jobs: &'m mut [Job<'m>],
}

impl<'m> Zeroing<'m> {
    /// Allocates `count` jobs, which use as many tags from 0 on.
    pub(crate) fn carve(arena: &mut Arena<'m>, count: u32) -> Result<Zeroing<'m>, ArenaFull> {
        let mut blocks = arena.slice(count, |_| Block::ZERO)?.iter_mut();
        let jobs = arena.slice(count, |_| Job {
            stage: Stage::Idle,
            slot: 0,
            blkno: BlockNo(0),
            bytes: 0..0,
            block: blocks.next(),
        })?;
        Ok(Zeroing { jobs })
    }

    /// Whether a job is free.
    fn has_room(&self) -> bool {
        self.jobs.iter().any(|job| job.stage == Stage::Idle)
    }

    /// Starts to zero a range within one block. A job must be free.
    fn begin(&mut self, slot: usize, io_range: &IoRange) {
        let idle = self.jobs.iter_mut().find(|job| job.stage == Stage::Idle);
        let job = idle.expect("has_room was checked");
        let start = (io_range.at % BLOCK_BYTES as u64) as usize;
        job.slot = slot;
        job.bytes = start..start + io_range.len as usize;
        match io_range.place {
            Place::Blocks(blkno) if job.bytes.end <= BLOCK_BYTES => {
                job.blkno = blkno;
                job.stage = Stage::ToRead;
            }
            Place::Blocks(_) | Place::Unwritten(_) | Place::Hole => {
                unreachable!("a zeroed range lies within one data block")
            }
        }
    }

    /// The next request to submit.
    pub(crate) fn poll_request(&mut self) -> Option<BlockRequest<'m>> {
        let due = |job: &Job<'_>| matches!(job.stage, Stage::ToRead | Stage::ToWrite);
        let index = self.jobs.iter().position(due)?;
        let job = &mut self.jobs[index];
        let block = job.block.take()?;
        let op = if job.stage == Stage::ToRead {
            job.stage = Stage::Reading;
            BlockOp::Read(job.blkno, block)
        } else {
            job.stage = Stage::Writing;
            BlockOp::Write(job.blkno, block)
        };
        Some(BlockRequest { tag: Tag(index as u64), op })
    }

    /// Handles the completion of one of its requests.
    pub(crate) fn handle_completion(&mut self, done: Completion<'m>) {
        let job = &mut self.jobs[done.tag.0 as usize];
        let ok = done.result.is_ok();
        match done.op {
            BlockOp::Read(_, block) => {
                block.0[job.bytes.clone()].fill(0);
                job.block = Some(block);
                job.stage = if ok { Stage::ToWrite } else { Stage::Ended(false) };
            }
            BlockOp::Write(_, block) => {
                job.block = Some(block);
                job.stage = Stage::Ended(ok);
            }
            BlockOp::Flush | BlockOp::Discard(..) => unreachable!("zeroing reads and writes"),
        }
    }

    /// Fails the jobs whose next request has not been submitted, since none will be.
    pub(crate) fn abandon(&mut self) {
        for job in self.jobs.iter_mut() {
            match job.stage {
                Stage::ToRead | Stage::ToWrite => job.stage = Stage::Ended(false),
                Stage::Idle | Stage::Reading | Stage::Writing | Stage::Ended(_) => {}
            }
        }
    }

    /// Number of block requests in flight.
    pub(crate) fn in_flight(&self) -> usize {
        let is_in_flight = |job: &&Job<'_>| matches!(job.stage, Stage::Reading | Stage::Writing);
        self.jobs.iter().filter(is_in_flight).count()
    }

    /// A finished job: the operation's slot, and whether it succeeded.
    fn poll_ended(&mut self) -> Option<(usize, bool)> {
        self.jobs.iter_mut().find_map(|job| match job.stage {
            Stage::Ended(ok) => {
                job.stage = Stage::Idle;
                Some((job.slot, ok))
            }
            Stage::Idle | Stage::ToRead | Stage::Reading | Stage::ToWrite | Stage::Writing => None,
        })
    }

    /// Starts the zeroings that operations wait for.
    pub(crate) fn step(&mut self, slots: &mut Slots<'_>, locks: &mut LockClient<'_>) {
        self.wake_ended(slots, locks);
        while self.has_room()
            && let Some(at) = slots.next_to_zero()
            && let Some(io_range) = slots.body(at).zero.take()
        {
            self.begin(at, &io_range);
        }
    }

    /// Wakes the operations whose zeroing has succeeded or failed.
    pub(crate) fn wake_ended(&mut self, slots: &mut Slots<'_>, locks: &mut LockClient<'_>) {
        while let Some((at, ok)) = self.poll_ended() {
            locks.invalidate_copies();
            slots.body(at).task.transferred(ok);
            slots.set_stage(at, slots::Stage::Ready);
        }
    }
}
