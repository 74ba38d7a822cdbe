//! Hosts whose pages have several blocks.

use outrider_tests::model::kernel::host::LARGE_WRITE_BACKS;
use outrider_tests::scenario::coherence::SCENARIO;

#[test]
fn hosts_with_different_page_sizes_lose_no_store() {
    // These map files, with pages of 64 and 16, 16 and 4, and 64 and 4 KiB.
    for seed in [11, 31, 107] {
        let report = SCENARIO.run(&mut (SCENARIO.world)(seed));
        assert!(report.violation.is_none(), "seed {seed}: {:?}", report.violation);
        let is_done = |(name, count): &(&str, u64)| *name == LARGE_WRITE_BACKS && *count > 0;
        assert!(report.work.iter().any(is_done), "seed {seed}");
    }
}
