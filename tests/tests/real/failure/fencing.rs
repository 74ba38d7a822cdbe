//! Fencing of dead clients: by a fence program, by the watchdog, and manually.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::process::{Process, memory_dir, program, until, unused_port, write_script};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// A volume in the file `v`, with the shortest recovery window.
pub(super) struct Volume(TempDir);

/// A mount, killed and unmounted on drop.
pub(super) struct Mount(pub(super) Process, pub(super) PathBuf);

impl Mount {
    /// Unmounts it.
    pub(super) fn stop(mut self) {
        assert!(Command::new("umount").arg(&self.1).status().unwrap().success());
        assert!(self.0.wait().success());
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        self.0.kill();
        let _ = Command::new("umount").arg("-l").arg(&self.1).stderr(Stdio::null()).status();
    }
}

impl Volume {
    pub(super) fn make() -> Option<Volume> {
        Volume::make_with("11000")
    }

    /// Creates a volume with this recovery window.
    fn make_with(recovery_ms: &str) -> Option<Volume> {
        if !rustix::process::geteuid().is_root() || !Path::new("/dev/fuse").exists() {
            println!("skipped: needs root and /dev/fuse");
            return None;
        }
        let volume = Volume(memory_dir());
        let voter = format!("0,127.0.0.1,{}", unused_port());
        let args = ["mkfs", "-s", "64M", "--recovery-ms", recovery_ms, "-Q", &voter, "v"];
        assert!(volume.outrider(&args).status.success());
        Some(volume)
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(program());
        command.args(args).current_dir(self.0.path());
        command
    }

    pub(super) fn outrider(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    pub(super) fn serve(&self, more: &[&str]) -> Process {
        let mut server =
            Process::start(&mut self.command(&[&["server", "--slot", "0"], more, &["v"]].concat()));
        server.expect_line("listens at");
        server
    }

    /// A mount that has written a file and has no watchdog, so that killing it simulates a host
    /// crash.
    pub(super) fn mount(&self) -> Mount {
        self.mount_with("at", &["-o", "nowatchdog"])
    }

    pub(super) fn mount_with(&self, name: &str, more: &[&str]) -> Mount {
        let at = self.0.path().join(name);
        fs::create_dir_all(&at).unwrap();
        let args = [&["mount", "-f"], more, &["v", name]].concat();
        let mut mount = Mount(Process::start(&mut self.command(&args)), at);
        mount.0.expect_line("is mounted at");
        fs::write(mount.1.join("file"), [7; 10_000]).unwrap();
        fs::File::open(mount.1.join("file")).unwrap().sync_all().unwrap();
        mount
    }

    /// The `leader` field of `status --json`.
    fn leader(&self) -> Value {
        let output = self.outrider(&["status", "--json", "v"]);
        let mut status: Value = serde_json::from_slice(&output.stdout).unwrap();
        status["leader"].take()
    }

    /// The ID of the only client.
    pub(super) fn client(&self) -> String {
        let output = self.outrider(&["print", "--json", "v", "clients"]);
        let shown: Value = serde_json::from_slice(&output.stdout).unwrap();
        shown["clients"]["mounted"][0]["client"].to_string()
    }

    fn refused(&self, args: &[&str], expected: &str) {
        let output = self.outrider(args);
        let printed = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && printed.contains(expected), "{args:?}: {printed}");
        assert_eq!(printed.lines().count(), 1, "{printed}");
    }

    fn generation(&self) -> Value {
        let output = self.outrider(&["print", "--json", "v", "super"]);
        let mut shown: Value = serde_json::from_slice(&output.stdout).unwrap();
        shown["super"]["generation"].take()
    }

    pub(super) fn assert_clean(&self) {
        let output = self.outrider(&["check", "v"]);
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
fn fence_program_frees_the_loans_of_a_dead_client() {
    let Some(volume) = Volume::make() else { return };
    let script = volume.0.path().join("fence");
    // The first run fails. The second waits until the test has queried the leader.
    let body = "#!/bin/sh\ncd \"${0%/*}\"\necho $1 >> asked\ntest $OUTRIDER_FAILURES -gt 0 &&\n\
        while test -e fence -a ! -e looked; do sleep 0.1; done\n";
    write_script(&script, body);
    volume.refused(&["server", "--slot", "0", "--fence", "v", "v"], "is not an executable file");
    let mut server = volume.serve(&["--courtesy-ms", "0", "--fence", script.to_str().unwrap()]);
    let mut mount = volume.mount();
    let client = volume.client();
    mount.0.kill();
    server.expect_line(&format!("client {client} is evicted"));
    server.expect_line(&format!("client {client} is not fenced"));
    let leader = volume.leader();
    assert_eq!(leader["clients_quarantined"], 1, "{leader}");
    assert_ne!(leader["blocks_quarantined"], 0, "{leader}");
    fs::write(volume.0.path().join("looked"), "").unwrap();
    server.expect_line(&format!("client {client} is fenced"));
    server.expect_line(&format!("client {client} has left the volume"));
    let leader = volume.leader();
    assert_eq!((&leader["clients"], &leader["blocks_quarantined"]), (&0.into(), &0.into()));
    let asked = fs::read_to_string(volume.0.path().join("asked")).unwrap();
    assert_eq!(asked, format!("{client}\n{client}\n"));
    server.stop();
    volume.assert_clean();
}

/// The killed client's locks are released without waiting for the recovery window or the I/O
/// lifetime.
#[test]
fn watchdog_confirms_the_death_of_a_killed_mount() {
    let Some(volume) = Volume::make_with("60000") else { return };
    let mut server = volume.serve(&[]);
    let mut killed = volume.mount_with("killed", &[]);
    let client = volume.client();
    let other = volume.mount_with("other", &[]);
    let began = Instant::now();
    killed.0.kill();
    server.expect_line(&format!("client {client} is evicted"));
    server.expect_line(&format!("client {client} has left the volume"));
    fs::write(other.1.join("file"), [8; 10_000]).unwrap();
    assert_eq!(fs::read(other.1.join("file")).unwrap(), [8; 10_000]);
    assert!(began.elapsed() < Duration::from_secs(20), "it took {:?}", began.elapsed());
    let leader = volume.leader();
    assert_eq!((&leader["clients"], &leader["blocks_quarantined"]), (&1.into(), &0.into()));
    volume.refused(&["fenced", "v", &client], "has no client");
    drop(killed);
    other.stop();
    // Without a leader, the watchdog retries its report until one listens.
    let mut again = volume.mount_with("killed", &[]);
    let client = volume.client();
    server.kill();
    again.0.kill();
    let mut server = volume.serve(&[]);
    server.expect_line(&format!("client {client} has left the volume"));
    drop(again);
    server.stop();
    volume.assert_clean();
}

#[test]
fn manual_fence_releases_a_dead_client() {
    let Some(volume) = Volume::make() else { return };
    volume.refused(&["fenced", "v", "1"], "no server is running");
    let mut server = volume.serve(&[]);
    let mut mount = volume.mount();
    let client = volume.client();
    volume.refused(&["fenced", "v", &client], "is connected");
    volume.refused(&["fenced", "v", "4711"], "has no client 4711");
    mount.0.kill();
    until("its connection has ended", || (volume.leader()["clients_connected"] == 0).then_some(()));
    let printed = volume.outrider(&["fenced", "v", &client]);
    assert!(printed.status.success(), "{printed:?}");
    // There was no wait for the recovery window, and nothing is quarantined.
    let leader = volume.leader();
    assert_eq!((&leader["clients"], &leader["blocks_quarantined"]), (&0.into(), &0.into()));
    volume.refused(&["fenced", "v", &client], "has no client");
    server.stop();
    volume.assert_clean();
}

/// The state of a copy of a volume in use: no clean shutdown, and a recorded client.
#[test]
fn tune_rejects_recorded_clients_unless_fenced() {
    let Some(volume) = Volume::make() else { return };
    let mut server = volume.serve(&[]);
    let mut mount = volume.mount();
    let client = volume.client();
    mount.0.kill();
    server.kill();
    volume.refused(&["tune", "-L", "copy", "v"], &format!("client {client} of v is recorded"));
    volume.refused(&["tune", "--forget-commits", "v"], "confirm with --fenced any");
    assert_eq!(volume.generation(), 1);
    let printed = volume.outrider(&["tune", "-L", "copy", "--fenced", "any", "v"]);
    assert!(printed.status.success(), "{printed:?}");
    assert_eq!(volume.generation(), 2);
    let mut server = volume.serve(&[]);
    let printed = volume.outrider(&["fenced", "v", &client]);
    assert!(printed.status.success(), "{printed:?}");
    server.stop();
    volume.assert_clean();
    let printed = volume.outrider(&["tune", "-L", "again", "v"]);
    assert!(printed.status.success(), "{printed:?}");
}
