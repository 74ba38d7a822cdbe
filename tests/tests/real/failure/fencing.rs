//! Fencing of dead clients: by a fence program, by the watchdog, and manually.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::process::{is_alone, until, write_script};
use crate::volume::{Mount, Volume};
use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

/// A mount that has written a file. With `nowatchdog`, killing it simulates a host crash.
pub(super) fn written(volume: &Volume, name: &str, options: &str) -> Mount {
    let (mount, at) = volume.mount_with(name, options);
    fs::write(at.join("file"), [7; 10_000]).unwrap();
    fs::File::open(at.join("file")).unwrap().sync_all().unwrap();
    mount
}

pub(super) fn unmount(mut mount: Mount) {
    assert!(Command::new("umount").arg(&mount.at).status().unwrap().success());
    assert!(mount.process.wait().success());
}

/// The ID of the only client.
pub(super) fn only_client(volume: &Volume) -> String {
    volume.print("clients").unwrap()["mounted"][0]["client"].to_string()
}

#[test]
fn fence_program_frees_the_loans_of_a_dead_client() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let script = volume.dir().join("fence");
    // The first run fails. The second waits until the test has queried the leader.
    let body = "#!/bin/sh\ncd \"${0%/*}\"\necho $1 >> asked\ntest $OUTRIDER_FAILURES -gt 0 &&\n\
        while test -e fence -a ! -e looked; do sleep 0.1; done\n";
    write_script(&script, body);
    volume.fails(
        &["server", "--slot", "0", "--fence", "volume", "volume"],
        "is not an executable file",
    );
    let mut server =
        volume.serve_with(&["--courtesy-ms", "0", "--fence", script.to_str().unwrap()]);
    let mut mount = written(&volume, "at", "nowatchdog");
    let client = only_client(&volume);
    mount.process.kill();
    server.expect_line(&format!("client {client} is evicted"));
    server.expect_line(&format!("client {client} is not fenced"));
    let leader = volume.leader();
    assert_eq!(leader["clients_quarantined"], 1, "{leader}");
    assert_ne!(leader["blocks_quarantined"], 0, "{leader}");
    fs::write(volume.dir().join("looked"), "").unwrap();
    server.expect_line(&format!("client {client} is fenced"));
    server.expect_line(&format!("client {client} has left the volume"));
    let leader = volume.leader();
    assert_eq!((&leader["clients"], &leader["blocks_quarantined"]), (&0.into(), &0.into()));
    let asked = fs::read_to_string(volume.dir().join("asked")).unwrap();
    assert_eq!(asked, format!("{client}\n{client}\n"));
    server.stop();
    volume.check();
}

/// The killed client's locks are released without waiting for the recovery window or the I/O
/// lifetime.
#[test]
fn watchdog_confirms_the_death_of_a_killed_mount() {
    // A fork by another test would keep a closed file open, and so the mount busy.
    if !is_alone() {
        return;
    }
    let Some(volume) = Volume::of_voters("64M", 1, 60_000) else { return };
    let mut server = volume.serve_with(&[]);
    let mut killed = written(&volume, "killed", "rw");
    let client = only_client(&volume);
    let other = written(&volume, "other", "rw");
    let began = Instant::now();
    killed.process.kill();
    server.expect_line(&format!("client {client} is evicted"));
    server.expect_line(&format!("client {client} has left the volume"));
    fs::write(other.at.join("file"), [8; 10_000]).unwrap();
    assert_eq!(fs::read(other.at.join("file")).unwrap(), [8; 10_000]);
    assert!(began.elapsed() < Duration::from_secs(20), "it took {:?}", began.elapsed());
    let leader = volume.leader();
    assert_eq!((&leader["clients"], &leader["blocks_quarantined"]), (&1.into(), &0.into()));
    volume.fails(&["fenced", "volume", &client], "has no client");
    drop(killed);
    unmount(other);
    // Without a leader, the watchdog retries its report until one listens.
    let mut again = written(&volume, "killed", "rw");
    let client = only_client(&volume);
    server.kill();
    again.process.kill();
    let mut server = volume.serve_with(&[]);
    server.expect_line(&format!("client {client} has left the volume"));
    drop(again);
    server.stop();
    volume.check();
}

#[test]
fn manual_fence_releases_a_dead_client() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    volume.fails(&["fenced", "volume", "1"], "no server is running");
    let mut server = volume.serve_with(&[]);
    let mut mount = written(&volume, "at", "nowatchdog");
    let client = only_client(&volume);
    volume.fails(&["fenced", "volume", &client], "is connected");
    volume.fails(&["fenced", "volume", "4711"], "has no client 4711");
    mount.process.kill();
    until("its connection has ended", || (volume.leader()["clients_connected"] == 0).then_some(()));
    volume.succeeds(&["fenced", "volume", &client]);
    // There was no wait for the recovery window, and nothing is quarantined.
    let leader = volume.leader();
    assert_eq!((&leader["clients"], &leader["blocks_quarantined"]), (&0.into(), &0.into()));
    volume.fails(&["fenced", "volume", &client], "has no client");
    server.stop();
    volume.check();
}

/// The state of a copy of a volume in use: no clean shutdown, and a recorded client.
#[test]
fn tune_rejects_recorded_clients_unless_fenced() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let mut server = volume.serve_with(&[]);
    let mut mount = written(&volume, "at", "nowatchdog");
    let client = only_client(&volume);
    mount.process.kill();
    server.kill();
    volume.fails(
        &["tune", "-L", "copy", "volume"],
        &format!("client {client} of volume is recorded"),
    );
    volume.fails(&["tune", "--forget-commits", "volume"], "confirm with --fenced any");
    assert_eq!(volume.print("super").unwrap()["generation"], 1);
    volume.succeeds(&["tune", "-L", "copy", "--fenced", "any", "volume"]);
    assert_eq!(volume.print("super").unwrap()["generation"], 2);
    let mut server = volume.serve_with(&[]);
    volume.succeeds(&["fenced", "volume", &client]);
    server.stop();
    volume.check();
    volume.succeeds(&["tune", "-L", "again", "volume"]);
}
