//! The *purge*, which moves tombstones down to the items that they hide on a volume that is never
//! idle. Picks by overlap alone let new items sink, and leave their tombstones above them.
//!
//! ```text
//!             tombstones have            they exceed a fifth
//!             left level 0               of the items
//!   Waiting ------------------> Counting --------------------> Pushing: level by level
//!      ^                           |                              |
//!      +---------------------------+------------------------------+
//! ```
//!
//! Level 0 has a bounded size, and is left out. The rest of the manifest is counted in slices, so
//! the sums are estimates.
//!
//! # Invariants
//!
//! * A purge begins only after `arrived` has grown by a share of all items. So a load that deletes
//!   little pays nothing, and tombstones that cannot move do not repeat it.
//! * A purge terminates under any load: `at` only ascends, and `picks_left` bounds each level.
//! * It runs one compaction at a time, and waits for busy runs instead of passing them. The tail of
//!   a compaction is thus the next run that it meets.

use super::{DEEPEST, Phase, Pick, PickProgress, Picker, PickerInput, start_of};
use crate::block::{Cache, Pins};
use crate::error::Stop;
use crate::format::RunId;
use crate::format::records::ManifestKey;
use crate::lsm::manifest::{self, Rank, Run};
use crate::mutant;

/// Tombstones are pushed down if more than one in this many of all items is a tombstone.
const TREE_SHARE: u64 = 5;
/// A run is pushed down if at least one in this many of its items is a tombstone.
const RUN_SHARE: u64 = 8;
/// The items are counted again after one new tombstone for this many of them.
const RECOUNT_SHARE: u64 = 32;
/// The fewest tombstones that matter, for each block of `Policy::level_0_blocks`.
const TOMBSTONES_PER_BLOCK: u64 = 8;
/// The rewrite ratio above which a run stays where it is.
const REWRITE_RATIO: u64 = 64;
/// The runs that one pick examines, so that other compactions do not wait for a long scan.
const SLICE_RUNS: u64 = 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Waiting,
    Counting,
    Pushing,
}

/// The state of a purge, which lasts for many picks.
#[derive(Debug)]
pub(super) struct Purge {
    stage: Stage,
    /// The manifest key at which it continues.
    at: ManifestKey,
    /// The tombstones that were picked to leave level 0 since the last count began.
    arrived: u64,
    /// The sums of the last count.
    items: u64,
    tombstones: u64,
    /// The level that is being pushed down, and the compactions that it may still take.
    level: u8,
    picks_left: u64,
    /// The run for whose compaction it waits.
    awaited: Option<RunId>,
}

impl Purge {
    pub(super) fn new() -> Purge {
        let (arrived, items, tombstones, level, picks_left, awaited) = Default::default();
        let (stage, at) = (Stage::Waiting, start_of(1));
        Purge { stage, at, arrived, items, tombstones, level, picks_left, awaited }
    }

    /// Continues after the keys that a pick merges down.
    pub(super) fn pass(&mut self, pick: &Pick) {
        let upper = &pick.uppers[0];
        let first = pick.tail_after.unwrap_or(upper.range().last);
        self.at = manifest::key(upper.level, &Rank { order: u64::MAX, first });
    }

    /// Called for each downward compaction that is picked.
    pub(super) fn on_picked(&mut self, pick: &Pick, is_own: bool) {
        if is_own {
            self.pass(pick);
            self.picks_left = self.picks_left.saturating_sub(1);
        } else if pick.target == 1 {
            self.arrived += pick.uppers.iter().map(tombstones).sum::<u64>();
        }
        if is_own || pick.target == 1 && self.stage == Stage::Waiting {
            self.awaited = Some(pick.uppers[0].id());
        }
    }

    /// Whether a run is to be pushed down.
    fn wants(&mut self, run: &Run, field: &PickerInput<'_>) -> bool {
        if self.level != run.level {
            let runs = field.level_runs.iter().skip(run.level.into()).take(2).sum();
            (self.level, self.picks_left) = (run.level, runs);
        }
        let is_dense = tombstones(run) * RUN_SHARE >= run.entry.items.get().into();
        is_dense && self.picks_left > 0 && run.level <= DEEPEST && !field.is_corrupt(run)
    }
}

fn tombstones(run: &Run) -> u64 {
    run.entry.tombstones.get().into()
}

impl Picker {
    /// Whether a purge can begin or continue now.
    pub fn is_purge_due(&self, is_busy: impl FnOnce(RunId) -> bool) -> bool {
        mutant!(TombstonesNotPurged => return false);
        let Purge { stage, arrived, items, awaited, .. } = self.purge;
        let has_work =
            stage != Stage::Waiting || arrived >= self.tombstones_min().max(items / RECOUNT_SHARE);
        has_work && !awaited.is_some_and(is_busy)
    }

    /// Whether the last part of the purge has met a busy run, if it has picked nothing.
    #[must_use]
    pub fn is_purge_blocked(&self) -> bool {
        self.purge.awaited.is_some()
    }

    /// Selects the next part of a purge, effective from the next [`begin`](Self::begin). That part
    /// may pick nothing although the purge goes on.
    pub fn set_purge(&mut self) {
        (self.idle_ratio, self.is_purging) = (Some(REWRITE_RATIO), true);
        if self.purge.stage == Stage::Waiting {
            self.purge = Purge { stage: Stage::Counting, ..Purge::new() };
        }
        self.purge.awaited = None;
    }

    /// Ends the purge. The next one needs further tombstones.
    pub fn abandon_purge(&mut self) {
        (self.purge.stage, self.purge.arrived) = (Stage::Waiting, 0);
    }

    fn tombstones_min(&self) -> u64 {
        self.policy.level_0_blocks.saturating_mul(TOMBSTONES_PER_BLOCK).max(1)
    }

    /// Counts the next run, or considers it as an upper.
    pub(super) fn step_purge(
        &mut self,
        field: &PickerInput<'_>,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<PickProgress, Stop> {
        let (least, purge) = (self.tombstones_min(), &mut self.purge);
        if purge.stage == Stage::Waiting || self.scanned >= SLICE_RUNS {
            return Ok(PickProgress::Nothing);
        }
        let Some(run) = field.manifest.next(&purge.at, cache, pins)? else {
            let pushes = purge.stage == Stage::Counting
                && purge.tombstones > least.max(purge.items / TREE_SHARE);
            purge.stage = if pushes { Stage::Pushing } else { Stage::Waiting };
            purge.at = start_of(1);
            return Ok(PickProgress::Step);
        };
        self.scanned += 1;
        if purge.stage == Stage::Counting {
            purge.items += u64::from(run.entry.items.get());
            purge.tombstones += tombstones(&run);
        } else if purge.wants(&run, field) {
            if !field.is_available(&run) {
                return Ok(self.await_run(&run));
            }
            self.take_upper(run.level, run);
            return Ok(PickProgress::Step);
        }
        purge.at = manifest::key_after(&run.key()).unwrap_or(start_of(run.level + 1));
        Ok(PickProgress::Step)
    }

    /// Suspends the purge while this run is busy.
    pub(super) fn await_run(&mut self, run: &Run) -> PickProgress {
        (self.purge.awaited, self.phase) = (Some(run.id()), Phase::Purge);
        PickProgress::Nothing
    }
}
