//! Decides the order of overlapping runs from the root's count of runs in each level.
//!
//! Runs of one level are disjoint, except in level 0, and a newer run is never below an older one
//! that it overlaps. Few assignments of levels satisfy that and the counts. If all of them put one
//! run above another, it is the newer.

use super::run::Run;
use outrider_core::format::root::LEVELS;
use std::cmp::Ordering;

/// The search gives up beyond this many runs of uncertain level, or this many steps.
const RUNS_MAX: usize = 64;
const STEPS_MAX: u32 = 1 << 20;

/// Two overlapping runs, and `Less` if the first is known to be newer.
pub(crate) type Overlap = (usize, usize, Option<Ordering>);

struct Search<'a> {
    runs: &'a [Run],
    /// The overlaps of each run of uncertain level, which is their first.
    uncertain: Vec<(usize, Vec<Overlap>)>,
    levels: Vec<Option<u8>>,
    /// The runs that each level still lacks.
    missing: [u64; LEVELS],
    steps: u32,
    /// For each open pair, the comparisons of its levels that some solution has.
    open: Vec<(usize, usize, Vec<Ordering>)>,
}

/// Returns the pairs of `open` whose order the counts decide, the newer run first.
pub(crate) fn decide(
    runs: &[Run],
    overlaps: &[Overlap],
    open: &[(usize, usize)],
    mut counts: [u64; LEVELS],
) -> Vec<(usize, usize)> {
    let certain = |run: &Run| (run.level == run.level_max).then_some(run.level);
    let levels: Vec<Option<u8>> = runs.iter().map(certain).collect();
    for level in levels.iter().flatten() {
        counts[usize::from(*level)] = counts[usize::from(*level)].saturating_sub(1);
    }
    let uncertain: Vec<usize> = (0..runs.len()).filter(|at| levels[*at].is_none()).collect();
    let total = counts.iter().fold(0u64, |sum, count| sum.saturating_add(*count));
    if open.is_empty() || uncertain.len() > RUNS_MAX || total != uncertain.len() as u64 {
        return Vec::new();
    }
    let with_overlaps = |at: usize| {
        let both_ways =
            |&(a, b, order): &Overlap| [(a, b, order), (b, a, order.map(Ordering::reverse))];
        (at, overlaps.iter().flat_map(both_ways).filter(|(a, ..)| *a == at).collect())
    };
    let mut search = Search {
        runs,
        uncertain: uncertain.into_iter().map(with_overlaps).collect(),
        levels,
        missing: counts,
        steps: 0,
        open: open.iter().map(|(a, b)| (*a, *b, Vec::new())).collect(),
    };
    search.assign(0);
    let decided = |(a, b, seen): &(usize, usize, Vec<Ordering>)| match seen[..] {
        [Ordering::Less] => Some((*a, *b)),
        [Ordering::Greater] => Some((*b, *a)),
        _ => None,
    };
    search.open.iter().filter_map(decided).filter(|_| search.steps < STEPS_MAX).collect()
}

impl Search<'_> {
    /// Tries all levels for the uncertain runs from `nth` on.
    fn assign(&mut self, nth: usize) {
        let Some(&(at, _)) = self.uncertain.get(nth) else {
            for (a, b, seen) in &mut self.open {
                let order = self.levels[*a].cmp(&self.levels[*b]);
                seen.extend((!seen.contains(&order)).then_some(order));
            }
            return;
        };
        for level in self.runs[at].level..=self.runs[at].level_max {
            let allows = |&(_, other, order): &Overlap| {
                self.levels[other].is_none_or(|other| match level.cmp(&other) {
                    Ordering::Equal => level == 0,
                    placed => order.is_none_or(|order| order == placed),
                })
            };
            if self.steps < STEPS_MAX
                && self.missing[usize::from(level)] > 0
                && self.uncertain[nth].1.iter().all(allows)
            {
                self.steps += 1;
                self.missing[usize::from(level)] -= 1;
                self.levels[at] = Some(level);
                self.assign(nth + 1);
                self.levels[at] = None;
                self.missing[usize::from(level)] += 1;
            }
        }
    }
}
