//! The archiver's targets and lock file under failures and misuse. The steps are in
//! `scripts/archive_transfers.py`.
//!
//! Needs root, /dev/fuse and openssl.

use super::archiver::run_test_of;

const SCRIPT: &str = "archive_transfers.py";

#[test]
fn target_that_is_unmounted_or_in_the_volume_gets_nothing() {
    run_test_of(SCRIPT, "targets");
}

#[test]
fn slow_link_and_unreadable_object_are_no_outage() {
    run_test_of(SCRIPT, "objects");
}

#[test]
fn untrusted_certificate_is_reported_once_with_its_remedy() {
    run_test_of(SCRIPT, "certificate");
}

#[test]
fn agent_takes_its_lock_file_back() {
    run_test_of(SCRIPT, "lock");
}
