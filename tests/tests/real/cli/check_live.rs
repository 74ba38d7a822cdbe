//! `check` on a volume in use. The leader pins the root that the check reads, so the first attempt
//! finds a consistent state even if the check is paused for a while. After the workload, the check
//! counts the inodes that the mounts left. If the pin expires or the leader dies, the check still
//! finds a consistent state.
//!
//! Needs root and /dev/fuse.

use crate::process::{program, until};
use crate::volume::Volume;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, symlink};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const ROUNDS: u32 = 24;
/// The bytes that a check has read when it has started but not finished.
const MIDWAY: u64 = 600_000;
/// Longer than a pin lasts without renewal.
const LONGER_THAN_PINS: Duration = Duration::from_secs(17);

fn check(device: &Path) -> Output {
    Command::new(program()).args(["check", "--json"]).arg(device).output().unwrap()
}

/// Starts a check and pauses it midway.
fn check_stopped_midway(device: &Path) -> Child {
    let midway = || {
        let mut check = Command::new(program());
        check.args(["check", "--json"]).arg(device).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut check = check.spawn().unwrap();
        let pid = Pid::from_child(&check);
        until("it has read something, or ended", || {
            let io = fs::read_to_string(format!("/proc/{}/io", pid.as_raw_pid())).ok()?;
            let read = io.lines().find_map(|line| line.strip_prefix("rchar: "))?;
            (read.parse::<u64>().unwrap() > MIDWAY || check.try_wait().unwrap().is_some())
                .then_some(())
        });
        let stopped =
            kill_process(pid, Signal::STOP).is_ok() && check.try_wait().unwrap().is_none();
        stopped.then_some(check)
    };
    until("a check is stopped before it ends", midway)
}

fn resume(check: Child) -> Output {
    kill_process(Pid::from_child(&check), Signal::CONT).unwrap();
    check.wait_with_output().unwrap()
}

/// Asserts that the check compared all items and found no error, with or without a pin.
fn is_clean(output: &Output) {
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((&report["clean"], &report["items_compared"]), (&true.into(), &true.into()));
}

/// Runs a check that is paused for longer than the mounts need to change everything.
fn check_stopped(device: &Path) -> Output {
    let mut check = Command::new(program());
    check.args(["check", "--json"]).arg(device).stdout(Stdio::piped()).stderr(Stdio::piped());
    let check = check.spawn().unwrap();
    let pid = Pid::from_child(&check);
    thread::sleep(Duration::from_millis(60));
    // It may have exited.
    if kill_process(pid, Signal::STOP).is_ok() {
        thread::sleep(Duration::from_millis(1500));
        kill_process(pid, Signal::CONT).unwrap();
    }
    check.wait_with_output().unwrap()
}

/// Asserts that the check found a consistent, pinned state. Returns its number of attempts.
fn attempts(output: &Output) -> u64 {
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["pinned"], true, "{report}");
    report["attempts"].as_u64().unwrap()
}

/// Performs every kind of change to a volume.
fn work(top: &Path, round: u32) {
    let dir = top.join(format!("dir{}", round % 3)).join(format!("sub{round}"));
    fs::create_dir_all(&dir).unwrap();
    for number in 0..20u32 {
        let path = dir.join(format!("file{number}"));
        let mut file = File::create(&path).unwrap();
        file.write_all(&vec![number as u8; number as usize * 1300]).unwrap();
        match number % 7 {
            0 => fs::hard_link(&path, dir.join(format!("link{number}"))).unwrap(),
            1 => fs::rename(&path, top.join(format!("moved{round}-{number}"))).unwrap(),
            2 => fs::remove_file(&path).unwrap(),
            3 => file.set_len(u64::from(number) * 500).unwrap(),
            4 => file.write_all_at(b"behind a hole", 300_000).unwrap(),
            5 => symlink("t".repeat(700), dir.join(format!("symlink{number}"))).unwrap(),
            _ => {
                rustix::fs::fsetxattr(
                    &file,
                    "user.name",
                    &[7; 900],
                    rustix::fs::XattrFlags::CREATE,
                )
                .unwrap();
            }
        }
    }
    let moved = top.join(format!("renamed{round}"));
    fs::rename(&dir, &moved).unwrap();
    if round.is_multiple_of(3) {
        fs::remove_dir_all(&moved).unwrap();
    }
    File::open(top).unwrap().sync_all().unwrap();
}

/// The inode numbers below a directory.
fn inodes(top: &Path) -> std::collections::BTreeSet<u64> {
    use std::os::unix::fs::MetadataExt;
    let mut found = std::collections::BTreeSet::new();
    for entry in fs::read_dir(top).unwrap().map(Result::unwrap) {
        let is_new = found.insert(entry.metadata().unwrap().ino());
        if is_new && entry.file_type().unwrap().is_dir() {
            found.extend(inodes(&entry.path()));
        }
    }
    found
}

#[test]
fn volume_in_use_is_consistent_at_first_attempt() {
    let Some(volume) = Volume::with("256M", 1, &["--lease-ms", "3000"]) else { return };
    let (device, mut server) = (volume.device(), volume.serve_slot(0));
    let mounts = ["one", "two"].map(|name| volume.mount(name).0);
    let done = AtomicBool::new(false);
    let checked = thread::scope(|scope| {
        let watching = scope.spawn(|| {
            let mut checked = Vec::new();
            // Run each variant of the check at least once.
            while !done.load(Ordering::Relaxed) || checked.len() <= 3 {
                let output = match checked.len() % 4 {
                    3 => check_stopped(&device),
                    _ => check(&device),
                };
                checked.push(attempts(&output));
            }
            checked
        });
        for (mount, name) in mounts.iter().zip(["a", "b"]) {
            let top = mount.at.join(name);
            scope.spawn(move || {
                fs::create_dir(&top).unwrap();
                (0..ROUNDS).for_each(|round| work(&top, round));
            });
        }
        // A worker is almost done when its directory for this round exists.
        let last = format!("renamed{}", ROUNDS - 2);
        for (mount, name) in mounts.iter().zip(["a", "b"]) {
            until("all is done", || mount.at.join(name).join(&last).exists().then_some(()));
        }
        done.store(true, Ordering::Relaxed);
        watching.join().unwrap()
    });
    assert!(checked.iter().all(|attempts| *attempts == 1), "{checked:?}");
    let there = inodes(&mounts[0].at).len() as u64;
    for mut mount in mounts {
        mount.process.stop();
    }
    server.stop();
    // The check needs no leader.
    let output = check(&device);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    // The root directory has no entry.
    assert_eq!(report["counts"]["inodes"], there + 1, "{report}");
    assert_eq!(report["items_compared"], true);
    assert_eq!(report["pinned"], false);
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn a_check_outlives_its_pin_and_its_leader() {
    let Some(volume) = Volume::with("256M", 2, &[]) else { return };
    let (device, mut leader) = (volume.device(), volume.serve_slot(0));
    let mut next = volume.start_server(1);
    let mut mount = volume.mount("one").0;
    let top = mount.at.join("a");
    fs::create_dir(&top).unwrap();
    let mut rounds = 0..;
    let mut work = |count: usize| rounds.by_ref().take(count).for_each(|round| work(&top, round));
    work(ROUNDS as usize);

    let stopped = check_stopped_midway(&device);
    let since = Instant::now();
    while since.elapsed() < LONGER_THAN_PINS {
        work(1);
        thread::sleep(Duration::from_millis(200));
    }
    is_clean(&resume(stopped));

    let stopped = check_stopped_midway(&device);
    leader.kill();
    next.expect_line("listens at");
    work(ROUNDS as usize);
    is_clean(&resume(stopped));

    mount.process.stop();
    next.stop();
    is_clean(&check(&device));
}
