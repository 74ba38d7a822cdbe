//! Journals, as seen by programs and operators.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::faulty_device::{Fault, FaultyDevice};
use crate::process::{Process, program, until};
use crate::volume::Volume;
use rustix::fs::OFlags;
use serde_json::Value;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::process::Command;

fn output_of(before: &[&str], path: &Path, after: &[&str]) -> String {
    let output = Command::new(program()).args(before).arg(path).args(after).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

fn json(command: &str, path: &Path, after: &[&str]) -> Value {
    serde_json::from_str(&output_of(&[command, "--json"], path, after)).unwrap()
}

/// Syncs a file on a mount, and returns whether the volume then has a journal.
pub(crate) fn has_journal(volume: &Volume, at: &Path) -> bool {
    File::create(at.join("synced")).unwrap().sync_all().unwrap();
    json("print", &volume.device(), &["journals"])["journals"] != Value::Array(Vec::new())
}

#[test]
fn syncs_without_server_are_reported_readable_and_replayed() {
    // The mount's lease outlasts this test on a busy machine.
    let Some(volume) = Volume::of_voters("1G", 1, 120_000) else { return };
    let (mut server, device) = (volume.serve(), volume.device());
    let (mount, at) = volume.mount_with("one", "nowatchdog");
    let [mut all, mut data, mut each] =
        [("all", OFlags::empty()), ("data", OFlags::empty()), ("each", OFlags::DSYNC)].map(
            |(name, flag)| {
                let mut options = File::options();
                options.write(true).create(true).custom_flags(flag.bits() as i32);
                options.open(at.join(name)).unwrap()
            },
        );
    // After this write the client has all the locks and blocks that it needs.
    data.write_all(b"DA").unwrap();
    server.kill();
    all.write_all(b"all").and_then(|()| all.sync_all()).unwrap();
    data.write_all(b"TA").and_then(|()| data.sync_data()).unwrap();
    data.write_all_at(b"data", 0).and_then(|()| data.sync_data()).unwrap();
    each.write_all(b"each").unwrap();
    File::create(at.join("last")).unwrap();
    File::open(&at).unwrap().sync_all().unwrap();
    drop((all, data, each));
    mount.kill();

    let journal = &json("status", &device, &[])["journals"][0];
    assert!(journal["blocks"] == 1024 && journal["since_ms"].is_u64(), "{journal}");
    let (entries, filled) = (&journal["entries"], &journal["blocks_filled"]);
    assert!(entries.as_u64() >= Some(4) && filled.as_u64() >= Some(12), "{journal}");
    let checked = json("check", &device, &[]);
    assert!(checked["clean"] == true && checked["entries_unreplayed"] == *entries, "{checked}");
    let printed = json("print", &device, &["journals"]);
    let run = printed["journals"][0]["unreplayed"][0]["runs"][0]["run"].to_string();
    assert!(output_of(&["print"], &device, &["segment", &run]).contains("inode"));

    let has_all = |name, options| {
        let (mount, at) = volume.mount_with(name, options);
        for name in ["all", "data", "each"] {
            assert_eq!(fs::read_to_string(at.join(name)).unwrap(), name);
        }
        assert!(at.join("last").exists());
        mount.stop();
    };
    has_all("copy", "snapshot");
    let mut server = volume.serve();
    let client = journal["client"].to_string();
    let mut fenced = Command::new(program());
    fenced.arg("fenced").arg(&device).arg(client);
    until("the manual fence is accepted", || fenced.status().unwrap().success().then_some(()));
    server.expect_line("replayed the journal of client");
    has_all("two", "rw");
    server.stop();
    assert_eq!(json("check", &device, &[])["entries_unreplayed"], 0);
    volume.check();
}

#[test]
fn journal_is_on_unless_nojournal() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    for (options, has_one) in [("rw", true), ("nojournal", false)] {
        let (mount, at) = volume.mount_with(options, options);
        assert_eq!(has_journal(&volume, &at), has_one);
        assert_eq!(output_of(&["status"], &at, &[]).contains("OLDEST UNCOMMITTED"), has_one);
        mount.stop();
    }
    server.stop();
    volume.check();
}

/// Kills a mount after changes that only its journal has, and returns the client.
fn crash_after(volume: &Volume, options: &str, change: impl FnOnce(&Path)) -> String {
    let mut server = volume.serve();
    let (mount, at) = volume.mount_with("one", &format!("nowatchdog,{options}"));
    // After this the client has all the locks and numbers that it needs.
    File::create(at.join("old")).unwrap().sync_all().unwrap();
    server.kill();
    change(&at);
    mount.kill();
    json("status", &volume.device(), &[])["journals"][0]["client"].to_string()
}

#[test]
fn dirsync_and_wsync_need_no_fsync() {
    for (option, size) in [("dirsync", 0), ("wsync,dirsync", 7)] {
        let Some(volume) = Volume::of_voters("128M", 1, 120_000) else { return };
        crash_after(&volume, &format!("{option},nofuseblk"), |at| {
            let mut remount = Command::new(program());
            remount.args(["mount", "-o", "remount,wsync"]).arg(volume.device()).arg(at);
            assert_eq!(remount.output().unwrap().status.success(), size > 0);
            let file = File::create(at.join("new")).unwrap();
            file.set_len(size).unwrap();
        });
        let (mount, at) = volume.mount_with("copy", "snapshot");
        assert_eq!(fs::metadata(at.join("new")).unwrap().len(), size);
        mount.stop();
    }
}

#[test]
fn fenced_discards_an_unreadable_journal_only_on_request() {
    for discards in [false, true] {
        let Some(volume) = Volume::of_voters("128M", 1, 120_000) else { return };
        let client = crash_after(&volume, "rw", |at| {
            File::create(at.join("new")).unwrap().sync_all().unwrap();
        });
        let image = fs::read(volume.device()).unwrap();
        let entries = (0..).zip(image.chunks(4096)).filter(|(_, block)| &block[4..8] == b"ORje");
        let fault = Fault::Unreadable(entries.map(|(blkno, _)| blkno).collect());
        let device = FaultyDevice::over(&volume.device(), &fault);
        let path = device.path();
        let path = path.to_str().unwrap();
        let serve = ["server", "--slot", "0", "--fenced", "any", path];
        let mut server = Process::start(&mut volume.command(&serve));
        server.expect_line("listens at");
        for _ in 0..2 {
            until("the leader cannot read the journal", || {
                let output = volume.outrider(&["fenced", path, &client]);
                assert!(!output.status.success());
                String::from_utf8_lossy(&output.stderr).contains("is fenced, but").then_some(())
            });
        }
        if discards {
            volume.succeeds(&["fenced", "--discard-journal", path, &client]);
        } else {
            device.set_fault(Fault::None);
            server.expect_line("replayed the journal of client");
        }
        server.stop();
        let (mount, at) = volume.mount_with("copy", "snapshot");
        assert_eq!(at.join("new").exists(), !discards);
        mount.stop();
    }
}
