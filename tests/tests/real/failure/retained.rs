//! A mount dies unfenced with an open file, on a volume without marks: only changes to the data of
//! that file wait.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use super::fencing::{only_client, unmount, written};
use crate::process::{is_alone, until};
use crate::volume::Volume;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::process::Command;

/// The server dies too, so its successor knows none of the client's locks. The I/O lifetime is an
/// hour, so whatever ends has not waited for it.
#[test]
fn only_writes_to_the_open_file_of_a_dead_host_wait() {
    // A fork by another test would keep a closed file open, and so the mount busy.
    if !is_alone() {
        return;
    }
    let options = ["--recovery-ms", "11000", "-O", "^overwrite-checksums"];
    let Some(volume) = Volume::with("64M", 1, &options) else { return };
    assert!(volume.outrider(&["tune", "--io-lifetime-ms", "3600000", "volume"]).status.success());
    let mut server = volume.serve_with(&[]);
    let mut dead = written(&volume, "at", "nowatchdog");
    let client = only_client(&volume);
    let other = written(&volume, "other", "pagecache");
    fs::write(dead.at.join("database"), [1; 8192]).unwrap();
    let open = File::options().write(true).open(dead.at.join("database")).unwrap();
    open.write_all_at(&[2; 4096], 0).unwrap();
    open.sync_all().unwrap();
    let ino = open.metadata().unwrap().ino();
    let json = |args: &[&str]| serde_json::from_slice::<Value>(&volume.outrider(args).stdout);
    until("the closed file has left the declaration", || {
        let shown = json(&["print", "--json", "volume", "clients"]).ok()?;
        (shown["clients"]["mounted"][0]["declared"] == json!([[ino, ino]])).then_some(())
    });
    dead.process.kill();
    server.kill();
    let mut server = volume.serve_with(&[]);

    let (database, moved) = (other.at.join("database"), other.at.join("moved"));
    assert_eq!(fs::read(&database).unwrap()[4095..4097], [2, 1]);
    assert_eq!(fs::read_dir(&other.at).unwrap().count(), 2);
    fs::write(other.at.join("new"), "new").unwrap();
    fs::write(other.at.join("file"), "overwritten").unwrap();
    fs::rename(&database, &moved).unwrap();
    let mut dd = Command::new("dd");
    dd.args(["if=/dev/zero", "of=moved", "bs=4096", "count=1", "conv=notrunc", "status=none"]);
    let mut writer = dd.current_dir(&other.at).spawn().unwrap();
    until("the write waits", || {
        let counters = volume.outrider(&["metrics", "other"]).stdout;
        let counters = String::from_utf8(counters).unwrap();
        let gauge = counters.lines().find(|line| line.starts_with("outrider_mount_awaiting_fence"));
        gauge.unwrap().ends_with(" 1").then_some(())
    });
    let status = json(&["status", "--json", "volume"]).unwrap();
    assert_eq!(status["retained"][0]["inodes"], json!([[ino, ino]]), "{status}");
    let reasons = status["reasons"].to_string();
    assert!(reasons.contains(&format!("outrider fenced volume {client}")), "{reasons}");
    assert!(reasons.contains("writes to the files that it was writing wait"), "{reasons}");
    assert_eq!(fs::metadata(&moved).unwrap().len(), 8192);
    assert_eq!(writer.try_wait().unwrap(), None);

    assert!(volume.outrider(&["fenced", "volume", &client]).status.success());
    assert!(until("the write has ended", || writer.try_wait().unwrap()).success());
    assert_eq!(fs::read(&moved).unwrap()[4095..4097], [0, 1]);
    drop((open, dead));
    unmount(other);
    server.stop();
    volume.check();
}
