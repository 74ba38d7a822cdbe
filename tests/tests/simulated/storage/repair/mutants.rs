//! The rules that keep the rescue tools from destroying data.

use super::{bad_sectors, full, io_errors, several_blocks, stale_undo, zeroed_ranges};
use outrider_core::mutant::{Mutant, activate};

type Detector = fn() -> Result<(), String>;

#[test]
fn rescue_mutants_are_caught() {
    let detectors: [(Mutant, Detector); 10] = [
        (Mutant::OutageCountsAsBadBlocks, || io_errors::repair_each(40)),
        (Mutant::UnreadableCostsFiles, || io_errors::repair_each(40)),
        (Mutant::UndoOmitsReadableBlock, || io_errors::repair_each(40)),
        (Mutant::RevertWithoutProof, stale_undo::used_volumes_are_refused),
        (Mutant::MissingRunsLeaveVolumeOpen, || several_blocks::reused_blocks_stay_private(0)),
        (Mutant::ClosedAfterRoot, several_blocks::closing_survives_power_cuts),
        (Mutant::BlankBlockHidesRoot, || zeroed_ranges::zeroes_hide_no_commit(8)),
        (Mutant::RootBeforeReadBack, || bad_sectors::nothing_is_built_on_bad_sectors(2)),
        (Mutant::WeakBlockNotKept, || bad_sectors::weak_sectors_cost_nothing(2)),
        (Mutant::RedundancyIgnoresFloor, full::is_emptied_after_tune),
    ];
    for (mutant, detector) in detectors {
        activate(Some(mutant));
        let result = detector();
        activate(None);
        println!("{mutant:?}: {}", result.expect_err(&format!("{mutant:?} is not caught")));
    }
}
