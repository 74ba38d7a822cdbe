//! Guests on exported disks, under faults.

use outrider_tests::scenario::mount::ageing::{COMPARED, is_aged};
use outrider_tests::scenario::mount::export::SCENARIO;
use outrider_tests::trials::trials;

#[test]
fn sectors_keep_what_was_flushed() {
    SCENARIO.assert_passes(trials(3));
}

#[test]
fn guests_and_readers_work_on_an_aged_volume() {
    let mut compared = 0;
    // Some earlier seeds take ten times as long.
    for seed in (41..).filter(|seed| is_aged(*seed)).take(trials(1) as usize) {
        let report = SCENARIO.run(&mut (SCENARIO.world)(seed));
        assert_eq!(report.violation, None, "seed {seed}");
        compared += report.work.iter().find(|(name, _)| *name == COMPARED).unwrap().1;
    }
    assert!(compared > 0);
}
