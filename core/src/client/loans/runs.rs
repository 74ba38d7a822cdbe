//! Allocation of lent blocks to the runs of a transaction.

use super::Loans;
use crate::client::budget::{DirtyBudget, Unassigned};
use crate::client::fs::pools::admission::Effect;
use crate::format::extent::Extent;
use crate::format::records::Pool;
use crate::format::run::SEGMENT_BLOCKS;
use crate::format::wire::message::RUNS_MAX;
use crate::format::{BlockNo, RunId};
use crate::mutant;
use heapless::Vec;

/// Blocks reserved for a run.
#[derive(Debug, Clone, Copy)]
pub(in crate::client) struct RunReservation {
    /// The extent, at most a segment long.
    pub(in crate::client) blocks: Extent,
    /// Number of filter blocks among them.
    pub(in crate::client) filter_blocks: usize,
    /// The run's id.
    pub(in crate::client) id: RunId,
}

impl Loans<'_> {
    /// The part of the dirty budget that one transaction can write with the available blocks and
    /// ids.
    pub(in crate::client) fn fitting(&mut self) -> DirtyBudget {
        let changes = self.runs.changes() + self.ids.changes();
        if self.fitting.1 != changes {
            self.fitting = (self.find_fitting(), changes);
        }
        self.fitting.0
    }

    /// Whether one transaction can write `dirty` with the available blocks and ids.
    pub(super) fn holds(&self, dirty: DirtyBudget) -> bool {
        fits(self.longest(), self.runs_max(), dirty.unassigned())
    }

    /// The number of runs that the next transaction can have. Each needs a run id, and the loan
    /// that brings more ids may wait at the server for as long as a compaction takes.
    fn runs_max(&self) -> usize {
        mutant!(DirtyWithoutRunIds => return RUNS_MAX);
        self.ids.count().min(RUNS_MAX as u64) as usize
    }

    fn find_fitting(&self) -> DirtyBudget {
        let (all, longest) = (self.limits.dirty, self.longest());
        // A binary search: `low` parts fit, `high` parts do not.
        let (mut low, mut high, mut parts) = (0, DirtyBudget::PARTS + 1, DirtyBudget::PARTS);
        while low + 1 < high {
            match fits(longest.clone(), self.runs_max(), all.parts(parts).unassigned()) {
                true => low = parts,
                false => high = parts,
            }
            parts = low.midpoint(high);
        }
        all.parts(low)
    }

    /// The lengths of the longest extents, ascending.
    fn longest(&self) -> Vec<u64, RUNS_MAX> {
        let mut longest = Vec::<u64, RUNS_MAX>::new();
        for len in self.runs.extents().iter().map(Extent::len) {
            let at = longest.partition_point(|other| *other < len);
            if !longest.is_full() {
                longest.insert(at, len).expect("it is not full");
            } else if at > 0 {
                longest[..at].rotate_left(1);
                longest[at - 1] = len;
            }
        }
        longest
    }

    /// Reserves blocks and ids for the runs of these items, in fill order, up to a transaction's
    /// number of runs. `None` if there are too few; more will then be requested.
    pub(in crate::client) fn reserve(
        &mut self,
        mut share: Unassigned,
    ) -> Option<Vec<RunReservation, RUNS_MAX>> {
        let mut pieces = Vec::new();
        while share.bytes > 0 {
            let piece = match pieces.is_full() {
                true => None,
                false => self.reserve_run(&mut share),
            };
            let Some(piece) = piece else {
                pieces.iter().for_each(|piece| self.release_unused(piece, 0, false));
                self.want_runs();
                return None;
            };
            pieces.push(piece).expect("it is not full");
        }
        (self.runs_lent, self.futile_loans, self.short.futile) = (false, 0, false);
        Some(pieces)
    }

    /// Records that a transaction lacks run blocks. Any loan since the last such failure was
    /// futile.
    fn want_runs(&mut self) {
        self.runs_wanted = true;
        self.counters.stalls += 1;
        if core::mem::take(&mut self.runs_lent) {
            self.futile_loans = self.futile_loans.saturating_add(1);
            self.counters.futile += 1;
            self.note_short(false, Some(Effect::Frees));
            self.short.futile = true;
        }
    }

    /// Reserves from the shortest extent that holds the remaining items or a whole segment, or else
    /// from the longest.
    fn reserve_run(&mut self, share: &mut Unassigned) -> Option<RunReservation> {
        let wanted = share.blocks().unwrap_or(SEGMENT_BLOCKS);
        let extents = self.runs.extents().iter();
        let fitting = extents.clone().filter(|extent| extent.len() >= wanted);
        let fitting = fitting.min_by_key(|extent| extent.len());
        let (blocks, _) =
            fitting.or_else(|| extents.max_by_key(|extent| extent.len()))?.split(wanted);
        let filter_blocks = share.assign_run(blocks.len())?;
        let (id, _) = self.ids.extents().first()?.split(1);
        self.runs.remove(blocks).expect("the extent is in the pool");
        self.ids.remove(id).expect("it is the first");
        Some(RunReservation { blocks, filter_blocks, id: RunId(id.start().0) })
    }

    /// Puts a reservation's unused blocks back into the pool, and its id if that is unused.
    pub(in crate::client) fn release_unused(
        &mut self,
        piece: &RunReservation,
        blocks_used: u32,
        id_used: bool,
    ) {
        let (_, rest) = piece.blocks.split(blocks_used.into());
        if self.runs.add(rest).is_err() {
            self.give_back(Pool::Runs, rest);
        }
        let id = Extent::new(BlockNo(piece.id.0), 1);
        if !id_used && self.ids.add(id).is_err() {
            self.give_back(Pool::RunIds, id);
        }
    }

    /// Puts the blocks of a failed transaction's run back into the pool. Its id is not reused,
    /// because blocks with that id have been written.
    pub(in crate::client) fn restore_run(&mut self, run: RunId, blocks: Extent) {
        let id = Extent::new(BlockNo(run.0), 1);
        match self.to_return.last_mut().filter(|last| last.pool == Pool::RunIds) {
            Some(last) if last.start + u64::from(last.count) == run.0 => last.count += 1,
            Some(_) | None => self.give_back(Pool::RunIds, id),
        }
        if self.runs.add(blocks).is_err() {
            self.give_back(Pool::Runs, blocks);
        }
    }
}

/// Whether runs in extents of these lengths hold all of this, if [`Loans::reserve`] fills them.
fn fits(mut lengths: Vec<u64, RUNS_MAX>, runs_max: usize, mut share: Unassigned) -> bool {
    for _ in 0..runs_max {
        if share.bytes == 0 {
            break;
        }
        let Some(longest) = lengths.iter_mut().max() else { return false };
        let taken = share.blocks().unwrap_or(SEGMENT_BLOCKS).min(*longest);
        if share.assign_run(taken).is_none() {
            return false;
        }
        *longest -= taken;
    }
    share.bytes == 0
}
