//! Intra-L0 compaction: selection of small level-0 runs to merge into fewer that stay in level 0.
//!
//! # Invariants
//!
//! * The inputs are adjacent in age, all available, and have at least two order numbers. The output
//!   can therefore take the newest input's number: no remaining run lies between them.
//! * Runs with one order number are never split at the newer end, because the output would be
//!   indistinguishable from the remaining ones. They may be split at the older end: the remaining
//!   runs share no key with the inputs of the same number, and are older than all other inputs.
//! * Only runs below `small_blocks` are merged, at most `level_0_blocks` in total, and only if that
//!   reduces the number of runs.
//! * A merge is *balanced* if its largest input has at most two thirds of all blocks. A balanced
//!   merge is preferred: the one that saves the most runs and, among those, has the fewest blocks.
//!   Otherwise the one with the fewest blocks per saved run is selected.
//!
//! # Write amplification
//!
//! Let B be `level_0_blocks`, and give a run of b blocks the potential b * log1.5(3B / b). A
//! balanced merge of S blocks writes at most S. Its inputs have a total potential of at least S *
//! (log1.5(3B / S) + 1), because each has at most two thirds of S. Its output has at most S *
//! log1.5(3B / S), even if items were dropped, because that function increases with S up to B. So
//! the potential falls by at least the amount written, and all balanced merges together write at
//! most the initial potential of the runs: 17 times the size of a three-block run if B is 4 MiB.
//! That is the worst case. With transactions of one size, the first eight are merged, then seven,
//! six and so on, and then their outputs, which costs about the size of each transaction's run.
//!
//! If no merge is balanced, each run is more than twice as large as all its smaller neighbours
//! together. Among eight neighbours, some two or three then have less than a ninth of the blocks,
//! which bounds the cost of a newly arriving run.

use super::{Policy, UPPERS_MAX};
use crate::format::run::SEGMENT_BLOCKS;
use crate::lsm::manifest::Run;

/// Runs of adjacent age: the index of the first among the oldest runs, and their number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct IntraL0 {
    pub(super) from: usize,
    pub(super) count: usize,
    blocks: u64,
    /// The reduction in the number of runs.
    saved: u64,
    balanced: bool,
}

impl IntraL0 {
    fn is_better(&self, other: &IntraL0) -> bool {
        match (self.balanced, other.balanced) {
            (true, true) => (self.saved, other.blocks) > (other.saved, self.blocks),
            (false, false) => self.blocks * other.saved < other.blocks * self.saved,
            (balanced, _) => balanced,
        }
    }
}

/// The best intra-L0 compaction among the oldest runs of level 0, given in age order and including
/// unavailable ones. If there are [`UPPERS_MAX`] of them, the level may have more.
pub(super) fn find(
    oldest: &[Run],
    policy: &Policy,
    idle: impl Fn(&Run) -> bool,
) -> Option<IntraL0> {
    let fits = |run: &&Run| run.entry.blocks() < policy.small_blocks && idle(run);
    let mut best: Option<IntraL0> = None;
    for from in 0..oldest.len() {
        let (mut blocks, mut most) = (0, 0);
        for (count, run) in (1..).zip(oldest[from..].iter().take_while(fits)) {
            blocks += run.entry.blocks();
            most = most.max(run.entry.blocks());
            if blocks > policy.level_0_blocks {
                break;
            }
            let made = blocks.div_ceil(SEGMENT_BLOCKS);
            let saved = (count as u64).saturating_sub(made);
            let balanced = 3 * most <= 2 * blocks;
            let join = IntraL0 { from, count, blocks, saved, balanced };
            let ages = oldest[from].order != run.order;
            if ages
                && saved > 0
                && !splits(oldest, from + count)
                && best.is_none_or(|best| join.is_better(&best))
            {
                best = Some(join);
            }
        }
    }
    best
}

/// Whether index `at` separates, or may separate, runs with the same order number.
pub(super) fn splits(oldest: &[Run], at: usize) -> bool {
    match (oldest[..at].last(), oldest.get(at)) {
        (Some(last), Some(next)) => last.order == next.order,
        (Some(_), None) => oldest.len() == UPPERS_MAX,
        (None, _) => false,
    }
}

#[cfg(test)]
mod tests;
