//! Evictions that are followed by rejoins, with files open, mapped and locked.

use outrider_tests::scenario::coherence::rejoin::SCENARIO;
use outrider_tests::trials::trials;

#[test]
fn evicted_mounts_rejoin_and_lost_files_stay_lost() {
    SCENARIO.assert_passes(trials(5));
}
