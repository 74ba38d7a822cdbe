//! Volumes that are named by their label or UUID, and what udev is told of them.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::loop_device::LoopDevice;
use crate::process::{memory_dir, program};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

/// What it says, and its status.
fn outrider(args: &[&str]) -> (String, Option<i32>) {
    let output = Command::new(program()).args(args).output().unwrap();
    let said = if output.status.success() { output.stdout } else { output.stderr };
    (String::from_utf8(said).unwrap(), output.status.code())
}

/// A volume in a file, on a block device.
fn make(file: &Path, label: &str) -> Option<LoopDevice> {
    File::create(file).unwrap().set_len(64 << 20).unwrap();
    let device = LoopDevice::over(file)?;
    assert_eq!(outrider(&["mkfs", "-L", label, device.name()]).1, Some(0));
    Some(device)
}

#[test]
fn a_label_or_uuid_names_the_one_device_that_has_it() {
    let dir = memory_dir();
    let label = format!("a label {}", std::process::id());
    let by_label = format!("LABEL={label}");
    assert!(outrider(&["check", &by_label]).0.contains("no device of this host holds"));
    let Some(first) = make(&dir.path().join("first"), &label) else { return };
    let (said, status) = outrider(&["check", &by_label]);
    assert!(status == Some(0) && said.starts_with(&format!("{} is clean", first.name())), "{said}");
    let Some(second) = make(&dir.path().join("second"), &label) else { return };
    for (command, status) in [("status", 1), ("check", 8)] {
        let (said, code) = outrider(&[command, &by_label]);
        assert!(said.contains(first.name()) && said.contains(second.name()), "{said}");
        assert_eq!((said.lines().count(), code), (1, Some(status)), "{said}");
    }
    let properties = outrider(&["probe", "--udev", second.name()]).0;
    let uuid = properties.lines().find_map(|line| line.strip_prefix("ID_FS_UUID=")).unwrap();
    let said = outrider(&["check", &format!("UUID={}", uuid.to_uppercase())]).0;
    assert!(said.starts_with(&format!("{} is clean", second.name())), "{said}");
}

#[test]
fn programs_that_know_no_volumes_see_that_something_is_here() {
    let dir = memory_dir();
    let file = dir.path().join("v");
    let name = file.to_str().unwrap();
    let blkid = || Command::new("blkid").args(["--probe", name]).output().unwrap().stdout;
    File::create(&file).unwrap().set_len(64 << 20).unwrap();
    assert_eq!(blkid(), b"");
    assert_eq!(outrider(&["mkfs", name]).1, Some(0));
    let said = String::from_utf8(blkid()).unwrap();
    // A partition table, and no file system that anybody would mount.
    assert!(said.contains("PTTYPE=") && !said.contains(" TYPE="), "{said}");
    // What is made anew is told by what it is.
    let (said, status) = outrider(&["mkfs", name]);
    assert!(status == Some(1) && said.contains("an Outrider volume"), "{said}");
}

#[test]
fn udev_is_told_of_volumes_and_of_nothing_else() {
    let dir = memory_dir();
    let file = dir.path().join("v");
    let name = file.to_str().unwrap();
    let probe = || outrider(&["probe", "--udev", name]);
    fs::write(&file, [0; 8192]).unwrap();
    assert_eq!(probe(), (String::new(), Some(0)));
    let label = "x\nID_FS_TYPE=ext4 \u{e9}";
    assert_eq!(outrider(&["mkfs", "-s", "64M", "-L", label, name]).1, Some(0));
    let (said, _) = probe();
    let said: Vec<&str> = said.lines().collect();
    assert_eq!(said[..2], ["ID_FS_TYPE=outrider", "ID_FS_USAGE=filesystem"]);
    assert_eq!(
        said[4..],
        [
            "ID_FS_LABEL=x_ID_FS_TYPE=ext4_\u{e9}",
            "ID_FS_LABEL_ENC=x\\x0aID_FS_TYPE=ext4\\x20\u{e9}",
        ]
    );
    // Damaged it is found by no name, and is no free space either.
    File::options().write(true).open(&file).unwrap().write_all_at(&[9], 0x10040).unwrap();
    assert_eq!(probe().0, "ID_FS_TYPE=outrider\nID_FS_USAGE=filesystem\n");
}
