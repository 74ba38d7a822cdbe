//! Users and archive agents under faults.

use outrider_tests::scenario::mount::archive::{RELEASED, SCENARIO, STAGED, WAITED};
use outrider_tests::trials::trials;

#[test]
fn releases_and_stages_are_invisible_under_faults() {
    let mut counts = [0; 3];
    // In some seeds the cluster is down most of the time.
    for seed in 0..trials(1).max(10) {
        let report = SCENARIO.run(&mut (SCENARIO.world)(seed));
        assert_eq!(report.violation, None, "seed {seed}");
        for (name, count) in [RELEASED, STAGED, WAITED].iter().zip(&mut counts) {
            *count += report.work.iter().find(|(it, _)| it == name).map_or(0, |(_, count)| *count);
        }
        if seed + 1 >= trials(1) && !counts.contains(&0) {
            return println!("counted: {counts:?} blocks released, blocks staged and waits");
        }
    }
    panic!("too little work: {counts:?}");
}
