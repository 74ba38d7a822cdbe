//! `outrider archive`, with a directory and with an S3 server. The steps are in
//! `scripts/archive.py`, `scripts/archive_backup.py`, `scripts/archive_recovery.py` and
//! `scripts/archive_users.py`.
//!
//! Needs root and /dev/fuse, and for S3 `$RCLONE` or rclone.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::needs::{Need, skip};
use crate::process::{build, memory_dir, program};
use crate::volume::Volume;
use std::path::Path;
use std::process::Command;
use std::sync::{Condvar, Mutex};

static RUNNING: Mutex<usize> = Mutex::new(0);
static ENDED: Condvar = Condvar::new();

/// The permission to run a script, of which there is one for each core. The gate has more threads
/// than that, because most tests wait. These compute, and their names make them start together.
struct Permit;

impl Permit {
    fn acquire() -> Permit {
        let cores = std::thread::available_parallelism().unwrap().get();
        *ENDED.wait_while(RUNNING.lock().unwrap(), |running| *running >= cores).unwrap() += 1;
        Permit
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *RUNNING.lock().unwrap() -= 1;
        ENDED.notify_one();
    }
}

pub(super) fn run_script(test: &str) {
    run_test_of("archive.py", test);
}

pub(super) fn run_test_of(script: &str, test: &str) {
    // Before the volume, with which the test's time limit begins.
    let _permit = Permit::acquire();
    let Some(_can_mount) = Volume::empty() else { return };
    build("outrider-archive");
    let (mut python, dir) = (Command::new("python3"), memory_dir());
    python.arg("-B").arg(Path::new(tests_dir!()).join("scripts").join(script));
    python.env("HOSTS", build("hosts"));
    let output = python.arg(test).env("OUTRIDER", program()).env("TMPDIR", dir.path()).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn odd_tree_is_rebuilt_from_a_directory_and_bad_objects_are_named() {
    if !Need::Python.is_met() {
        return;
    }
    run_script("directory");
}

#[test]
fn reader_waits_out_an_s3_outage_and_a_change_of_agents() {
    if Need::Python.is_met() && Need::S3Server.is_met() {
        run_script("s3");
    }
}

#[test]
fn earlier_states_and_quotas_come_back() {
    if !Need::Python.is_met() {
        return;
    }
    run_test_of("archive_recovery.py", "states");
}

#[test]
fn files_that_a_repair_loses_survive_prune_and_come_back() {
    if !Need::Python.is_met() {
        return;
    }
    run_test_of("archive_recovery.py", "repair");
}

#[test]
fn recovery_pages_put_no_older_backup_over_archived_files() {
    if !Need::Python.is_met() {
        return;
    }
    if Command::new("rsync").arg("--version").output().is_err() {
        return skip("rsync");
    }
    run_test_of("archive_backup.py", "pages");
}

#[test]
fn rebuilt_tree_inherits_no_acl() {
    if !Need::Python.is_met() {
        return;
    }
    run_test_of("archive_recovery.py", "acls");
}

#[test]
fn sync_covers_a_directory_that_keeps_changing() {
    if !Need::Python.is_met() {
        return;
    }
    run_test_of("archive_recovery.py", "busy");
}

#[test]
fn restore_follows_no_symlink_of_a_user_and_no_bind_mount() {
    if !Need::Python.is_met() {
        return;
    }
    run_test_of("archive_users.py", "paths");
}

#[test]
fn deleted_file_is_found_and_printed_times_lead_back() {
    if !Need::Python.is_met() {
        return;
    }
    run_test_of("archive_users.py", "versions");
}

#[test]
fn restore_goes_on_where_features_are_missing() {
    if !Need::Python.is_met() {
        return;
    }
    run_test_of("archive_users.py", "elsewhere");
}

#[test]
fn restore_recall_and_pin_mind_their_limits() {
    if !Need::Python.is_met() {
        return;
    }
    run_test_of("archive_users.py", "limits");
}

#[test]
fn watermarks_ignore_a_limit_on_the_root_directory() {
    let Some(volume) = Volume::with("128M", 1, &["-O", "quotas"]) else { return };
    let _server = volume.serve();
    let (_mount, at) = volume.mount("at");
    volume.succeeds(&["quota", "set", "--bytes=1M", at.to_str().unwrap()]);
    let space = outrider_api::Volume::open(&at).unwrap().space().unwrap();
    assert_eq!(space.bytes, 128 << 20);
    assert!(space.bytes_free > 1 << 20);
}

mod nightly {
    use super::*;

    #[test]
    #[ignore = "slow; cargo xtask nightly runs it"]
    fn tutorial_shows_its_output() {
        if Need::Python.is_met() && Need::S3Server.is_met() {
            run_script("tutorial");
        }
    }
}
