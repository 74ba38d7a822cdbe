//! Guests on exported disks, under faults.

use outrider_tests::scenario::mount::export::SCENARIO;
use outrider_tests::trials::trials;

#[test]
fn sectors_keep_what_was_flushed() {
    SCENARIO.assert_passes(trials(3));
}
