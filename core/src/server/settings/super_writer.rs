//! The leader's I/O on the spare super block.
//!
//! # Invariants
//!
//! * All leaders write the same bytes to a given block, and no such block is ever freed. So a late
//!   or repeated write is harmless.
//! * A failed flush ends the term: it may have reported the loss of a commit's write.

use crate::arena::{Arena, ArenaFull};
use crate::error::Error;
use crate::format::super_block::Super;
use outrider_hal::{Block, BlockNo, BlockOp, Completion};

/// A job, with the address of the spare super block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Job {
    /// Reads the block.
    Probe(BlockNo),
    /// Writes the spare.
    Spare(BlockNo),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Read(BlockNo),
    Write(BlockNo),
    Flush,
}

impl Job {
    fn step(self, number: u8) -> Option<Step> {
        match (self, number) {
            (Job::Probe(blkno), 0) => Some(Step::Read(blkno)),
            (Job::Spare(blkno), 0) => Some(Step::Write(blkno)),
            (Job::Spare(_), 1) => Some(Step::Flush),
            _ => None,
        }
    }
}

/// Runs one job at a time, with one request in flight.
pub(super) struct SuperWriter<'m> {
    block: Option<&'m mut Block>,
    /// The job, and the number of its next step.
    job: Option<(Job, u8)>,
    is_in_flight: bool,
}

impl<'m> SuperWriter<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<SuperWriter<'m>, ArenaFull> {
        Ok(SuperWriter { block: arena.one(Block::ZERO)?, job: None, is_in_flight: false })
    }

    pub(super) fn is_idle(&self) -> bool {
        self.job.is_none()
    }

    pub(super) fn begin(&mut self, job: Job) {
        self.job = Some((job, 0));
    }

    /// Drops the job at the end of a term. The next term begins after its request has completed.
    pub(super) fn cancel(&mut self) {
        self.job = None;
    }

    /// Returns the writer's next request.
    pub(super) fn poll_request(&mut self, volume: &Super) -> Option<BlockOp<'m>> {
        let (job, number) = self.job.filter(|_| !self.is_in_flight)?;
        let op = match job.step(number)? {
            Step::Flush => BlockOp::Flush,
            Step::Read(blkno) => BlockOp::Read(blkno, self.block.take()?),
            Step::Write(blkno) => {
                let block = self.block.take()?;
                volume.seal(block, blkno);
                BlockOp::Write(blkno, block)
            }
        };
        self.is_in_flight = true;
        Some(op)
    }

    /// Handles the completion of that request. Returns the job if it has ended, with the block at
    /// which it has failed.
    pub(super) fn handle_completion(
        &mut self,
        done: Completion<'m>,
    ) -> Result<Option<(Job, Option<BlockNo>)>, Error> {
        self.is_in_flight = false;
        let blkno = match done.op {
            BlockOp::Read(blkno, block) | BlockOp::Write(blkno, block) => {
                self.block = Some(block);
                Some(blkno)
            }
            _ => None,
        };
        let Some((job, number)) = self.job.take() else { return Ok(None) };
        match (done.result, blkno) {
            (Ok(()), _) if job.step(number + 1).is_some() => {
                self.job = Some((job, number + 1));
                Ok(None)
            }
            (Ok(()), _) => Ok(Some((job, None))),
            (Err(_), Some(blkno)) => Ok(Some((job, Some(blkno)))),
            (Err(error), None) => Err(Error::Io { blkno: BlockNo(0), error }),
        }
    }
}
