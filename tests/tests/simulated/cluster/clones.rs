//! The scenarios on volumes with clones and snapshots.

use outrider_core::format::features::{INCOMPAT_CLONES, INCOMPAT_SNAPSHOTS};
use outrider_tests::check::shared_blocks::COUNTED;
use outrider_tests::check::snapshots::VERIFIED;
use outrider_tests::scenario::{Scenario, features};

/// Runs the scenarios until a seed with the feature has done such work in each.
fn run_until(feature: u64, work: &str, scenarios: &[&str]) {
    for name in scenarios {
        let scenario = Scenario::find(name).expect("a scenario");
        // The faults of a seed may leave no time for it.
        let is_done = (0..40).filter(|seed| features::draw(*seed) & feature != 0).any(|seed| {
            let report = scenario.run(&mut (scenario.world)(seed));
            assert_eq!(report.violation, None, "{name}, seed {seed}");
            report.work.iter().any(|(what, count)| *what == work && *count > 0)
        });
        assert!(is_done, "{name} has no {work}");
    }
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn shared_blocks_are_counted_and_never_overwritten() {
    run_until(INCOMPAT_CLONES, COUNTED, &["mount", "export", "archive", "full", "chaos"]);
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn snapshots_keep_the_state_of_their_instant() {
    run_until(INCOMPAT_SNAPSHOTS, VERIFIED, &["mount", "export", "archive", "full"]);
}
