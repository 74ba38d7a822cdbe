//! The compaction picker, which selects the runs to merge next.
//!
//! ```text
//!   Level(9) ... Level(1) ------------------------------------------> Level 0
//!     | too many runs?                                                  | too many runs?
//!     v                                                                 v
//!   Upper ----> Lowers ----> Deeper ----> a Pick          Collect ----> Lowers, or a Pick
//!     ^           | one is busy, or more candidates are due: the next upper
//!     +-----------+
//!
//!   Idle(0): Collect ----> Lowers ---> Deeper ----------------------------> a Pick
//!                            | not worthwhile, or one is busy
//!                            v
//!   Idle(1) ... Idle(8): IdleUpper --> Lowers ---> Deeper ----------------> a Pick
//!                            ^          | likewise: the next upper
//!                            +----------+
//! ```
//!
//! The *uppers* of a compaction are its inputs from the source level, and the *lowers* those from
//! the target level. The deepest level is considered first, so that it has room before more is
//! merged into it.
//!
//! # Corrupt runs
//!
//! A run with an unreadable block cannot be merged, and newer items must not get below it. It can
//! still move down unchanged, because that needs no I/O. A corrupt run that blocks compaction
//! therefore *sinks*: the runs that it overlaps in the next level are merged further down one by
//! one, and then it moves into that level. It blocks compaction if it is the oldest run of level 0,
//! or if it lies below all candidates of a level. Corrupt runs below it sink first.
//!
//! ```text
//!   Lowers, or Collect ---> Sink ---> Lowers ---> Deeper ---> a Pick: a run below is merged down
//!                            ^ |        | busy
//!                            +-|--------+
//!                              +--> a Pick: nothing is below, so it moves
//!                              +--> all below is busy: the level above, or an intra-L0 compaction
//! ```
//!
//! The run thus settles between older and newer items, and the levels above it are compacted as
//! usual. It is never merged, copied or dropped: lookups find its intact items, and report the
//! corrupt block when they reach it.
//!
//! # Rewrites
//!
//! A run with a bad block whose contents are recoverable is *rewritten*: merged alone into its own
//! level. The outputs keep its order number and its tombstones, and lie within its key range. They
//! can thus replace it in every argument below, and it is busy until they do.
//!
//! # Idle compaction
//!
//! A tombstone and the item that it hides both take space until they are merged. On a busy volume
//! that happens as levels fill up, or in a purge; see the `purge` module.
//!
//! On a volume that is idle after many deletions no level fills up, so the picker can be asked for
//! an *idle compaction*, which reclaims space although no level has too many runs. It is picked
//! like any other, except that the newest level comes first, because tombstones must travel down to
//! the items that they hide. It is declined unless
//!
//! * the tombstones of the uppers, multiplied by the requested *rewrite ratio*, are at least as
//!   many as all items of the inputs; or
//! * the inputs have at most [`TINY_BLOCKS_MAX`] blocks in total, and merging may reduce the number
//!   of runs.
//!
//! An idle compaction therefore writes at most the rewrite ratio in items per tombstone. *Idle
//! compaction terminates*, however often it is requested: each one moves its first key at least one
//! level down or out of the tree, no merge creates an item or moves one up, and items and levels
//! are finite. A volume that is not written eventually has none left to do.
//!
//! If everything was deleted, almost all remaining items are tombstones and the items that they
//! hide. Each level then qualifies in turn, until the tombstones reach the deepest runs and all are
//! dropped.
//!
//! # Invariants
//!
//! * Level 0 is merged down in age order: its oldest runs go together, up to the first busy or
//!   corrupt one. No other run leaves the level before them.
//! * They go down when the oldest [`UPPERS_DOWN_MAX`] have at least [`Policy::level_0_blocks`],
//!   together with further runs of up to a quarter of that size. Until then, *intra-L0* compaction
//!   merges small runs of adjacent age into one that stays in level 0. It gets the order number of
//!   its newest input, so it is newer than everything that its inputs were newer than. The
//!   `intra_l0` module selects the runs. Only if it finds none do the oldest runs go down although
//!   they are smaller.
//! * In deeper levels the picker examines several candidates and picks the one with the least
//!   overlap to rewrite. Periodically it picks the run at a round-robin cursor instead; see the
//!   `cursor` module. Runs that are busy, or overlap a busy run in the next level, are skipped. If
//!   no candidate remains, the level above is considered.
//! * The uppers of running compactions (`pending`) do not count towards their level's size.
//! * A pick has at most [`LOWERS_MAX`] lowers and respects the [`Bounds`]. Keys of the uppers past
//!   the last lower stay in their level; they are the *tail*.
//! * Tombstones are dropped if no level below the target has a run within the inputs' key range.
//!
//! # Concurrent compactions
//!
//! No run is an input of two compactions, because inputs are busy. Let the *claim* of a compaction
//! be the key range of its inputs, up to its tail, in the target level. All of its output for that
//! level lies there. While it runs:
//!
//! 1. *No other run of that level overlaps the claim.* Those that did are lowers, or lie in the
//!    tail's range. A run enters the level either from above, through a compaction with a claim in
//!    this level, or as the tail of a compaction into the next level, within the range of the run
//!    that it came from.
//! 2. *Claims in one level are disjoint.* Level 0 has one downward compaction at a time: its oldest
//!    runs, up to the first busy one. In other levels the uppers of two compactions are disjoint,
//!    and each lower overlaps only one of them, or the later pick would have met a busy run. So one
//!    compaction lies entirely before the other. By 1, a claim is also disjoint from the upper of a
//!    compaction out of its level, which is not among its lowers.
//! 3. *If no deeper level had a run within the claim, none gets one.* New runs of the next level
//!    come from a run of this level, which by 1 lies on one side of the claim, merged with runs of
//!    the next level that overlap it. Those are outside the claim too, and thus on the same side.
//!    The same holds one level further down, where again no upper lies within the claim.
//!
//! By 2 the runs of each level stay disjoint. By 3 a dropped tombstone has nothing to hide, even if
//! other compactions finish in the meantime. One pick is completed before the next begins, so the
//! later one always sees the inputs of the earlier one as busy. All of this applies to idle
//! compactions and purges too.
//!
//! A pick is made in steps, and the manifest may change between them. The picker must not select a
//! run while missing an older one that was added at a position that it had already scanned. It
//! therefore ignores runs recorded after the scan began, and restarts when the count of finished
//! compactions changes, because a tail keeps an old order number.

mod cursor;
mod intra_l0;
mod purge;

use super::manifest::{self, CHANGE_MAX, Change, Manifest, Rank, Run};
use super::range::KeyRange;
use crate::block::{Cache, Pins};
use crate::btree::PINS_PER_READ;
use crate::error::{Corruption, Stop};
use crate::format::RunId;
use crate::format::key::{Key, KeyBytes};
use crate::format::records::ManifestKey;
use crate::format::root::LEVELS;
use crate::format::run::SEGMENT_BLOCKS;
use crate::mutant;
use cursor::{Candidates, Cursors, Verdict};
use heapless::Vec;
use intra_l0::IntraL0;
use purge::Purge;

/// Maximum number of uppers.
pub const UPPERS_MAX: usize = 24;
/// Maximum number of uppers in a compaction into the next level.
pub const UPPERS_DOWN_MAX: usize = 8;
/// Maximum number of lowers.
pub const LOWERS_MAX: usize = 8;
/// Maximum input size, in blocks, of an idle compaction that only reduces the number of runs.
pub const TINY_BLOCKS_MAX: u64 = 16;
/// The rewrite ratio at which idle compaction continues until all runs are in one level, without
/// tombstones.
pub const EXHAUSTIVE: u64 = u64::MAX;
/// Maximum number of blocks that a step obtains.
pub const PINS_PER_PICK: u32 = 2 * PINS_PER_READ;

/// The thresholds that trigger compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// Level 0 is compacted when it has this many runs. At least 1.
    pub level_0_runs: u64,
    /// Target size of the level-0 input of a downward compaction, in blocks.
    pub level_0_blocks: u64,
    /// Level-0 runs with fewer blocks are eligible for intra-L0 compaction.
    pub small_blocks: u64,
    /// Level n, for n >= 1, may have `fanout` to the power n runs. At least 2.
    pub fanout: u64,
}

impl Policy {
    /// 4 MiB of level 0 at a time, and a fanout of eight. All of level 1 then fits in one
    /// compaction with them, so no tail has to be rewritten.
    pub const STANDARD: Policy = Policy {
        level_0_runs: 8,
        level_0_blocks: 4 * SEGMENT_BLOCKS,
        small_blocks: SEGMENT_BLOCKS / 2,
        fanout: LOWERS_MAX as u64,
    };

    /// Whether any level has too many runs.
    #[must_use]
    pub fn is_due(&self, level_runs: &[u64; LEVELS]) -> bool {
        let [level_0, below @ .., _] = level_runs;
        *level_0 >= self.level_0_runs
            || (1..).zip(below).any(|(level, runs)| *runs > self.runs_max(level))
    }

    /// Maximum number of runs in a level other than 0.
    fn runs_max(&self, level: u8) -> u64 {
        self.fanout.saturating_pow(level.into())
    }
}

/// Limits on the inputs of a compaction, for a volume that is short of space. One upper run and one
/// lower run are always allowed; the rest of the upper run becomes the tail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// Blocks of all inputs.
    pub blocks: u64,
    /// Number of inputs.
    pub runs: usize,
}

impl Bounds {
    /// No limits but those of the format.
    pub const NONE: Bounds = Bounds { blocks: u64::MAX, runs: usize::MAX };
    /// The smallest compactions.
    pub const SMALLEST: Bounds = Bounds { blocks: 0, runs: 2 };

    fn allow<'r>(&self, runs: impl Iterator<Item = &'r Run>) -> bool {
        let add = |(count, blocks), run: &Run| (count + 1, blocks + run.entry.blocks());
        let (count, blocks) = runs.fold((0, 0), add);
        count <= self.runs && blocks <= self.blocks
    }

    /// The number of leading runs that may be uppers, which get half of the limits.
    fn uppers(&self, runs: &[Run]) -> usize {
        let half = Bounds { blocks: self.blocks / 2, runs: self.runs / 2 };
        (2..=runs.len()).rev().find(|count| half.allow(runs[..*count].iter())).unwrap_or(1)
    }
}

/// A picked compaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pick {
    /// Runs of the source level. In level 0 they are adjacent in age.
    pub uppers: Vec<Run, UPPERS_MAX>,
    /// Runs of the target level, in key order.
    pub lowers: Vec<Run, LOWERS_MAX>,
    /// The level to merge into: that of `lowers`, or that of `uppers`.
    pub target: u8,
    /// Keys of the uppers after this one stay in their level.
    pub tail_after: Option<KeyBytes>,
    /// Tombstones may be dropped.
    pub drop_tombstones: bool,
}

impl Pick {
    const NOTHING: Pick = Pick {
        uppers: Vec::new(),
        lowers: Vec::new(),
        target: 0,
        tail_after: None,
        drop_tombstones: false,
    };

    /// All inputs. They are busy from now on.
    pub fn runs(&self) -> impl Iterator<Item = &Run> {
        self.uppers.iter().chain(&self.lowers)
    }

    /// For a trivial move, which needs no I/O, returns the run as it will be in the next level. The
    /// caller applies it with [`move_down`].
    #[must_use]
    pub fn trivial_move(&self) -> Option<Run> {
        let [run] = &self.uppers[..] else { return None };
        let down = run.level != self.target && self.lowers.is_empty();
        let whole = !self.drop_tombstones || run.entry.tombstones == 0;
        (down && whole).then_some(Run { level: self.target, ..*run })
    }

    /// Validates a compaction that another node picked.
    pub fn check(&self) -> Result<(), Corruption> {
        let Some(level) = self.uppers.first().map(|run| run.level) else {
            return Err(Corruption::Bounds);
        };
        let below = self.lowers.iter().all(|run| run.level == self.target);
        let one_level = self.uppers.iter().all(|run| run.level == level);
        if !below || !one_level || self.uppers.len() > 1 && level > 0 {
            return Err(Corruption::Level);
        }
        let joins = self.target == level && self.lowers.is_empty() && !self.drop_tombstones;
        let down = self.target == level + 1 && usize::from(self.target) < LEVELS;
        if !(down || joins && self.tail_after.is_none()) {
            return Err(Corruption::Value);
        }
        match self.lowers.is_sorted_by(|a, b| a.range().last < b.range().first) {
            true => Ok(()),
            false => Err(Corruption::Order),
        }
    }

    /// Validates the outputs that another node reports, in the order in which they were written.
    /// Their contents and their location on the device are not checked.
    pub fn check_outputs(&self, outputs: &[Run]) -> Result<(), Corruption> {
        if self.uppers.len() + self.lowers.len() + outputs.len() > CHANGE_MAX {
            return Err(Corruption::Bounds);
        }
        let (hull, order) = (self.hull(), self.uppers.iter().map(|run| run.order).max());
        for run in outputs {
            let range = run.range();
            let fits = match self.tail_after {
                Some(after) if range.first > after => run.level == self.uppers[0].level,
                Some(after) => run.level == self.target && range.last <= after,
                None => run.level == self.target,
            };
            if !fits || hull.common(&range) != Some(range) || Some(run.order) != order {
                return Err(Corruption::Mismatch);
            }
        }
        match outputs.is_sorted_by(|a, b| a.range().last < b.range().first) {
            true => Ok(()),
            false => Err(Corruption::Order),
        }
    }

    /// The key range of all inputs.
    fn hull(&self) -> KeyRange {
        let ranges = self.runs().map(Run::range);
        ranges.reduce(|a, b| a.hull(&b)).expect("a compaction has inputs")
    }
}

/// The change that moves a run down.
#[must_use]
pub fn move_down<'a>(from: &'a [Run; 1], to: &'a [Run; 1]) -> Change<'a> {
    Change { remove: from, add: to }
}

/// The result of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum PickProgress {
    /// Not finished; step again.
    Step,
    /// A compaction was picked; see [`Picker::picked`].
    Choice,
    /// There is nothing to compact now.
    Nothing,
}

/// The state that the picker works from.
#[derive(Debug, Clone, Copy)]
pub struct PickerInput<'a> {
    /// The manifest.
    pub manifest: &'a Manifest,
    /// Number of runs in each level.
    pub level_runs: &'a [u64; LEVELS],
    /// The inputs of running compactions.
    pub busy: &'a [RunId],
    /// Runs that cannot be merged because they are unreadable.
    pub corrupt: &'a [RunId],
    /// Number of runs in each level that are uppers of a running compaction, and thus about to
    /// leave it.
    pub pending: &'a [u64; LEVELS],
    /// Incremented by each change that removes runs.
    pub merges: u64,
    /// The order number that the next run gets when it is recorded.
    pub next_order: u64,
}

impl PickerInput<'_> {
    fn is_corrupt(&self, run: &Run) -> bool {
        self.corrupt.contains(&run.id())
    }

    /// Whether a run can be merged.
    fn is_available(&self, run: &Run) -> bool {
        !self.busy.contains(&run.id()) && !self.is_corrupt(run)
    }
}

/// A corrupt run that must move down.
#[derive(Debug, Clone, Copy)]
struct Sinking {
    run: Run,
    /// The level whose compaction it blocks.
    level: u8,
    /// The last run examined below it.
    below: Option<Run>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Level(u8),
    /// Searching this level for a run that is not busy.
    Upper(u8),
    /// Scanning level 0.
    Collect,
    /// Scanning the level below the uppers.
    Lowers,
    /// Checking this level, below the target, for older items.
    Deeper(u8),
    Chosen,
    /// Searching for the runs below a corrupt run.
    Sink,
    /// Entering a level for idle compaction.
    Idle(u8),
    /// Searching this level for a run that qualifies for idle compaction.
    IdleUpper(u8),
    /// Continuing the purge.
    Purge,
}

/// The compaction picker; see the module documentation.
#[derive(Debug)]
pub struct Picker {
    policy: Policy,
    bounds: Bounds,
    /// The deepest non-empty level when the pick began.
    deepest: u8,
    /// The rewrite ratio, if an idle compaction or a part of a purge is being picked.
    idle_ratio: Option<u64>,
    is_purging: bool,
    purge: Purge,
    /// The position in each level at which the search for an upper starts.
    cursors: Cursors,
    /// The candidates examined for this pick, and whether one has been selected.
    candidates: Candidates,
    decided: bool,
    phase: Phase,
    merges: u64,
    /// The manifest key at which the scan resumes.
    at: ManifestKey,
    /// Number of runs scanned in this level, and whether the scan has wrapped around.
    scanned: u64,
    wrapped: bool,
    /// Level-0 runs with this order number or a higher one were recorded after the scan began.
    order_end: u64,
    /// The oldest runs of level 0, oldest first.
    oldest: Vec<Run, UPPERS_MAX>,
    /// A corrupt run below a candidate of this level.
    obstacle: Option<Run>,
    sinking: Option<Sinking>,
    picked: Pick,
}

/// The last level that is merged into another.
const DEEPEST: u8 = LEVELS as u8 - 2;

fn start_of(level: u8) -> ManifestKey {
    manifest::key(level, &Rank { order: 0, first: Key::MIN.into() })
}

impl Picker {
    /// Creates a picker whose cursors start at the smallest key.
    #[must_use]
    pub fn new(policy: Policy) -> Picker {
        assert!(policy.level_0_runs > 0 && policy.fanout > 1);
        Picker {
            policy,
            bounds: Bounds::NONE,
            deepest: 0,
            idle_ratio: None,
            is_purging: false,
            purge: Purge::new(),
            cursors: Cursors::new(),
            candidates: Candidates::none(),
            decided: false,
            phase: Phase::Level(DEEPEST),
            merges: 0,
            at: start_of(0),
            scanned: 0,
            wrapped: false,
            order_end: 0,
            oldest: Vec::new(),
            obstacle: None,
            sinking: None,
            picked: Pick::NOTHING,
        }
    }

    /// Sets the bounds, effective from the next [`begin`](Self::begin).
    pub fn set_bounds(&mut self, bounds: Bounds) {
        self.bounds = bounds;
    }

    /// Selects idle compaction with this rewrite ratio, or normal compaction with `None`. Effective
    /// from the next [`begin`](Self::begin).
    pub fn set_idle_ratio(&mut self, sweep: Option<u64>) {
        (self.idle_ratio, self.is_purging) = (sweep, false);
    }

    /// Starts a pick.
    pub fn begin(&mut self, field: &PickerInput<'_>) {
        self.merges = field.merges;
        self.deepest = field.level_runs.iter().rposition(|runs| *runs > 0).unwrap_or(0) as u8;
        self.picked.uppers.clear();
        self.picked.lowers.clear();
        (self.picked.tail_after, self.picked.drop_tombstones) = (None, false);
        (self.obstacle, self.sinking, self.scanned) = (None, None, 0);
        self.phase = match self.idle_ratio {
            Some(_) if self.is_purging => Phase::Purge,
            Some(_) => Phase::Idle(0),
            None => Phase::Level(DEEPEST),
        };
    }

    /// Picks the rewrite of a run that is not busy.
    pub fn pick_rewrite(&mut self, run: Run) {
        self.picked = Pick { target: run.level, drop_tombstones: false, ..Pick::NOTHING };
        mutant!(RewriteDropsTombstones => self.picked.drop_tombstones = true);
        self.picked.uppers.extend([run]);
        self.phase = Phase::Chosen;
    }

    /// The picked compaction.
    #[must_use]
    pub fn picked(&self) -> &Pick {
        &self.picked
    }

    /// Advances the pick by one manifest entry. Restartable: may stop to wait for a block.
    pub fn step(
        &mut self,
        field: &PickerInput<'_>,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<PickProgress, Stop> {
        if self.merges != field.merges {
            self.begin(field);
        }
        let mark = pins.mark();
        let chosen = match self.phase {
            Phase::Level(level) => self.enter_level(level, field),
            Phase::Upper(level) => {
                self.find_upper(level, field, cache, pins)?;
                PickProgress::Step
            }
            Phase::Collect => self.collect(field, cache, pins)?,
            Phase::Lowers => self.find_lower(field, cache, pins)?,
            Phase::Deeper(level) => self.check_deeper(level, field, cache, pins)?,
            Phase::Chosen => PickProgress::Choice,
            Phase::Purge => self.step_purge(field, cache, pins)?,
            Phase::Sink => self.step_sink(field, cache, pins)?,
            Phase::Idle(level) => self.enter_idle_level(level, field),
            Phase::IdleUpper(level) => {
                self.find_idle_upper(level, field, cache, pins)?;
                PickProgress::Step
            }
        };
        pins.drop_to(mark);
        cache.drop_leftovers(pins);
        Ok(chosen)
    }

    fn enter_level(&mut self, level: u8, field: &PickerInput<'_>) -> PickProgress {
        let pending = field.pending[usize::from(level)];
        let runs = field.level_runs[usize::from(level)].saturating_sub(pending);
        self.obstacle = None;
        if level == 0 {
            if runs < self.policy.level_0_runs {
                return PickProgress::Nothing;
            }
            self.begin_collecting(field);
        } else if runs > self.policy.runs_max(level) {
            let (contest, first) = self.cursors.begin(level);
            (self.candidates, self.decided) = (contest, false);
            self.at = manifest::key(level, &Rank { order: 0, first });
            (self.scanned, self.wrapped, self.phase) = (0, false, Phase::Upper(level));
        } else {
            self.phase = Phase::Level(level - 1);
        }
        PickProgress::Step
    }

    fn begin_collecting(&mut self, field: &PickerInput<'_>) {
        self.oldest.clear();
        self.order_end = field.next_order;
        (self.at, self.phase) = (start_of(0), Phase::Collect);
    }

    fn enter_idle_level(&mut self, level: u8, field: &PickerInput<'_>) -> PickProgress {
        if level > DEEPEST {
            return PickProgress::Nothing;
        }
        if level == 0 {
            self.begin_collecting(field);
        } else if field.level_runs[usize::from(level)] > 0 {
            (self.at, self.phase) = (start_of(level), Phase::IdleUpper(level));
        } else {
            self.phase = Phase::Idle(level + 1);
        }
        PickProgress::Step
    }

    /// Checks whether the next run of this level may qualify for idle compaction.
    fn find_idle_upper(
        &mut self,
        level: u8,
        field: &PickerInput<'_>,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<(), Stop> {
        let run = field.manifest.next(&self.at, cache, pins)?.filter(|run| run.level == level);
        let Some(run) = run else {
            self.phase = Phase::Idle(level + 1);
            return Ok(());
        };
        // Each run is examined once: a finished compaction restarts the pick.
        self.at = manifest::key_after(&run.key()).unwrap_or(start_of(level + 1));
        let may_qualify = self.has_enough_tombstones(&[run], &[])
            || self.must_push_down(level)
            || run.entry.blocks() < TINY_BLOCKS_MAX;
        if may_qualify && field.is_available(&run) {
            self.take_upper(level, run);
        }
        Ok(())
    }

    /// Whether the uppers have enough tombstones to justify an idle compaction of all these runs.
    fn has_enough_tombstones(&self, uppers: &[Run], lowers: &[Run]) -> bool {
        let tombstones = uppers.iter().map(|run| u64::from(run.entry.tombstones.get()));
        let all = uppers.iter().chain(lowers);
        let items: u64 = all.map(|run| u64::from(run.entry.items.get())).sum();
        let tombstones: u64 = tombstones.sum();
        tombstones.saturating_mul(self.idle_ratio.unwrap_or(0)) >= items.max(1)
    }

    /// Whether exhaustive idle compaction must push this level down, because its runs may hide
    /// older versions.
    fn must_push_down(&self, level: u8) -> bool {
        self.idle_ratio == Some(EXHAUSTIVE) && level < self.deepest.max(1)
    }

    /// Whether the current inputs qualify for idle compaction.
    fn qualifies_for_idle(&self) -> bool {
        let Pick { uppers, lowers, .. } = &self.picked;
        let blocks: u64 = self.picked.runs().map(|run| run.entry.blocks()).sum();
        let is_tiny = blocks <= TINY_BLOCKS_MAX && uppers.len() + lowers.len() > 1;
        self.has_enough_tombstones(uppers, lowers)
            || is_tiny
            || self.must_push_down(self.picked.target - 1)
    }

    /// Rejects the current uppers, and continues with other candidates if there may be any.
    fn decline(&mut self) -> PickProgress {
        let level = self.picked.target - 1;
        self.phase = match (level, self.idle_ratio) {
            _ if self.sinking.is_some() => Phase::Sink,
            _ if self.is_purging => {
                self.purge.pass(&self.picked);
                Phase::Purge
            }
            (0, Some(_)) => Phase::Idle(1),
            // Level 0 has no other candidates.
            (0, None) => match self.obstacle {
                Some(run) => return self.sink(run, 0),
                None => return PickProgress::Nothing,
            },
            (_, Some(_)) => Phase::IdleUpper(level),
            (_, None) => Phase::Upper(level),
        };
        PickProgress::Step
    }

    /// Continues with the deeper levels once the lowers are complete, unless this is an idle
    /// compaction that does not qualify, or more candidates must be examined first.
    fn end_lowers(&mut self) -> PickProgress {
        let is_contest = self.picked.target > 1 && !self.decided;
        if self.idle_ratio.is_some() && !self.qualifies_for_idle() {
            return self.decline();
        }
        if self.idle_ratio.is_none() && is_contest && !self.score_candidate() {
            return PickProgress::Step;
        }
        self.phase = Phase::Deeper(self.picked.target + 1);
        PickProgress::Step
    }

    /// Scores the current candidate. Returns true if it is selected.
    fn score_candidate(&mut self) -> bool {
        let level = self.picked.target - 1;
        let below = self.picked.lowers.iter().map(|run| run.entry.blocks()).sum();
        let run = self.picked.uppers.last().expect("a candidate was examined");
        let verdict = self.candidates.score(run, below);
        match verdict {
            Verdict::Next => self.phase = Phase::Upper(level),
            Verdict::Before => self.select_best(level),
            Verdict::Take => self.cursors.advance(&self.candidates),
        }
        verdict == Verdict::Take
    }

    /// Ends the search for candidates and selects the best, if there is one.
    fn select_best(&mut self, level: u8) {
        let Some(best) = self.candidates.best().filter(|_| !self.decided) else {
            self.phase = Phase::Level(level - 1);
            if let Some(run) = self.obstacle {
                let _ = self.sink(run, level);
            }
            return;
        };
        self.cursors.advance(&self.candidates);
        self.decided = true;
        self.take_upper(level, best);
    }

    /// Examines the next run of this level.
    fn find_upper(
        &mut self,
        level: u8,
        field: &PickerInput<'_>,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<(), Stop> {
        let all_met = self.scanned >= field.level_runs[usize::from(level)];
        let run = field.manifest.next(&self.at, cache, pins)?.filter(|run| run.level == level);
        let Some(run) = run.filter(|_| !all_met) else {
            if self.wrapped || all_met {
                self.select_best(level);
            } else {
                (self.at, self.wrapped) = (start_of(level), true);
            }
            return Ok(());
        };
        self.scanned += 1;
        self.at = manifest::key_after(&run.key()).unwrap_or(self.at);
        if field.is_available(&run) {
            self.take_upper(level, run);
        }
        Ok(())
    }

    /// Makes this run the only upper, and continues with the runs below it.
    fn take_upper(&mut self, level: u8, run: Run) {
        self.picked.uppers.clear();
        self.picked.uppers.push(run).expect("there is room for one");
        self.merge_down(level);
    }

    /// Continues with the next level once the uppers are selected.
    fn merge_down(&mut self, level: u8) {
        self.picked.lowers.clear();
        (self.picked.target, self.picked.tail_after) = (level + 1, None);
        self.phase = Phase::Lowers;
    }

    /// Searches the target level for the next run within the key range of the uppers.
    fn find_lower(
        &mut self,
        field: &PickerInput<'_>,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<PickProgress, Stop> {
        let target = self.picked.target;
        let uppers = self.picked.uppers.iter().map(Run::range);
        let hull = uppers.reduce(|a, b| a.hull(&b)).expect("the uppers are selected");
        let last = self.picked.lowers.last();
        let found = next_lower(target, &hull, last, field, cache, pins)?;
        let Some(run) = found else { return Ok(self.end_lowers()) };
        if let Some(last) = self.picked.lowers.last()
            && last.range().last >= run.range().first
        {
            return Err(field.manifest.corrupt(Corruption::Order).into());
        }
        let fits =
            self.picked.lowers.is_empty() || self.bounds.allow(self.picked.runs().chain([&run]));
        if self.picked.lowers.is_full() || !fits {
            self.picked.tail_after = self.picked.lowers.last().map(|last| last.range().last);
            return Ok(self.end_lowers());
        }
        if !field.is_available(&run) {
            if field.is_corrupt(&run) {
                if let Some(sinking) = self.sinking {
                    return Ok(self.sink(run, sinking.level));
                }
                self.obstacle.get_or_insert(run);
            } else if self.is_purging {
                return Ok(self.await_run(&run));
            }
            return Ok(self.decline());
        }
        self.picked.lowers.push(run).expect("it is not full");
        Ok(PickProgress::Step)
    }

    /// Starts sinking a corrupt run that blocks the compaction of `level`.
    fn sink(&mut self, run: Run, level: u8) -> PickProgress {
        self.sinking = Some(Sinking { run, level, below: None });
        self.phase = Phase::Sink;
        PickProgress::Step
    }

    /// Examines the next run below the sinking one, which must be merged down first. If there is
    /// none, the sinking run moves.
    fn step_sink(
        &mut self,
        field: &PickerInput<'_>,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<PickProgress, Stop> {
        let Sinking { run, level, below } = self.sinking.expect("a run is sinking");
        let target = run.level + 1;
        if usize::from(target) >= LEVELS {
            return Ok(self.skip_blocked_level(level, field));
        }
        match next_lower(target, &run.range(), below.as_ref(), field, cache, pins)? {
            Some(lower) if field.is_corrupt(&lower) => return Ok(self.sink(lower, level)),
            Some(lower) => {
                self.sinking = Some(Sinking { run, level, below: Some(lower) });
                if field.is_available(&lower) && target <= DEEPEST {
                    self.decided = true;
                    self.take_upper(target, lower);
                }
            }
            None if below.is_some() => return Ok(self.skip_blocked_level(level, field)),
            None => {
                self.take_upper(run.level, run);
                self.picked.drop_tombstones = false;
                self.phase = Phase::Chosen;
                return Ok(PickProgress::Choice);
            }
        }
        Ok(PickProgress::Step)
    }

    /// Continues with compactions that do not depend on the corrupt run, because it cannot sink
    /// now.
    fn skip_blocked_level(&mut self, level: u8, field: &PickerInput<'_>) -> PickProgress {
        self.sinking = None;
        if level == 0 {
            return self.pick_intra_l0(field).unwrap_or(PickProgress::Nothing);
        }
        self.phase = Phase::Level(level - 1);
        PickProgress::Step
    }

    /// Checks whether a deeper level has items that a tombstone may have to hide.
    fn check_deeper(
        &mut self,
        level: u8,
        field: &PickerInput<'_>,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<PickProgress, Stop> {
        self.picked.drop_tombstones = usize::from(level) >= LEVELS;
        mutant!(DeletionsDroppedEarly => self.picked.drop_tombstones = true);
        if !self.picked.drop_tombstones {
            let hull = self.picked.hull();
            let floor = field.manifest.floor(level, &hull.last, cache, pins)?;
            if floor.is_none_or(|run| !run.range().overlaps(&hull)) {
                self.phase = Phase::Deeper(level + 1);
                return Ok(PickProgress::Step);
            }
        }
        self.phase = Phase::Chosen;
        self.purge.on_picked(&self.picked, self.is_purging);
        Ok(PickProgress::Choice)
    }

    /// Adds the next run of level 0 to `oldest` if it is old enough.
    fn collect(
        &mut self,
        field: &PickerInput<'_>,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<PickProgress, Stop> {
        let run = field.manifest.next(&self.at, cache, pins)?.filter(|run| run.level == 0);
        let Some(run) = run else { return Ok(self.pick_oldest(field)) };
        self.at = manifest::key_after(&run.key()).unwrap_or(start_of(1));
        if run.order >= self.order_end {
            return Ok(PickProgress::Step);
        }
        let at = self.oldest.partition_point(|other| other.rank() < run.rank());
        if self.oldest.is_full() && at < UPPERS_MAX {
            self.oldest.pop();
        }
        if at < UPPERS_MAX {
            self.oldest.insert(at, run).expect("there is room");
        }
        Ok(PickProgress::Step)
    }

    fn pick_oldest(&mut self, field: &PickerInput<'_>) -> PickProgress {
        mutant!(LevelZeroOutOfOrder if !self.oldest.is_empty() => self.oldest.remove(0));
        let ready = self.oldest.iter().take_while(|run| field.is_available(run)).count();
        if self.idle_ratio.is_some() {
            if ready == 0 {
                self.phase = Phase::Idle(1);
            } else {
                self.merge_oldest(ready.min(UPPERS_DOWN_MAX));
            }
            return PickProgress::Step;
        }
        let corrupt = self.oldest.get(ready).filter(|run| field.is_corrupt(run)).copied();
        if let Some(run) = corrupt.filter(|_| ready == 0) {
            return self.sink(run, 0);
        }
        let enough = self.enough(&self.oldest[..ready.min(UPPERS_DOWN_MAX)]);
        // Runs older than a corrupt run must go down first, however small they are.
        if enough.is_none()
            && corrupt.is_none()
            && let Some(chosen) = self.pick_intra_l0(field)
        {
            return chosen;
        }
        if ready == 0 {
            return PickProgress::Nothing;
        }
        self.merge_oldest(enough.unwrap_or(ready.min(UPPERS_DOWN_MAX)));
        PickProgress::Step
    }

    /// Selects up to `count` of the oldest runs of level 0 for a downward compaction.
    fn merge_oldest(&mut self, count: usize) {
        self.pick_aged(0, self.bounds.uppers(&self.oldest[..count]));
        self.merge_down(0);
    }

    /// The number of these runs to merge down together: enough to reach [`Policy::level_0_blocks`],
    /// plus up to a quarter more, because they overlap the same lowers.
    fn enough(&self, oldest: &[Run]) -> Option<usize> {
        let (least, mut blocks, mut enough) = (self.policy.level_0_blocks, 0, None);
        for (count, run) in (1..).zip(oldest) {
            blocks += run.entry.blocks();
            if blocks >= least && (enough.is_none() || 4 * blocks <= 5 * least) {
                enough = Some(count);
            }
        }
        enough
    }

    /// Picks an intra-L0 compaction, if one is possible.
    fn pick_intra_l0(&mut self, field: &PickerInput<'_>) -> Option<PickProgress> {
        let IntraL0 { from, count, .. } =
            intra_l0::find(&self.oldest, &self.policy, |run| field.is_available(run))?;
        if !self.bounds.allow(self.oldest[from..][..count].iter()) {
            return None;
        }
        self.pick_aged(from, count);
        self.picked.lowers.clear();
        (self.picked.target, self.picked.tail_after) = (0, None);
        (self.picked.drop_tombstones, self.phase) = (false, Phase::Chosen);
        Some(PickProgress::Choice)
    }

    /// Selects `count` of the oldest runs, starting at `from`. Selects fewer if that would split
    /// the runs of one order number, unless every count would. The output inherits that number, and
    /// would be indistinguishable from the remaining runs, which are newer than its other inputs.
    fn pick_aged(&mut self, from: usize, count: usize) {
        let whole = (1..=count).rev().find(|count| !intra_l0::splits(&self.oldest, from + count));
        let runs = &self.oldest[from..][..whole.unwrap_or(count)];
        self.picked.uppers.clear();
        self.picked.uppers.extend(runs.iter().copied());
    }
}

/// The next run of a level after `last`, or the first one, that overlaps `hull`.
fn next_lower(
    level: u8,
    hull: &KeyRange,
    last: Option<&Run>,
    field: &PickerInput<'_>,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Option<Run>, Stop> {
    let is_between = |run: &Run| run.level == level && run.range().overlaps(hull);
    let from = match last {
        Some(last) => manifest::key_after(&last.key()),
        None => {
            let floor = field.manifest.floor(level, &hull.first, cache, pins)?;
            if floor.as_ref().is_some_and(is_between) {
                return Ok(floor);
            }
            Some(manifest::key(level, &Rank { order: 0, first: hull.first }))
        }
    };
    let Some(from) = from else { return Ok(None) };
    Ok(field.manifest.next(&from, cache, pins)?.filter(is_between))
}
