//! The rules that keep a replica complete. Each detector also runs as a test without its mutant.

use super::site::Outcome;
use super::{bad_copies, bad_data, failover, findings, full_disk, power_cuts, streams, updates};
use outrider_core::mutant::{Mutant, activate};

type Detector = fn() -> Outcome;

#[test]
fn replica_mutants_are_caught() {
    let detectors: [(Mutant, Detector); 42] = [
        (Mutant::ReplicaNameByPrefix, updates::replicas_leave_each_other_alone),
        (Mutant::ReplicaUnguarded, bad_data::clone_of_a_corrupt_file_spares_the_good_copy),
        (Mutant::ReplicaKeepsExpired, power_cuts::update_survives_power_cuts),
        (Mutant::ReplicaListsExpired, updates::snapshot_that_expires_meanwhile_is_not_listed),
        (Mutant::ReplicaSkipsOldBirths, updates::restored_file_is_fetched),
        (Mutant::ReplicaIgnoresMovedManifest, updates::repair_of_the_source_needs_a_rebase),
        (Mutant::ReplicaStateWrittenOnce, power_cuts::update_survives_power_cuts),
        (Mutant::ReplicaStateBeforeFlush, power_cuts::update_survives_power_cuts),
        (Mutant::ReplicaDeletesOthers, updates::late_deletion_spares_the_base),
        (Mutant::ReplicaDeletesBaseEarly, power_cuts::update_survives_power_cuts),
        (Mutant::ReplicaSkipsChecksums, bad_data::new_bad_data_fails_until_it_is_gone),
        (Mutant::ReplicaSkipsReadBack, bad_data::lost_write_is_noticed),
        (Mutant::ReplicaTrustsDoubtedChecksum, bad_data::lost_write_is_noticed),
        (Mutant::ReplicaKeepsBadPending, bad_data::new_bad_data_fails_until_it_is_gone),
        (Mutant::ReplicaTrustsAnyKey, updates::copy_of_the_source_needs_a_rebase),
        (Mutant::ReplicaOverwritesRemains, bad_data::new_start_spares_the_good_copy),
        (Mutant::ReplicaWritesStandIn, bad_copies::better_copy_wins),
        (Mutant::ReplicaForgetsAcceptedFiles, bad_copies::better_copy_wins),
        (Mutant::StaleSourceSucceeds, failover::demoted_source_ends_a_move_only_once),
        (Mutant::ReplicaTrustsListedBlocks, bad_data::listed_zeros_replace_no_good_copy),
        (Mutant::KeptBlockIsStandIn, bad_data::kept_block_outlasts_a_remapped_sector),
        (Mutant::RebaseDiscardsHeld, failover::held_snapshot_is_not_lost_unasked),
        (Mutant::RebaseDiscardsUnasked, updates::rebase_needs_consent_to_go_back),
        (Mutant::VerifyFixesUnconfirmed, bad_data::comparison_never_replaces_a_good_block),
        (Mutant::VerifyExcusesWorseCopy, bad_data::comparison_in_a_doubt_keeps_the_matching_copy),
        (Mutant::OutdatedCopyPasses, bad_data::new_start_takes_an_overwrite_in_doubt),
        (Mutant::SuperBlockServed, streams::cluster_key_is_not_sent),
        (Mutant::PromotionErasesStateEarly, power_cuts::promotion_survives_power_cuts),
        (Mutant::PromotionKeepsList, power_cuts::promotion_survives_power_cuts),
        (Mutant::PromotionKeepsCursor, power_cuts::promotion_survives_power_cuts),
        (Mutant::PromotionReusesNumbers, failover::no_inode_number_is_used_twice),
        (Mutant::TrimKeepsCursor, updates::trim_keeps_what_the_state_claims),
        (Mutant::LateChecksumWins, bad_data::late_checksum_replaces_no_copy),
        (Mutant::DoubtYieldsToChecksum, bad_data::late_checksum_replaces_no_copy),
        (Mutant::AbandonedUpdateResumes, full_disk::abandoned_update_leaves_a_whole_replica),
        (Mutant::AbandonIgnoresOlderCopy, full_disk::abandoned_update_leaves_a_whole_replica),
        (Mutant::RebaseDiscardsNamed, failover::named_snapshot_of_the_old_site_needs_consent),
        (Mutant::SourceNotTold, bad_copies::better_copy_wins),
        (Mutant::LossesLeftBehind, bad_copies::better_copy_wins),
        (Mutant::ClonesNotCorrected, findings::clone_learns_only_of_its_own_data),
        (Mutant::CloneCorrectedBlindly, findings::clone_learns_only_of_its_own_data),
        (Mutant::SourceTrustsReplica, findings::source_lists_only_what_it_confirms),
    ];
    let mut missed = Vec::new();
    for (mutant, detector) in detectors {
        activate(Some(mutant));
        let result = detector();
        activate(None);
        println!("{mutant:?}: {result:?}");
        missed.extend(result.is_ok().then_some(mutant));
    }
    assert_eq!(missed, []);
}
