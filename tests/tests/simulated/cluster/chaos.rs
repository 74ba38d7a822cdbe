//! The `chaos` scenario: a few seeds, one of them run twice.
#![allow(clippy::unwrap_used, reason = "tests")]

use outrider_tests::scenario::chaos::SCENARIO;
use std::collections::BTreeMap;
use std::ops::Range;

/// These seeds reach all the counts required below.
const SEEDS: Range<u64> = 4..12;

#[test]
fn late_writes_of_deposed_leaders_are_harmless() {
    let mut work: BTreeMap<&str, u64> = BTreeMap::new();
    let again = SCENARIO.run(&mut (SCENARIO.world)(SEEDS.start));
    for seed in SEEDS {
        let report = SCENARIO.run(&mut (SCENARIO.world)(seed));
        assert_eq!(report.violation, None, "seed {seed}");
        assert!(seed > SEEDS.start || report.hash == again.hash, "two runs of a seed differ");
        for (what, count) in report.work {
            *work.entry(what).or_default() += count;
        }
    }
    println!("{work:?}");
    for (what, least) in [
        ("failovers", 60),
        ("wake-ups late, and it landed", 30),
        ("commits confirmed", 500),
        ("evictions begun", 30),
        ("evicted clients proven gone", 20),
        ("fences succeeded", 30),
        ("fences failed", 5),
    ] {
        assert!(work[what] >= least, "count too low: {what}");
    }
}
