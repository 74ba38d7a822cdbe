//! Reads of resting files through the page cache. The cases are in `paged_reads.py`.
//!
//! Needs root, /dev/fuse and Python.

use crate::failure::restart::crash;
use crate::needs::{Need, skip};
use crate::process::{Process, is_linux_at_least, program};
use crate::volume::{Mount, Volume};
use std::path::Path;
use std::process::{Command, Stdio};

fn start(case: &str, hosts: [&Path; 2]) -> Process {
    let mut python = Command::new("python3");
    python.arg(Path::new(tests_dir!()).join("scripts/paged_reads.py"));
    python.arg(program()).args(hosts).arg(case);
    Process::start(python.stdin(Stdio::piped()).stdout(Stdio::null()))
}

#[track_caller]
fn assert_succeeds(mut script: Process) {
    assert!(script.wait().success(), "{:#?}", script.take_lines());
}

/// Runs a case, with these options for the readers' mount.
fn run(case: &str, options: &str) {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("128M") else { return };
    let mut server = volume.serve();
    let (local, here) = volume.mount_with("here", options);
    let (remote, there) = volume.mount("there");

    assert_succeeds(start(case, [&here, &there]));

    local.stop();
    remote.stop();
    server.stop();
    volume.check();
}

#[test]
fn only_ordinary_opens_of_resting_files_are_paged() {
    run("policy", "rw");
}

#[test]
fn nopagecache_pages_no_resting_file() {
    run("never_paged", "nopagecache");
}

#[test]
fn mount_that_cannot_open_its_own_files_pages_no_resting_file() {
    let Some(volume) = Volume::make("128M").filter(|_| Need::Python.is_met()) else { return };
    let mut server = volume.serve();
    let here = volume.at("here");
    let mut command = Command::new("setpriv");
    command.args(["--bounding-set=-dac_read_search", "--inh-caps=-dac_read_search"]);
    command.arg(program()).args(["mount", "-f"]).arg(volume.device()).arg(&here);
    let local = Mount::start(&mut command, &here);
    let (remote, there) = volume.mount("there");

    assert_succeeds(start("never_paged", [&here, &there]));

    local.stop();
    remote.stop();
    server.stop();
}

#[test]
fn pagecache_also_pages_fresh_files() {
    run("always_paged", "pagecache");
}

#[test]
fn closed_file_keeps_its_pages_until_it_changes() {
    run("closed", "rw");
}

#[test]
fn read_shows_what_this_host_has_staged() {
    run("staged", "rw");
}

#[test]
fn fchmod_succeeds_after_a_delayed_new_mode() {
    run("changed_by_descriptor", "rw");
}

#[test]
fn open_file_loses_its_pages_to_one_upload_at_most() {
    run("held_open", "rw");
}

#[test]
fn tail_follows_a_resting_log_through_rotations() {
    run("tailed", "rw");
}

#[test]
fn read_only_sqlite_sees_each_remote_commit() {
    run("database", "rw");
}

#[test]
fn page_reads_pass_an_append_that_waits_for_the_thaw() {
    run("frozen", "rw");
}

#[test]
fn open_and_closed_files_stay_coherent_through_a_reload() {
    run("reloaded", "rw");
}

#[test]
fn paged_open_is_an_access_unless_it_has_o_noatime() {
    run("accessed", "relatime");
}

#[test]
fn mapping_stays_coherent_through_a_restart() {
    if !is_linux_at_least([6, 9]) {
        return skip("Linux 6.9");
    }
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let _server = volume.serve();
    let ((_local, here), (_remote, there)) = (volume.mount("here"), volume.mount("there"));
    let mut script = start("restarted", [&here, &there]);
    script.expect_line("ready for the crash");

    assert!(crash(&here));
    script.send_line("restarted");

    assert_succeeds(script);
}
