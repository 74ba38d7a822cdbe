//! Recalling, releasing and pinning with `outrider archive`. The steps are in `scripts/archive.py`.
//!
//! Needs root and /dev/fuse.

use super::archiver::run_script;
use crate::needs::Need;

#[test]
fn users_recall_release_and_pin_only_their_own_files() {
    if !Need::Python.is_met() {
        return;
    }
    run_script("owners");
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn agent_stages_without_polling_and_ahead_of_readers_but_not_of_glances() {
    if !Need::Python.is_met() {
        return;
    }
    run_script("readers");
}

#[test]
fn agent_works_despite_leases_and_a_full_volume_and_refuses_a_read_only_mount() {
    if !Need::Python.is_met() {
        return;
    }
    run_script("obstacles");
}
