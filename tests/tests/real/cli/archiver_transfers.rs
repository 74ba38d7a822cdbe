//! The archiver's targets and lock file under failures and misuse. The steps are in
//! `scripts/archive_transfers.py`.
//!
//! Needs root, /dev/fuse and openssl.
#![allow(clippy::unwrap_used, reason = "tests")]

use super::archiver::run_test_of;
use crate::needs::{Need, skip};
use std::fs;
use std::path::Path;
use std::process::Command;

const SCRIPT: &str = "archive_transfers.py";

#[test]
fn target_that_is_unmounted_or_in_the_volume_gets_nothing() {
    if !Need::Python.is_met() {
        return;
    }
    run_test_of(SCRIPT, "targets");
}

#[test]
fn slow_link_and_unreadable_object_are_no_outage() {
    if !Need::Python.is_met() {
        return;
    }
    run_test_of(SCRIPT, "objects");
}

#[test]
fn untrusted_certificate_is_reported_once_with_its_remedy() {
    if !Need::Python.is_met() {
        return;
    }
    run_test_of(SCRIPT, "certificate");
}

#[test]
fn agent_takes_its_lock_file_back() {
    if !Need::Python.is_met() {
        return;
    }
    run_test_of(SCRIPT, "lock");
}

#[test]
fn generator_orders_an_agent_after_its_mounts() {
    if Command::new("systemd-escape").arg("--version").output().is_err() {
        return skip("systemd");
    }
    let dir = tempfile::tempdir().unwrap();
    let settings = [
        ("a", "MOUNT=/old\n MOUNT = '/srv/my data/' \n#MOUNT=/no\nTARGET=s3://b/p\n"),
        ("b", "MOUNT=/data\nTARGET=\"/a-b\""),
    ];
    for (name, text) in settings {
        fs::write(dir.path().join(format!("{name}.conf")), text).unwrap();
    }
    let packaging = Path::new(tests_dir!()).join("../xtask/packaging");
    let mut generator = Command::new(packaging.join("outrider-archive-generator"));
    generator.arg(dir.path()).env("OUTRIDER_ARCHIVE_SETTINGS", dir.path());
    assert!(generator.status().unwrap().success());
    let made = |name| {
        let path = format!("outrider-archive@{name}.service.d/mounts.conf");
        fs::read_to_string(dir.path().join(path)).unwrap()
    };
    assert_eq!(made("a"), "[Unit]\nAfter=srv-my\\x20data.mount\nAfter=srv.mount\n");
    assert_eq!(made("b"), "[Unit]\nAfter=data.mount\nAfter=a\\x2db.mount\n");
}
