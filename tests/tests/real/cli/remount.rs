//! Remounting read-only and read-write while the mount is in use.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::process::{is_alone, program};
use crate::volume::Volume;
use std::fs;
use std::io::ErrorKind::ReadOnlyFilesystem;
use std::path::Path;
use std::process::Command;

/// Calls the program as mount(8) does, with the options from the mount table.
fn remount(volume: &Volume, at: &Path, options: &str) -> Result<(), String> {
    let options = format!("{options},nosuid,relatime,user_id=0,group_id=0,allow_other,remount");
    let mut command = Command::new(program());
    command.arg("mount").arg(volume.device()).arg(at).args(["-o", &options]);
    let output = command.output().unwrap();
    match output.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8(output.stderr).unwrap()),
    }
}

#[test]
fn remount_switches_between_ro_and_rw() {
    // A fork by another test would keep the file open for writing.
    if !is_alone() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ((mount, at), (reader, there)) = (volume.mount("at"), volume.mount_with("there", "ro"));
    let write = || fs::write(at.join("file"), "it").map_err(|error| error.kind());
    assert_eq!(write(), Ok(()));
    assert_eq!(remount(&volume, &at, "ro"), Ok(()));
    assert_eq!(write(), Err(ReadOnlyFilesystem));
    assert_eq!(fs::read(at.join("file")).unwrap(), b"it");
    assert_eq!(remount(&volume, &at, "rw"), Ok(()));
    assert_eq!(write(), Ok(()));

    let refused = remount(&volume, &there, "rw").unwrap_err();
    assert!(refused.contains("was mounted with ro"), "{refused}");
    let nowhere = remount(&volume, at.parent().unwrap(), "ro").unwrap_err();
    assert!(nowhere.contains("no volume is mounted at"), "{nowhere}");
    mount.stop();
    reader.stop();
    server.stop();
}

#[test]
fn read_only_remount_stops_calls_and_access_times_also_after_a_reload() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mount, at) = volume.mount_with("at", "relatime,nocache");
    // In a child, so that no other test's child inherits a descriptor for writing.
    let script = "echo it > file && touch -a -d @0 file";
    assert!(Command::new("sh").args(["-c", script]).current_dir(&at).status().unwrap().success());
    assert_eq!(remount(&volume, &at, "ro"), Ok(()));
    for _ in 0..2 {
        assert!(!volume.outrider(&["seal", "at/file"]).status.success());
        fs::read(at.join("file")).unwrap();
        volume.succeeds(&["reload", "at"]);
    }
    assert_eq!(at.join("file").metadata().unwrap().accessed().unwrap(), std::time::UNIX_EPOCH);
    assert_eq!(remount(&volume, &at, "rw"), Ok(()));
    volume.succeeds(&["seal", "at/file"]);
    mount.stop();
    server.stop();
}
