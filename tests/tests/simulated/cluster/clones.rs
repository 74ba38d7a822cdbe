//! The scenarios on volumes with clones.

use outrider_core::format::features::INCOMPAT_CLONES;
use outrider_tests::check::shared_blocks::COUNTED;
use outrider_tests::scenario::{Scenario, features};

#[test]
fn shared_blocks_are_counted_and_never_overwritten() {
    for name in ["mount", "export", "archive", "full", "chaos"] {
        let scenario = Scenario::find(name).expect("a scenario");
        // The faults of a seed may leave no time for a clone.
        let has_shared =
            (0..40).filter(|seed| features::draw(*seed) & INCOMPAT_CLONES != 0).any(|seed| {
                let report = scenario.run(&mut (scenario.world)(seed));
                assert_eq!(report.violation, None, "{name}, seed {seed}");
                report.work.iter().any(|(what, count)| *what == COUNTED && *count > 0)
            });
        assert!(has_shared, "{name} shares no block");
    }
}
