//! The decisions of `auto`, as functions of what it has measured. Sizes are in blocks.
//!
//! Snapshots hold space that writers may need, but an operator needs old ones to undo an accident.
//! A snapshot *expires* when the rules no longer keep it. A deletion before that, for lack of
//! space, is *early*, and its *goal* is the number of blocks that it must free. The *fallback* is
//! the snapshot from before any accident that may still be unnoticed. See
//! `docs/protect/schedule.md`.
//!
//! # Invariants
//!
//! * Only automatic snapshots that are not `protected` are deleted.
//! * An early deletion reaches its goal, which it would miss without any one of its snapshots.
//! * While writes succeed, a state from at least three days ago stays, if there was one. Only
//!   counts that keep less let it expire.
//! * That snapshot and the newest daily one are deleted early only to end a writer's ENOSPC or
//!   wait.
//! * No snapshot is created whose reserve would cause an early deletion.

use crate::admin::snapshots::retention::{expired, fallback, is_daily, surplus};
use crate::admin::snapshots::schedule::Rules;
use crate::admin::snapshots::space::{Costs, FULL_BLOCKS};
use outrider_core::format::snapshots::{Era, SNAPSHOTS_MAX};

/// From this many snapshots on, gaps no longer keep more than the rules ask for. The rest of the
/// limit is for snapshots with other names.
const COUNT_HIGH: usize = SNAPSHOTS_MAX - 16;
const FULL: i64 = FULL_BLOCKS.cast_signed();

/// Why snapshots are deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    Expired,
    MinFree,
    Full,
    /// Metadata needs their long extents.
    Fragmented,
    /// `archive wait` waits for their space.
    Archiver,
}

/// What a run does next, before it deletes the expired snapshots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    Delete(Vec<Era>, Reason),
    Create,
    /// Space is missing, and no deletion helps.
    GiveUp,
    Done,
}

/// A volume at one moment.
#[derive(Debug, Clone)]
pub(super) struct Plan {
    pub(super) rules: Rules,
    /// The hour on this host.
    pub(super) hour: i64,
    /// The hour on most hosts.
    pub(super) common_hour: i64,
    /// The automatic snapshots and their hours, oldest first.
    pub(super) own: Vec<(Era, i64)>,
    /// The number of the other snapshots.
    pub(super) others: usize,
    /// The snapshots that have a hold or are mounted.
    pub(super) protected: Vec<Era>,
    pub(super) costs: Costs,
    /// Negative while the volume's reserves are in use.
    pub(super) free: i64,
    pub(super) min_free: i64,
    /// While calls keep failing, the free space below which that is taken as their cause.
    pub(super) failing_below: Option<i64>,
    /// The space that is missing in long extents, and what the snapshots hold in such.
    pub(super) long_shortage: Option<(i64, Costs)>,
    /// The reserve of a snapshot that is created now.
    pub(super) next_reserve: i64,
    /// The size of the reserve for overwrites.
    pub(super) overwrites: i64,
    /// The free space that `archive wait` waits for, while an archiver runs.
    pub(super) archiver_free: Option<i64>,
}

impl Plan {
    /// Whether this hour, or this day, still needs its snapshot.
    pub(super) fn is_due(&self) -> bool {
        let period = self.rules.period_hours();
        self.own.iter().all(|(_, hour)| hour / period != self.hour / period)
    }

    /// The free space after the creation that is due.
    fn free_after(&self) -> i64 {
        let growth = if self.is_due() { self.next_reserve - self.costs.reserve() } else { 0 };
        self.free - growth.max(0)
    }

    /// Whether space is missing. Only then does a step depend on the held blocks.
    pub(super) fn is_short(&self) -> bool {
        let for_writers = self.archiver_free.max(self.failing_below).unwrap_or(0);
        let wanted = self.min_free.max(FULL).max(for_writers);
        self.min_free > 0 && (self.free_after() < wanted || self.long_shortage.is_some())
    }

    /// The next step. Expired snapshots are deleted first only if space or slots are missing.
    pub(super) fn next(&self) -> Step {
        let usual = if self.is_due() { Step::Create } else { Step::Done };
        if !self.is_short() && self.own.len() + self.others < COUNT_HIGH {
            return usual;
        }

        let expired = self.expired();
        if !expired.is_empty() {
            return Step::Delete(expired, Reason::Expired);
        }
        if !self.is_short() {
            return usual;
        }

        let after = self.free_after();
        // Above its watermark the archiver releases files, which a snapshot does not prevent.
        let delays_writers =
            self.archiver_free.is_some_and(|wanted| after < wanted && wanted <= self.free);
        let is_enough = after >= self.min_free.max(FULL) && !delays_writers;
        self.early().unwrap_or(if is_enough { usual } else { Step::GiveUp })
    }

    /// Whether its steps would end without the space that is missing.
    pub(super) fn is_hopeless(&self) -> bool {
        let mut plan = self.clone();
        loop {
            match plan.next() {
                Step::Delete(eras, _) => plan.assume_deleted(&eras),
                last => return last == Step::GiveUp,
            }
        }
    }

    /// The snapshots that the rules no longer keep.
    pub(super) fn expired(&self) -> Vec<Era> {
        let hours = self.hours();
        let Rules { hourly, daily, .. } = self.rules;
        let mut old = self.deletable(expired(&hours, self.common_hour, hourly, daily));

        // Near the limit of snapshots, only the counts decide, and the oldest make room.
        if old.is_empty()
            && let Some(more) = (hours.len() + self.others).checked_sub(COUNT_HIGH)
        {
            old = self.deletable(surplus(&hours, hourly, daily));
            old.truncate(more + 1);
        }
        old
    }

    /// The position of the snapshot that an unnoticed accident would need.
    fn fallback(&self) -> Option<usize> {
        fallback(&self.hours(), self.common_hour)
    }

    /// The hour of that snapshot, if `--min-free` could be reached by deleting it with others.
    pub(super) fn costly_fallback(&self) -> Option<i64> {
        let [hourly, daily, _, fallback] = self.classes();
        let goal = self.min_free - self.free_after();
        let is_reached =
            |classes: &[Vec<Era>]| self.costs.without_reserves().choose(classes, goal).is_some();

        let usable = [hourly, daily, fallback];
        let is_costly = goal > 0 && !is_reached(&usable[..2]) && is_reached(&usable);
        let (_, hour) = self.own[self.fallback()?];
        is_costly.then_some(hour)
    }

    /// The snapshots in the order in which they are given up: the hourly ones, the daily ones, the
    /// newest daily one, and the [fallback](Self::fallback).
    fn classes(&self) -> [Vec<Era>; 4] {
        let hours = self.hours();
        let (mut daily, hourly): (Vec<_>, _) =
            (0..hours.len()).partition(|at| is_daily(&hours, *at));

        // A snapshot from a wrong clock must not take the place of the newest daily one.
        let newest = daily.iter().rposition(|at| hours[*at] <= self.common_hour).unwrap_or(0);
        let mut newest = daily.split_off(newest);

        let fallback = self.fallback();
        daily.retain(|at| Some(*at) != fallback);
        newest.retain(|at| Some(*at) != fallback);
        [hourly, daily, newest, Vec::from_iter(fallback)].map(|positions| self.deletable(positions))
    }

    /// The deletion that the lack of space justifies.
    fn early(&self) -> Option<Step> {
        let classes = self.classes();

        for (reason, goal) in self.goals() {
            let Some(goal) = goal.filter(|blocks| *blocks > 0) else { continue };

            // `--min-free` alone never costs the newest daily snapshot or the fallback.
            let chosen = if reason == Reason::MinFree {
                self.costs.without_reserves().choose(&classes[..2], goal)
            } else {
                self.costs.choose(&classes, goal)
            };
            if let Some(eras) = chosen {
                return Some(self.early_deletion(eras, reason));
            }
        }

        // Fragmentation costs those two only while calls fail.
        let (goal, costs) = self.long_shortage.as_ref()?;
        let usable = if self.failing_below.is_some() { &classes } else { &classes[..2] };
        let eras = costs.choose(usable, *goal)?;
        Some(self.early_deletion(eras, Reason::Fragmented))
    }

    /// The blocks that each reason asks to free, in the order in which they are tried. A goal
    /// applies only if it is positive.
    fn goals(&self) -> [(Reason, Option<i64>); 6] {
        let failing_below = self.failing_below.filter(|limit| self.free < *limit);
        [
            (Reason::MinFree, Some(self.min_free - self.free_after())),
            // With any smaller gain, a user could have all deleted by nearly filling the volume.
            (Reason::MinFree, Some((self.min_free - self.free + 1) / 2)),
            (Reason::Full, (self.free < FULL).then_some(2 * FULL - self.free)),
            (Reason::Full, self.lacks_overwrites().then_some(-self.overwrites / 2 - self.free)),
            (Reason::Full, failing_below.map(|limit| 2 * limit - self.free)),
            (Reason::Archiver, self.archiver_free.map(|wanted| wanted - self.free)),
        ]
    }

    /// The step that deletes snapshots which were chosen from the [classes](Self::classes).
    fn early_deletion(&self, eras: Vec<Era>, reason: Reason) -> Step {
        // The costs cover all snapshots of the volume, also those that `auto` must leave alone.
        for era in &eras {
            assert!(self.own.iter().any(|(own, _)| own == era), "the snapshot is not automatic");
            assert!(!self.protected.contains(era), "the snapshot is protected");
        }
        Step::Delete(eras, reason)
    }

    /// Whether the reserve for overwrites is nearly used up too.
    fn lacks_overwrites(&self) -> bool {
        self.overwrites > 0 && self.free < -self.overwrites * 3 / 4
    }

    fn hours(&self) -> Vec<i64> {
        self.own.iter().map(|(_, hour)| *hour).collect()
    }

    /// The snapshots at these positions of `own`, without the protected ones.
    fn deletable(&self, positions: impl IntoIterator<Item = usize>) -> Vec<Era> {
        let eras = positions.into_iter().map(|at| self.own[at].0);
        eras.filter(|era| !self.protected.contains(era)).collect()
    }

    /// Assumes that these snapshots are deleted.
    pub(super) fn assume_deleted(&mut self, eras: &[Era]) {
        self.own.retain(|(era, _)| !eras.contains(era));
        self.free += self.costs.remove(eras);
        self.failing_below = None;
        self.long_shortage = None;
    }

    /// Assumes that this hour's snapshot is created.
    pub(super) fn assume_created(&mut self, era: Era) {
        self.own.push((era, self.hour));
        self.free -= self.next_reserve - self.costs.reserve();
        self.costs.push(era, self.next_reserve);
    }
}

#[cfg(test)]
mod tests;
