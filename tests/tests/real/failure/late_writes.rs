//! A mount dies unfenced while it overwrites a file. Its writes land after the survivor's.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use super::fencing::{only_client, unmount, written};
use crate::process::{is_alone, until};
use crate::volume::Volume;
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

const BYTES: usize = 256 << 10;

/// The offsets and the lengths of a file's extents on the device.
fn places(volume: &Volume, path: &str) -> Vec<(u64, usize)> {
    let shown = volume.outrider(&["stat", "--extents", "--json", path]).stdout;
    let shown: Value = serde_json::from_slice(&shown).unwrap();
    let bytes = |blocks: &Value| blocks.as_u64().unwrap() * 4096;
    let extents = shown["files"][0]["extents"].as_array().unwrap().iter();
    extents.map(|it| (bytes(&it["device_block"]), bytes(&it["blocks"]) as usize)).collect()
}

#[test]
fn late_writes_change_nothing_that_the_survivor_has_used() {
    // A fork by another test would keep a closed file open, and so the mount busy.
    if !is_alone() {
        return;
    }
    let options = ["--recovery-ms", "11000", "-O", "clones,snapshots"];
    let Some(volume) = Volume::with("128M", 1, &options) else { return };
    assert!(volume.outrider(&["tune", "--io-lifetime-ms", "3600000", "volume"]).status.success());
    let mut server = volume.serve_with(&[]);
    let mut dead = written(&volume, "at", "nowatchdog");
    let client = only_client(&volume);
    let other = written(&volume, "other", "pagecache");

    let names = ["read", "written", "deleted", "untouched"];
    let open = names.map(|name| {
        let file = File::create(dead.at.join(name)).unwrap();
        for byte in [1, 2] {
            file.write_all_at(&vec![byte; BYTES], 0).unwrap();
            file.sync_all().unwrap();
        }
        file
    });
    let exposed = names.map(|name| places(&volume, &format!("at/{name}"))).concat();
    dead.process.kill();

    assert_eq!(fs::read(other.at.join("read")).unwrap(), [2; BYTES]);
    let file = File::options().write(true).open(other.at.join("written")).unwrap();
    file.write_all_at(&vec![3; BYTES], 0).unwrap();
    drop(file);
    fs::remove_file(other.at.join("deleted")).unwrap();
    volume.succeeds(&["snapshot", "create", "other", "s"]);
    fs::write(other.at.join("new"), vec![4; 16 << 20]).unwrap();
    File::open(other.at.join("new")).unwrap().sync_all().unwrap();

    let device = File::options().write(true).open(volume.device()).unwrap();
    for (at, len) in &exposed {
        device.write_all_at(&vec![9; *len], *at).unwrap();
    }
    device.sync_all().unwrap();

    // A new mount has nothing in its caches.
    let (third, at) = volume.mount("third");
    for (name, byte) in
        [("read", 2), ("written", 3), ("untouched", 2), (".snapshots/s/untouched", 2)]
    {
        assert!(fs::read(at.join(name)).unwrap() == [byte; BYTES], "{name}");
    }
    assert!(fs::read(at.join("new")).unwrap().iter().all(|byte| *byte == 4));
    let status = volume.status();
    assert!(status["leader"]["blocks_quarantined"].as_u64().unwrap() >= 4 * 64, "{status}");
    let reasons = status["reasons"].to_string();
    assert!(reasons.contains(&format!("volume {client}`")), "{reasons}");
    volume.succeeds(&["check", "--snapshots", "volume"]);

    volume.succeeds(&["fenced", "volume", &client]);
    until("the space is back", || (volume.leader()["blocks_quarantined"] == 0).then_some(()));
    drop((open, dead));
    unmount(third);
    unmount(other);
    server.stop();
    volume.check();
}
