//! Evictions that are followed by rejoins, with files open, mapped and locked.

use outrider_tests::scenario::coherence::rejoin::SCENARIO;
use outrider_tests::trials::trials;

#[test]
fn evicted_mounts_rejoin_and_lost_files_stay_lost() {
    SCENARIO.assert_passes(trials(5));
}

/// Needs `RUSTFLAGS="--cfg outrider_mutants"`.
#[cfg(outrider_mutants)]
#[test]
fn rejoin_mutants_caught() {
    use outrider_core::mutant::Mutant;
    let mutants = [
        Mutant::OldHandleWrites,
        Mutant::LostLockIgnored,
        Mutant::LockHolderWrites,
        Mutant::LostPagesWritten,
        Mutant::LostChangesSynced,
        Mutant::RejoinKeepsCaches,
        Mutant::RejoinRestartsEpochs,
        Mutant::AbortedNotRepeated,
    ];
    assert_eq!(SCENARIO.missed(&mutants, 12), []);
}
