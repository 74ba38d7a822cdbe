//! Tests of the cursors on a model level whose runs have only a key, a size and an overlap.

extern crate std;

use super::{CANDIDATES_MAX, Candidates, Cursors, ROUND_ROBIN_PERIOD, Verdict};
use crate::format::Ino;
use crate::format::key::{Key, KeyBytes};
use crate::format::records::ManifestEntry;
use crate::lsm::manifest::Run;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::vec::Vec;
use zerocopy::FromZeros;

const LEVEL: u8 = 3;

/// A run, and the number of blocks that it overlaps.
#[derive(Debug, Clone, Copy)]
struct ModelRun {
    run: Run,
    below: u64,
}

impl ModelRun {
    fn new(number: usize, blocks: u16, below: u64) -> ModelRun {
        let mut entry = ManifestEntry::new_zeroed();
        let key = KeyBytes::from(Key::inode(Ino(number as u64 + 1)));
        (entry.zones[2].first, entry.zones[2].last) = (key, key);
        entry.item_blocks = blocks.into();
        ModelRun { run: Run::new(LEVEL, 0, entry), below }
    }

    fn key(&self) -> KeyBytes {
        self.run.range().first
    }

    fn is_cheaper(&self, other: &ModelRun) -> bool {
        self.below * other.run.entry.blocks() < other.below * self.run.entry.blocks()
    }
}

/// Makes one pick, as the picker does. Returns the candidates examined, with the selected one last.
fn pick(
    turns: &mut Cursors,
    runs: &[ModelRun],
    idle: impl Fn(usize) -> bool,
) -> Option<Vec<usize>> {
    let (mut contest, from) = turns.begin(LEVEL);
    let start = runs.partition_point(|model| model.key() < from);
    let mut seen = Vec::new();
    for at in (start..runs.len()).chain(0..start).filter(|at| idle(*at)) {
        seen.push(at);
        match contest.score(&runs[at].run, runs[at].below) {
            Verdict::Next => {}
            Verdict::Take => break,
            Verdict::Before => return Some(end(turns, &contest, runs, seen)),
        }
    }
    contest.best().is_some().then(|| end(turns, &contest, runs, seen))
}

/// Advances the cursor, and moves the selected run to the end of `seen`.
fn end(
    turns: &mut Cursors,
    contest: &Candidates,
    runs: &[ModelRun],
    seen: Vec<usize>,
) -> Vec<usize> {
    turns.advance(contest);
    let best = contest.best().unwrap();
    let at = runs.iter().position(|model| model.run == best).unwrap();
    let others = seen.into_iter().filter(|other| *other != at);
    others.chain([at]).collect()
}

fn level() -> impl Strategy<Value = Vec<ModelRun>> {
    let model = (1..256_u16, prop_oneof![Just(0), 1..2000_u64]);
    prop::collection::vec(model, 1..60).prop_map(|all| {
        let numbered = all.into_iter().enumerate();
        numbered.map(|(at, (blocks, below))| ModelRun::new(at, blocks, below)).collect()
    })
}

proptest! {
    /// Each pick selects the cheapest candidate or the round-robin one. It succeeds if any run is
    /// available, and no run is starved.
    #[test]
    fn cheapest_run_is_picked_and_none_starves(
        runs in level(),
        busy in any::<u64>(),
    ) {
        let mut turns = Cursors::new();
        let idle = |at: usize| busy >> (at % 64) & 1 == 0;
        let all = (0..runs.len()).filter(|at| idle(*at)).count();
        let mut last = BTreeMap::new();
        for round in 0..3 * all * usize::from(ROUND_ROBIN_PERIOD) {
            let Some(mut others) = pick(&mut turns, &runs, idle) else {
                panic!("of {all} none was taken");
            };
            let taken = others.pop().unwrap();
            prop_assert!(idle(taken) && others.len() < CANDIDATES_MAX as usize);
            let is_turn = (round + 1) % usize::from(ROUND_ROBIN_PERIOD) == 0;
            prop_assert!(!is_turn || others.is_empty());
            for other in others {
                prop_assert!(!runs[other].is_cheaper(&runs[taken]));
            }
            last.insert(taken, round);
        }
        if all == 0 {
            prop_assert_eq!(pick(&mut turns, &runs, idle), None);
        }
        // Of three round-robin cycles, the last two select each run at least once.
        prop_assert_eq!(last.len(), all);
        prop_assert!(last.values().all(|round| *round >= all * usize::from(ROUND_ROBIN_PERIOD)));
    }
}

#[test]
fn run_without_overlap_is_picked_immediately() {
    let runs = [ModelRun::new(0, 9, 90), ModelRun::new(1, 1, 0), ModelRun::new(2, 9, 0)];
    let mut turns = Cursors::new();
    assert_eq!(pick(&mut turns, &runs, |_| true), Some(std::vec![0, 1]));
    // The next pick starts after it.
    assert_eq!(pick(&mut turns, &runs, |_| true), Some(std::vec![2]));
}

#[test]
fn restarted_pick_examines_same_runs() {
    let turns = Cursors::new();
    let (mut contest, from) = turns.begin(LEVEL);
    let model = ModelRun::new(4, 9, 90);
    assert_eq!(contest.score(&model.run, model.below), Verdict::Next);
    assert_eq!(turns.begin(LEVEL).1, from);
}
