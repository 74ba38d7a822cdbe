//! Evictions that are followed by rejoins, with files open, mapped and locked.

use outrider_tests::scenario::Report;
use outrider_tests::scenario::coherence::rejoin::SCENARIO;
use outrider_tests::trials::trials;

fn run(seed: u64) -> Report {
    SCENARIO.run(&mut (SCENARIO.world)(seed))
}

#[test]
fn evicted_mounts_rejoin_and_lost_files_stay_lost() {
    let reports: Vec<Report> = (0..trials(5)).map(run).collect();
    for (seed, report) in reports.iter().enumerate() {
        assert!(report.violation.is_none(), "seed {seed}: {:?}", report.violation);
    }
    let work = || reports.iter().flat_map(|report| &report.work);
    for what in SCENARIO.required_work {
        assert!(work().any(|(name, count)| name == what && *count > 0), "no {what}");
    }
}

/// Needs `RUSTFLAGS="--cfg outrider_mutants"`.
#[cfg(outrider_mutants)]
#[test]
fn rejoin_mutants_caught() {
    use outrider_core::mutant::{Mutant, activate};
    let mut missed = Vec::new();
    for mutant in [
        Mutant::OldHandleWrites,
        Mutant::LostLockIgnored,
        Mutant::LockHolderWrites,
        Mutant::LostPagesWritten,
        Mutant::LostChangesSynced,
        Mutant::RejoinKeepsCaches,
        Mutant::RejoinRestartsEpochs,
        Mutant::AbortedNotRepeated,
    ] {
        activate(Some(mutant));
        let found = (0..12).find_map(|seed| Some((seed, run(seed).violation?)));
        activate(None);
        println!("{mutant:?}: {found:?}");
        missed.extend(found.is_none().then_some(mutant));
    }
    assert_eq!(missed, []);
}
