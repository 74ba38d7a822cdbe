//! Mounts with an embedded server: serving, unmounting in any order, kills, and invalid slots.
//!
//! Needs root and /dev/fuse.

use crate::process::{is_alone, program, until};
use crate::volume::{Mount, Volume};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

/// A short recovery window, so that a killed client's locks are released soon.
const RECOVERY_MS: u32 = 11_000;
/// The time limit of an unmount that has nothing to wait for.
const PROMPT: Duration = Duration::from_secs(15);

fn outrider(args: &[&str], path: &Path) -> Output {
    Command::new(program()).args(args).arg(path).output().unwrap()
}

fn status(of: &Path) -> Value {
    let output = outrider(&["status", "--json"], of);
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Waits until the leader is in this slot and responds.
fn await_leader(volume: &Volume, slot: u8) {
    until("this slot leads", || {
        let status = status(&volume.device());
        let term = status["leader"]["term"].as_str().unwrap_or_default();
        let leads = status["leader"]["answers"] == true && term.ends_with(&format!(".{slot}"));
        leads.then_some(())
    });
}

fn write(at: &Path, name: &str) {
    let mut file = File::create(at.join(name)).unwrap();
    file.write_all(name.as_bytes()).unwrap();
    file.sync_all().unwrap();
}

fn mount_with_server(volume: &Volume, slot: u8) -> (Mount, std::path::PathBuf) {
    volume.mount_with(&format!("voter{slot}"), &format!("quorum_slot_nr={slot}"))
}

/// The process of a mount's embedded server.
fn server_of(mount: &Mount) -> Pid {
    let pid = mount.process.id();
    until("the mount has a server", || {
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
        let children =
            tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("children")).ok());
        let children: Vec<String> = children.collect();
        let mut pids = children.iter().flat_map(|pids| pids.split_whitespace());
        pids.find_map(|pid| {
            let words = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
            let serves = words.split(|byte| *byte == 0).any(|word| word == b"server");
            serves.then(|| Pid::from_raw(pid.parse().unwrap()).unwrap())
        })
    })
}

fn stop_promptly(mount: Mount) {
    let begun = Instant::now();
    mount.stop();
    assert!(begun.elapsed() < PROMPT, "unmounting took {:?}", begun.elapsed());
}

#[test]
fn a_mount_serves_itself_and_is_unmounted_while_it_leads() {
    // A fork by another test would keep a closed file open, and so the mount busy.
    if !is_alone() {
        return;
    }
    let Some(volume) = Volume::of_voters("256M", 1, RECOVERY_MS) else { return };
    let (mount, at) = mount_with_server(&volume, 0);
    await_leader(&volume, 0);
    write(&at, "one");
    assert_eq!(status(&at)["slots_here"], serde_json::json!([0]));
    stop_promptly(mount);
    let after = status(&volume.device());
    assert_eq!(after["voters"][0]["state"], "stopped");
    assert_eq!(after["slots_here"], serde_json::json!([]));
    // In the background, the mount and its server both detach from the terminal.
    let at = volume.at("voter0");
    let device = volume.device();
    let options = ["mount", "-o", "quorum_slot_nr=0", device.to_str().unwrap()];
    let mounted = outrider(&options, &at);
    assert!(mounted.status.success(), "{mounted:?}");
    assert_eq!(fs::read(at.join("one")).unwrap(), b"one");
    let unmounted = outrider(&["umount"], &at);
    assert!(unmounted.status.success(), "{unmounted:?}");
    assert_eq!(status(&volume.device())["voters"][0]["state"], "stopped");
    volume.check();
}

#[test]
fn unavailable_slot_fails_the_mount() {
    let Some(volume) = Volume::of_voters("256M", 1, RECOVERY_MS) else { return };
    let device = volume.device();
    let mut server = volume.serve();
    let at = volume.at("refused");
    for (slot, expected) in [("1", "has no server in slot 1"), ("0", "is in use on this host")] {
        for front in [&["-f"][..], &[]] {
            let options = format!("quorum_slot_nr={slot}");
            let mut args = vec!["mount", "-o", &options];
            args.extend(front);
            args.push(device.to_str().unwrap());
            let refused = outrider(&args, &at);
            let printed = String::from_utf8(refused.stderr).unwrap();
            assert!(!refused.status.success() && printed.contains(expected), "{printed}");
            assert!(printed.lines().all(|line| line.contains(expected)), "{printed}");
        }
    }
    server.stop();
}

#[test]
fn voters_and_others_are_unmounted_in_any_order() {
    for order in [[0, 1, 2], [2, 1, 0], [1, 0, 2], [0, 2, 1]] {
        let Some(volume) = Volume::of_voters("256M", 2, RECOVERY_MS) else { return };
        let (zero, _) = mount_with_server(&volume, 0);
        await_leader(&volume, 0);
        let (one, _) = mount_with_server(&volume, 1);
        let (plain, at) = volume.mount_with("plain", "nojournal");
        let mut mounts = [Some(zero), Some(one), Some(plain)];
        for (done, which) in order.into_iter().enumerate() {
            stop_promptly(mounts[which].take().unwrap());
            if mounts[2].is_some() {
                // Writes work even if this is the last mount and the servers' own mounts have left.
                write(&at, &format!("after{done}"));
            }
        }
        until("the last server ends by itself", || {
            let status = status(&volume.device());
            let stopped = |slot: usize| status["voters"][slot]["state"] == "stopped";
            (stopped(0) && stopped(1)).then_some(())
        });
        volume.check();
    }
}

#[test]
fn killed_server_restarts_in_its_slot() {
    let Some(volume) = Volume::of_voters("256M", 1, RECOVERY_MS) else { return };
    // Without a journal, each synced write proves that a server is running.
    let (mut mount, at) = volume.mount_with("voter0", "quorum_slot_nr=0,nojournal");
    await_leader(&volume, 0);
    write(&at, "one");
    // If only the server is killed, the mount restarts it.
    let server = server_of(&mount);
    kill_process(server, Signal::KILL).unwrap();
    mount.process.expect_line("embedded server exited; restarting it");
    write(&at, "two");
    let another = server_of(&mount);
    assert_ne!(another, server);
    // An embedded server keeps running after SIGTERM while its mount exists.
    kill_process(another, Signal::TERM).unwrap();
    write(&at, "three");
    // A paused server is killed by its watchdog. The mount is not.
    kill_process(another, Signal::STOP).unwrap();
    mount.process.expect_line("embedded server exited; restarting it");
    write(&at, "four");
    // If the mount is killed, its server exits too.
    mount.kill();
    let (mount, _) = volume.mount_with("voter0", "quorum_slot_nr=0,courtesy_ms=0");
    await_leader(&volume, 0);
    // The server would stay for the killed client for as long as that is a member.
    until("the killed client is gone", || {
        (status(&volume.device())["leader"]["clients"] == 1).then_some(())
    });
    stop_promptly(mount);
    assert_eq!(status(&volume.device())["voters"][0]["state"], "stopped");
    volume.check();
}

#[test]
fn shutdown_does_not_wait_for_remote_mounts() {
    let Some(volume) = Volume::of_voters("256M", 1, RECOVERY_MS) else { return };
    let (mut voter, at) = mount_with_server(&volume, 0);
    await_leader(&volume, 0);
    let (others, at_others) = volume.mount("others");
    write(&at, "one");
    // Each of the host's processes gets one signal.
    kill_process(server_of(&voter), Signal::TERM).unwrap();
    voter.process.signal(Signal::TERM);
    assert!(voter.process.wait().success());
    until("its server has ended", || {
        let status = status(&volume.device());
        (status["slots_here"] == serde_json::json!([])).then_some(())
    });
    let mut server = volume.serve();
    assert_eq!(fs::read(at_others.join("one")).unwrap(), b"one");
    others.stop();
    server.stop();
    volume.check();
}
