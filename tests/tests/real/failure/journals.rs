//! Journals, as seen by programs and operators.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::process::{program, until};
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
