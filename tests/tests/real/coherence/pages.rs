//! Pages that kernels keep of files: read through, mapped, and stored into, on two hosts.
//!
//! Needs user 0 and /dev/fuse, and says so where they are lacking.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::process::{Process, is_linux_at_least, until};
use crate::volume::Volume;
use rustix::fs::sendfile;
use rustix::process::Signal;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Runs cases of the script, whose races take so many seconds.
fn start(hosts: [&Path; 2], seconds: &str, cases: &[&str]) -> Process {
    let mut python = Command::new("python3");
    python.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/pages.py"));
    Process::start(python.args(hosts).arg(seconds).args(cases).stdout(Stdio::null()))
}

fn are_right(options: [&str; 2], cases: &[&str]) {
    let Some(volume) = Volume::make("128M") else { return };
    let _server = volume.serve();
    let (one, a) = volume.mount_with("a", options[0]);
    let (other, b) = volume.mount_with("b", options[1]);
    let mut script = start([&a, &b], "0.5", cases);
    assert!(script.end().success(), "{:#?}", script.said());
    one.stop();
    other.stop();
    volume.check();
}

fn maps_shared() -> bool {
    let does = is_linux_at_least([6, 16]);
    if !does {
        println!("skipped: needs Linux 6.16");
    }
    does
}

#[test]
fn pages_are_kept_until_anybody_writes() {
    are_right(["cache", "pagecache"], &["kept", "copied", "asynchronous", "grown"]);
}

#[test]
fn page_cache_serves_only_immutable_files_by_default() {
    are_right(["cache", "cache"], &["strict"]);
}

#[test]
fn a_file_ends_behind_what_another_host_has_appended() {
    for option in ["cache", "nopagecache"] {
        are_right([option; 2], &["copied", "followed", "sought", "grown", "forbidden"]);
    }
}

#[test]
fn a_file_that_another_host_shortens_has_no_zeros_behind_its_end() {
    are_right(["cache", "cache"], &["rewritten", "trimmed", "rotated"]);
}

#[test]
fn what_is_under_way_together_changes_nothing_that_programs_see() {
    are_right(["cache", "cache"], &["appended", "streamed"]);
}

#[test]
fn two_hosts_store_into_one_page_and_lose_nothing() {
    if maps_shared() {
        are_right(["cache", "nocache"], &["mapped", "mixed", "resized", "flushed", "crowded"]);
    }
}

#[test]
fn a_mount_ends_that_is_killed_while_its_kernel_drops_pages() {
    let Some(volume) = Volume::make("128M").filter(|_| maps_shared()) else { return };
    let _server = volume.serve();
    let mut mounts = ["a", "b"].map(|name| volume.mount(name).0);
    let mut script = start([&mounts[0].at, &mounts[1].at], "60", &["counted"]);
    let threads = format!("/proc/{}/task", mounts[0].process.id());
    until("a thread waits in a notification", || {
        let stat = |thread: fs::DirEntry| fs::read_to_string(thread.path().join("stat")).ok();
        let mut all = fs::read_dir(&threads).unwrap().flatten().filter_map(stat);
        all.find(|stat| stat.contains("(inval) D"))
    });
    mounts.iter().for_each(|mount| mount.process.signal(Signal::KILL));
    mounts.iter_mut().for_each(|mount| assert!(!mount.process.end().success()));
    assert!(!script.end().success());
}

#[test]
fn a_direct_reader_can_be_killed_that_waits_for_a_server() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let mut server = volume.serve();
    let (_mount, at) = volume.mount("at");
    File::create(at.join("file")).unwrap().set_len(1 << 42).unwrap();
    let mut dd = Command::new("dd");
    dd.args(["if=file", "bs=64M", "iflag=direct"]).current_dir(at).stdout(Stdio::null());
    let mut reader = Process::start(&mut dd);
    let io = format!("/proc/{}/io", reader.id());
    let progress = || fs::read_to_string(&io).unwrap();
    until("he reads", || (!progress().contains("wchar: 0")).then_some(()));
    server.kill();
    until("he waits", || {
        let before = progress();
        std::thread::sleep(Duration::from_secs(1));
        (progress() == before).then_some(())
    });
    reader.signal(Signal::KILL);
    assert!(!reader.end().success());
}

#[test]
fn pages_go_with_the_lease() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let mut server = volume.serve();
    let (writer, at) = volume.mount("at");
    fs::write(at.join("file"), "x").unwrap();
    writer.stop();
    let (_mount, at) = volume.mount_with("at", "noserver=eio:3");
    let (file, copy) = (File::open(at.join("file")).unwrap(), tempfile::tempfile().unwrap());
    // It asks for no attributes, whose time would end.
    let send = || sendfile(&copy, &file, Some(&mut 0), 1);
    assert_eq!(send(), Ok(1));
    server.kill();
    until("the page is gone", || send().err());
}
