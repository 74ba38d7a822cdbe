//! The runs that a fill has yet to probe in one level.
//!
//! The manifest lists level 0 by first key, but a fill must probe its runs from newest to oldest.
//! So it collects them first, and sorts them. If they do not fit, the older ones are left for a
//! further scan of the manifest.
//!
//! # Invariants
//!
//! * Every run that was left out is older than every run in the batch.

use crate::arena::{Arena, ArenaFull, LazyVec};
use crate::lsm::manifest::{Rank, RunPlace};
use crate::lsm::range::KeyRange;

/// The number of runs whose first blocks are read together. A batch has room for at least as many.
const WIDTH: usize = 8;

/// A run to be probed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Candidate {
    pub(super) rank: Rank,
    pub(super) place: RunPlace,
    /// The range of the run's keys in the zone of the window's key.
    pub(super) range: KeyRange,
    /// The range for which this run is authoritative: its level has no other items there.
    pub(super) scope: KeyRange,
    /// Whether the run is in the deepest non-empty level.
    pub(super) deepest: bool,
}

/// The candidates. After [`sort`](Self::sort), the newest is last.
#[derive(Debug)]
pub(super) struct Batch<'m> {
    runs: LazyVec<'m, Candidate>,
    /// The newest run that was left out.
    left_out: Option<Rank>,
    /// The runs from this index on have been prefetched.
    hinted_from: usize,
}

impl<'m> Batch<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, runs: u32) -> Result<Batch<'m>, ArenaFull> {
        // Only a backlog in level 0 needs more than the first page.
        let runs = arena.lazy(runs.max(WIDTH as u32))?;
        Ok(Batch { runs, left_out: None, hinted_from: 0 })
    }

    pub(super) fn clear(&mut self) {
        self.runs.clear();
        self.left_out = None;
    }

    /// Adds a run, unless it must be left out.
    pub(super) fn add(&mut self, candidate: Candidate) {
        if self.runs.len() == self.runs.capacity() {
            self.leave_out_older_half();
        }
        if self.left_out.is_none_or(|newest| candidate.rank > newest) {
            self.runs.grow_to(self.runs.len() + 1, || candidate);
        }
        self.hinted_from = self.runs.len();
    }

    fn leave_out_older_half(&mut self) {
        self.sort();
        let half = self.runs.len() / 2;
        self.left_out = Some(self.runs[half - 1].rank);
        self.runs.copy_within(half.., 0);
        self.runs.truncate(self.runs.len() - half);
    }

    pub(super) fn sort(&mut self) {
        self.runs.sort_unstable_by_key(|run| run.rank);
    }

    pub(super) fn newest(&self) -> Option<Candidate> {
        self.runs.last().copied()
    }

    pub(super) fn remove_newest(&mut self) {
        self.runs.truncate(self.runs.len() - 1);
    }

    /// Whether older runs were left out.
    pub(super) fn is_partial(&self) -> bool {
        self.left_out.is_some()
    }

    /// Begins a new group of runs to prefetch, if the last one has been probed. Returns whether it
    /// has.
    pub(super) fn begin_group(&mut self) -> bool {
        let is_due = self.hinted_from >= self.runs.len();
        if is_due {
            self.hinted_from = self.runs.len().saturating_sub(WIDTH);
        }
        is_due
    }

    /// The runs of the current group, newest first.
    pub(super) fn group(&self) -> impl Iterator<Item = &Candidate> {
        self.runs[self.hinted_from..].iter().rev()
    }
}
