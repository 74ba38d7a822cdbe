//! Trims under load and faults.

use outrider_tests::check::discards::DISCARDS;
use outrider_tests::scenario::mount::trims::SCENARIO;
use outrider_tests::trials::trials;

#[test]
fn discards_hit_only_lent_blocks_under_faults() {
    let mut with_discards = 0;
    for seed in 0..trials(1) {
        let report = SCENARIO.run(&mut (SCENARIO.world)(seed));
        assert_eq!(report.violation, None, "seed {seed}");
        let checked = report.work.iter().find(|(name, _)| *name == DISCARDS);
        with_discards += u64::from(checked.is_some_and(|(_, count)| *count > 0));
    }
    // In a run with many crashes, no trim may get as far as a discard.
    assert!(with_discards * 4 >= trials(1) * 3, "only {with_discards} runs have discarded");
}
