//! Selection of the run to merge down from an oversized level: minimum overlap ratio, with a
//! round-robin cursor against starvation.
//!
//! ```text
//!   begin ---> score* ---------------------> advance
//!              a candidate and the           the next pick in this level starts
//!              blocks that it overlaps       after the last candidate
//! ```
//!
//! # Invariants
//!
//! * A pick examines at most [`CANDIDATES_MAX`] candidates, and selects the one with the fewest
//!   overlapped blocks per block of its own. The first one without overlap is selected immediately,
//!   because it is a trivial move.
//! * One in [`ROUND_ROBIN_PERIOD`] picks of a level selects the run at the round-robin cursor,
//!   whatever it costs. Every run that can be merged is therefore selected eventually, and its
//!   tombstones move down.
//! * The cursors advance only when a run is selected, so a restarted pick examines the same runs.

use crate::format::key::{Key, KeyBytes};
use crate::format::root::LEVELS;
use crate::lsm::manifest::Run;
use crate::lsm::range::after;

/// Maximum number of candidates per pick.
pub(super) const CANDIDATES_MAX: u32 = 32;
/// One in this many picks of a level uses the round-robin cursor.
pub(super) const ROUND_ROBIN_PERIOD: u8 = 16;

/// The cursors of one level.
#[derive(Debug, Clone, Copy)]
struct LevelCursors {
    /// The next round-robin pick selects the first run at or after this key.
    round_robin: KeyBytes,
    /// The next search for candidates starts at this key.
    search: KeyBytes,
    /// Number of picks since the last round-robin pick.
    since: u8,
}

/// The cursors of all levels.
#[derive(Debug)]
pub(super) struct Cursors {
    levels: [LevelCursors; LEVELS],
}

/// The candidates examined for one pick.
#[derive(Debug)]
pub(super) struct Candidates {
    level: u8,
    is_round_robin: bool,
    examined: u32,
    /// The cheapest candidate, and the number of blocks that it overlaps.
    best: Option<(Run, u64)>,
    /// The first key of the last candidate.
    last: KeyBytes,
}

/// The decision after examining a candidate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Examine another.
    Next,
    /// Select this one.
    Take,
    /// Select an earlier one: [`Candidates::best`].
    Before,
}

impl Cursors {
    /// Creates cursors at the smallest key.
    pub(super) fn new() -> Cursors {
        let start = Key::MIN.into();
        Cursors { levels: [LevelCursors { round_robin: start, search: start, since: 0 }; LEVELS] }
    }

    /// Begins a pick in this level. Returns an empty candidate set and the key to start at.
    pub(super) fn begin(&self, level: u8) -> (Candidates, KeyBytes) {
        let place = self.levels[usize::from(level)];
        let is_round_robin = place.since + 1 >= ROUND_ROBIN_PERIOD;
        let from = if is_round_robin { place.round_robin } else { place.search };
        (Candidates { level, is_round_robin, examined: 0, best: None, last: from }, from)
    }

    /// Advances the cursor after one of the candidates was selected.
    pub(super) fn advance(&mut self, contest: &Candidates) {
        let place = &mut self.levels[usize::from(contest.level)];
        let next = after(&contest.last).unwrap_or(Key::MIN.into());
        match contest.is_round_robin {
            true => (place.round_robin, place.since) = (next, 0),
            false => (place.search, place.since) = (next, place.since + 1),
        }
    }
}

impl Candidates {
    /// A placeholder without candidates.
    pub(super) fn none() -> Candidates {
        Candidates { level: 0, is_round_robin: true, examined: 0, best: None, last: KeyBytes::ZERO }
    }

    /// Scores a candidate that overlaps `below` blocks of the next level.
    pub(super) fn score(&mut self, run: &Run, below: u64) -> Verdict {
        self.examined += 1;
        self.last = run.range().first;
        let costs_less = |&(best, its): &(Run, u64)| {
            u128::from(below) * u128::from(best.entry.blocks())
                < u128::from(its) * u128::from(run.entry.blocks())
        };
        let is_best = self.best.as_ref().is_none_or(costs_less);
        if is_best {
            self.best = Some((*run, below));
        }
        match (self.is_round_robin || below == 0 || self.examined >= CANDIDATES_MAX, is_best) {
            (false, _) => Verdict::Next,
            (true, true) => Verdict::Take,
            (true, false) => Verdict::Before,
        }
    }

    /// The cheapest candidate so far.
    pub(super) fn best(&self) -> Option<Run> {
        self.best.map(|(run, _)| run)
    }
}

#[cfg(test)]
mod tests;
