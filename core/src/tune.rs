//! Offline reconfiguration of a volume.
//!
//! ```text
//!   Records ------------> Spare ------------> Publish ------> Forget -----------> Done
//!   mark fenced voters    the spare super     the super       clear confirmed
//!   as Stopped            block               block           commits, if asked
//!   flush                 flush               flush           flush
//! ```
//!
//! # Invariants
//!
//! * The super block is written after its spare, and only its first sector differs between
//!   versions. An interruption therefore leaves entirely the old or the new configuration.
//! * Commits are forgotten only once the super block is durable, because it may
//!   [close the volume](may_be_reused).
//! * The spare is never older than the super block, so repairing the super block from the spare
//!   never restores a configuration that nodes have already left.
//! * The block of each fenced voter is set to [`State::Stopped`] before the configuration changes.
//!   That is accurate whether or not the change completes, and it leaves no claim behind from a
//!   voter that is removed.
//! * Each configuration has a new `cluster_key`, so nodes with different configurations can never
//!   connect. This covers a server that was about to start and a client that was waiting for one.
//! * Any I/O error ends the operation. Nothing is retried, and no further write is issued.
//!
//! The caller must ensure that the volume is not in use.

use crate::arena::{Arena, ArenaFull};
use crate::error::{Corruption, Error};
use crate::format::layout::{QUORUM_BLKNO, SUPER_BLKNO, spare_blkno};
use crate::format::quorum::{HostId, Incarnation, SLOTS, Slot, SlotRecord, State, seq_after};
use crate::format::super_block::{Changes, Super};
use crate::format::{Block, BlockNo, CommitNo, Term};
use crate::mutant;
use crate::node::{More, OnDevice};
use crate::quorum::ManualFence;
use heapless::Vec;
use outrider_hal::{BlockOp, BlockRequest, Completion, Tag};

/// The reason why a quorum slot prevents a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// The slot's last voter did not shut down cleanly and is not known to be fenced.
    Unfenced {
        /// The slot.
        slot: Slot,
        /// The voter's incarnation.
        incarnation: Incarnation,
        /// The voter's last published state.
        state: State,
    },
    /// The slot's block is corrupt, so its last voter is unknown.
    Corrupt(Slot, Corruption),
}

/// Returns the record that must be written to a slot before the change, if any. `parsed` is the
/// slot's parsed block, `here` a host on which no voter of this slot is still running, and
/// `fences` the operator's manual fences.
pub fn stopped_record(
    slot: Slot,
    parsed: Result<Option<SlotRecord>, Corruption>,
    here: HostId,
    fences: &[ManualFence],
) -> Result<Option<SlotRecord>, Obstacle> {
    let all_fenced = fences.contains(&ManualFence::All);
    let last = match parsed {
        Ok(None) => return Ok(None),
        Ok(Some(last)) => last,
        Err(_) if all_fenced => return Ok(None),
        Err(what) => return Err(Obstacle::Corrupt(slot, what)),
    };
    if last.state == State::Stopped {
        return Ok(None);
    }
    let proven = last.host == here || fences.contains(&ManualFence::Incarnation(last.incarnation));
    if !proven && !all_fenced {
        let SlotRecord { incarnation, state, .. } = last;
        return Err(Obstacle::Unfenced { slot, incarnation, state });
    }
    let stopped = State::Stopped;
    let seq = seq_after(last.seq);
    Ok(Some(SlotRecord { seq, state: stopped, term: last.held, endpoint: None, ..last }))
}

/// Returns a stopped voter's record with its confirmed commit cleared. The next leader then
/// continues from the newest remaining root, which may still have client records, so `vacant` is
/// cleared too.
#[must_use]
pub fn forget_commits(stopped: SlotRecord) -> SlotRecord {
    let seq = seq_after(stopped.seq);
    SlotRecord { seq, confirmed: (Term::NONE, CommitNo(0)), vacant: false, ..stopped }
}

/// Whether blocks of the root with this rank may have been reused on the way to the `confirmed`
/// commit. A commit reuses no block that the previous root refers to.
#[must_use]
pub fn may_be_reused(root: (Term, CommitNo), confirmed: (Term, CommitNo)) -> bool {
    root < confirmed && confirmed.1.0.checked_sub(root.1.0) != Some(1)
}

/// The state machine that changes a volume's configuration.
pub struct Tune<'m> {
    new: Super,
    /// The records to write to quorum blocks before the super block.
    records: Vec<SlotRecord, SLOTS>,
    /// The records to write after it.
    forgetting: Vec<SlotRecord, SLOTS>,
    /// The index of the next request.
    next: usize,
    buffer: Option<&'m mut Block>,
    in_flight: bool,
    outcome: Option<Result<(), Error>>,
}

/// The I/O requests of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step<'a> {
    Record(&'a SlotRecord),
    Spare,
    Publish,
    Flush,
    Done,
}

impl<'m> Tune<'m> {
    /// Carves the state machine. `records` are written first, and `key` is the new, random cluster
    /// key. The inner result is an error if the new configuration is invalid.
    pub fn carve(
        arena: &mut Arena<'m>,
        volume: &Super,
        changes: &Changes,
        key: [u8; 32],
        records: [Option<SlotRecord>; SLOTS],
    ) -> Result<Result<Tune<'m>, Corruption>, ArenaFull> {
        let buffer = arena.slice(1, |_| Block::ZERO)?.first_mut();
        let (next, in_flight, outcome) = (0, false, None);
        let (records, forgetting) = (records.into_iter().flatten().collect(), Vec::new());
        let new = volume.changed(changes, key);
        Ok(new.map(|new| Tune { new, records, forgetting, next, buffer, in_flight, outcome }))
    }

    /// Also [forgets](forget_commits) the commits of these records, which are those of the slots
    /// once all are stopped. Call it before the first request.
    pub fn forget(&mut self, stopped: [Option<SlotRecord>; SLOTS]) {
        self.forgetting = stopped.into_iter().flatten().map(forget_commits).collect();
        mutant!(ForgetBeforeClosed => self.records = core::mem::take(&mut self.forgetting));
    }

    /// Returns the result once, after the operation has ended.
    pub fn poll_outcome(&mut self) -> Option<Result<(), Error>> {
        self.outcome.take()
    }

    /// The new super block.
    #[must_use]
    pub fn volume(&self) -> &Super {
        &self.new
    }

    fn step_at(&self, index: usize) -> Step<'_> {
        match index.checked_sub(self.records.len()) {
            None => Step::Record(&self.records[index]),
            Some(0 | 2 | 4) => Step::Flush,
            Some(1) => Step::Spare,
            Some(3) => Step::Publish,
            Some(later) => match self.forgetting.get(later - 5) {
                Some(record) => Step::Record(record),
                None if later > 5 && later - 5 == self.forgetting.len() => Step::Flush,
                None => Step::Done,
            },
        }
    }

    fn write(&mut self, blkno: BlockNo, fill: impl FnOnce(&Tune<'m>, &mut Block)) -> BlockOp<'m> {
        let buffer = self.buffer.take().expect("one request at a time");
        fill(self, buffer);
        BlockOp::Write(blkno, buffer)
    }
}

impl<'m> OnDevice<'m> for Tune<'m> {
    fn step(&mut self) -> More {
        More::No
    }

    fn poll_request(&mut self) -> Option<BlockRequest<'m>> {
        if self.in_flight {
            return None;
        }
        let volume = self.new.volume();
        let op = match self.step_at(self.next) {
            Step::Record(&record) => {
                let blkno = record.slot.blkno(QUORUM_BLKNO);
                self.write(blkno, |_, block| record.emit(block, &volume, QUORUM_BLKNO))
            }
            Step::Spare => {
                let blkno = spare_blkno(self.new.blocks());
                self.write(blkno, |at, block| at.new.seal(block, blkno))
            }
            Step::Publish => self.write(SUPER_BLKNO, |at, block| at.new.seal(block, SUPER_BLKNO)),
            Step::Flush => BlockOp::Flush,
            Step::Done => return None,
        };
        self.in_flight = true;
        self.next += 1;
        Some(BlockRequest { tag: Tag(self.next as u64), op })
    }

    fn on_completed(&mut self, done: Completion<'m>) {
        self.in_flight = false;
        let blkno = match done.op {
            BlockOp::Read(blkno, buffer) | BlockOp::Write(blkno, buffer) => {
                self.buffer = Some(buffer);
                blkno
            }
            BlockOp::Flush => SUPER_BLKNO,
            BlockOp::Discard(..) => unreachable!("tune issues no discards"),
        };
        if let Err(error) = done.result {
            self.next = usize::MAX;
            self.outcome = Some(Err(Error::Io { blkno, error }));
        } else if self.step_at(self.next) == Step::Done {
            self.outcome = Some(Ok(()));
        }
    }
}

#[cfg(test)]
mod tests;
