//! A mount can be made to be only read, and to be written again, while it is in use.
//!
//! Needs user 0 and /dev/fuse, and says so where they are lacking.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::process::program;
use crate::volume::Volume;
use std::fs;
use std::io::ErrorKind::ReadOnlyFilesystem;
use std::path::Path;
use std::process::Command;

/// What mount(8) has the program do, with what it knows from the table of mounts.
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
fn a_mount_is_only_read_and_written_again_as_it_is_told() {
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
