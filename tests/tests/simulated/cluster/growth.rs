//! Volumes that grow under load and faults.

use outrider_tests::scenario::mount::growth::SCENARIO;
use outrider_tests::trials::trials;

#[test]
fn volume_grows_under_faults() {
    for seed in 0..trials(1) {
        let report = SCENARIO.run(&mut (SCENARIO.world)(seed));
        assert_eq!(report.violation, None, "seed {seed}");
        assert!(report.work.contains(&("grows", 3)), "seed {seed}: {:?}", report.work);
    }
}
