//! The device check before each write of the own block: verifies that the device still holds the
//! volume. If the super block is bad, [`super_copies`](super::super_copies) decides. It also reads
//! the own block, for [`reverts`](super::reverts).
//!
//! # Invariants
//!
//! * These two and the [head](crate::format::head) blocks are read in parallel, so a check usually
//!   takes as long as one read. Any further requests are made one at a time.
//! * A failed read is no evidence that the volume was replaced.

use super::super_copies::{Context, Expected, Step, SuperCopies};
use crate::arena::{Arena, ArenaFull};
use crate::format::head::{HEAD_BLKNOS, Head};
use crate::format::layout::SUPER_BLKNO;
use outrider_hal::{Block, BlockNo, BlockOp, BlockResult, Completion, Instant};

/// Number of parallel reads in a device check, and of its buffers.
pub(super) const READS: usize = HEAD_BLKNOS.len() + 2;
/// The buffers for the evidence, the spare, the primary and the own block.
const EVIDENCE: usize = 0;
const SPARE: usize = 1;
const PRIMARY: usize = 2;
const OWN: usize = 3;

/// The state of a device check, reused for each check.
pub(super) struct DeviceCheck<'m> {
    /// The buffers; `None` while in flight.
    blocks: [Option<&'m mut Block>; READS],
    /// The results of the parallel reads.
    results: [BlockResult; READS],
    /// Number of parallel reads submitted.
    sent: usize,
    /// The step that follows the parallel reads, once they have completed.
    step: Option<Step>,
    context: Context,
    head: Head,
    is_head_taken: bool,
    pub(super) copies: SuperCopies,
}

impl<'m> DeviceCheck<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<DeviceCheck<'m>, ArenaFull> {
        let mut blocks = arena.slice(READS as u32, |_| Block::ZERO)?.iter_mut();
        Ok(DeviceCheck {
            blocks: core::array::from_fn(|_| blocks.next()),
            results: [Ok(()); READS],
            sent: READS,
            step: None,
            context: Context { is_leader: false, fixed: [BlockNo(0); 3] },
            head: Head::default(),
            is_head_taken: false,
            copies: SuperCopies::new(),
        })
    }

    pub(super) fn begin(&mut self, context: Context) {
        (self.sent, self.step, self.context, self.is_head_taken) = (0, None, context, false);
    }

    /// Returns true if [`poll_request`](Self::poll_request) would return a request.
    pub(super) fn has_requests(&self) -> bool {
        self.sent < READS || self.step.is_some() && self.is_idle()
    }

    /// The own block as the last check has read it, if it could.
    pub(super) fn own_block(&self) -> Option<&Block> {
        self.blocks[OWN].as_deref().filter(|_| self.results[OWN].is_ok())
    }

    /// Whether the last check has reached the device.
    pub(super) fn has_read_any(&self) -> bool {
        self.results.iter().any(Result::is_ok)
    }

    fn is_idle(&self) -> bool {
        self.blocks.iter().all(Option::is_some)
    }

    /// Ends the check if its next request is a write that is no longer allowed, and returns true.
    pub(super) fn skip_write(
        &mut self,
        now: Instant,
        expected: &Expected,
        may_write: bool,
    ) -> bool {
        let Some(Step::Write(target)) = self.step.filter(|_| self.is_idle()) else { return false };
        let has_source = self.blocks[source_of(target)].is_some();
        let skips = !(may_write && has_source && self.copies.is_evidence_fresh(now, expected));
        if skips {
            self.step = None;
        }
        skips
    }

    /// Returns the next request and the index of its buffer.
    pub(super) fn poll_request(&mut self, expected: &Expected) -> Option<(u64, BlockOp<'m>)> {
        if !self.has_requests() {
            return None;
        }
        let (nth, blkno) = match self.step {
            None => {
                self.sent += 1;
                let [own, ..] = self.context.fixed;
                (self.sent - 1, [HEAD_BLKNOS[0], HEAD_BLKNOS[1], SUPER_BLKNO, own][self.sent - 1])
            }
            Some(Step::Spare) => (SPARE, expected.spare),
            Some(Step::Evidence(nth)) => (EVIDENCE, self.context.evidence(nth)?),
            Some(Step::Write(target)) => (source_of(target), target),
            Some(Step::Done { .. }) => unreachable!("the last step is not stored"),
        };
        let block = self.blocks[nth].take().expect("the buffer's previous request has completed");
        if let Some(Step::Write(_)) = self.step {
            expected.reseal(block, blkno);
            return Some((nth as u64, BlockOp::Write(blkno, block)));
        }
        Some((nth as u64, BlockOp::Read(blkno, block)))
    }

    /// Handles a completion. After the last one, returns whether the volume is gone from the
    /// device.
    pub(super) fn handle_completion(
        &mut self,
        now: Instant,
        nth: u64,
        done: Completion<'m>,
        expected: &Expected,
    ) -> Option<bool> {
        let (BlockOp::Read(blkno, block) | BlockOp::Write(blkno, block)) = done.op else {
            unreachable!("a device check does not flush")
        };
        let (nth, result) = (nth as usize, done.result);
        let next = match self.step {
            None => {
                self.results[nth] = result;
                self.is_head_taken |=
                    result.is_ok() && nth < PRIMARY && self.head.shows_reuse(blkno, block);
                None
            }
            Some(Step::Spare) => Some(self.copies.on_spare(now, expected, (block, result))),
            Some(Step::Evidence(nth)) => {
                let read = (blkno, &*block, result);
                Some(self.copies.on_evidence(nth, expected, &self.context, &mut self.head, read))
            }
            Some(Step::Write(_)) => Some(self.copies.on_written(result)),
            Some(Step::Done { .. }) => unreachable!("the last step is not stored"),
        };
        self.blocks[nth] = Some(block);
        match next.or_else(|| self.after_parallel_reads(now, expected))? {
            Step::Done { is_gone } => {
                self.step = None;
                Some(is_gone)
            }
            step @ (Step::Spare | Step::Evidence(_) | Step::Write(_)) => {
                self.step = Some(step);
                None
            }
        }
    }

    /// The step after the parallel reads; `None` until all have completed.
    fn after_parallel_reads(&mut self, now: Instant, expected: &Expected) -> Option<Step> {
        if self.sent < READS || !self.is_idle() {
            return None;
        }
        // If every read fails, the path to the device is at fault, not the super block.
        if self.is_head_taken || self.results[..OWN].iter().all(Result::is_err) {
            return Some(Step::Done { is_gone: self.is_head_taken });
        }
        let primary = (self.blocks[PRIMARY].as_deref()?, self.results[PRIMARY]);
        Some(self.copies.on_primary(now, expected, &self.context, primary))
    }
}

/// The buffer with the good copy from which the one at `target` is rewritten.
fn source_of(target: BlockNo) -> usize {
    if target == SUPER_BLKNO { SPARE } else { PRIMARY }
}
