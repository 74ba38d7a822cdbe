//! Volume lookup by label or UUID, and the properties reported to udev.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::loop_device::LoopDevice;
use crate::process::{memory_dir, program};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

/// The command's output (standard error if it fails) and exit code.
fn outrider(args: &[&str]) -> (String, Option<i32>) {
    let output = Command::new(program()).args(args).output().unwrap();
    let printed = if output.status.success() { output.stdout } else { output.stderr };
    (String::from_utf8(printed).unwrap(), output.status.code())
}

/// Creates a volume on a loop device over `file`.
fn make(file: &Path, label: &str) -> Option<LoopDevice> {
    File::create(file).unwrap().set_len(64 << 20).unwrap();
    let device = LoopDevice::over(file)?;
    assert_eq!(outrider(&["mkfs", "-L", label, device.name()]).1, Some(0));
    Some(device)
}

#[test]
fn label_or_uuid_selects_a_unique_device() {
    let dir = memory_dir();
    let label = format!("a label {}", std::process::id());
    let by_label = format!("LABEL={label}");
    assert!(outrider(&["check", &by_label]).0.contains("no device on this host holds"));
    let Some(first) = make(&dir.path().join("first"), &label) else { return };
    let (printed, status) = outrider(&["check", &by_label]);
    assert!(
        status == Some(0) && printed.starts_with(&format!("{} is clean", first.name())),
        "{printed}"
    );
    let Some(second) = make(&dir.path().join("second"), &label) else { return };
    for (command, status) in [("status", 1), ("check", 8)] {
        let (printed, code) = outrider(&[command, &by_label]);
        assert!(printed.contains(first.name()) && printed.contains(second.name()), "{printed}");
        assert_eq!((printed.lines().count(), code), (1, Some(status)), "{printed}");
    }
    let properties = outrider(&["probe", "--udev", second.name()]).0;
    let uuid = properties.lines().find_map(|line| line.strip_prefix("ID_FS_UUID=")).unwrap();
    let printed = outrider(&["check", &format!("UUID={}", uuid.to_uppercase())]).0;
    assert!(printed.starts_with(&format!("{} is clean", second.name())), "{printed}");
}

#[test]
fn blkid_sees_the_device_as_used() {
    let dir = memory_dir();
    let file = dir.path().join("v");
    let name = file.to_str().unwrap();
    let blkid = || Command::new("blkid").args(["--probe", name]).output().unwrap().stdout;
    File::create(&file).unwrap().set_len(64 << 20).unwrap();
    assert_eq!(blkid(), b"");
    assert_eq!(outrider(&["mkfs", name]).1, Some(0));
    let printed = String::from_utf8(blkid()).unwrap();
    // blkid sees a partition table, and no mountable file system.
    assert!(printed.contains("PTTYPE=") && !printed.contains(" TYPE="), "{printed}");
    // mkfs recognizes the volume behind that marker.
    let (printed, status) = outrider(&["mkfs", name]);
    assert!(status == Some(1) && printed.contains("an Outrider volume"), "{printed}");
}

#[test]
fn udev_probe_reports_only_volumes() {
    let dir = memory_dir();
    let file = dir.path().join("v");
    let name = file.to_str().unwrap();
    let probe = || outrider(&["probe", "--udev", name]);
    fs::write(&file, [0; 8192]).unwrap();
    assert_eq!(probe(), (String::new(), Some(0)));
    let label = "x\nID_FS_TYPE=ext4 \u{e9}";
    assert_eq!(outrider(&["mkfs", "-s", "64M", "-L", label, name]).1, Some(0));
    let (printed, _) = probe();
    let printed: Vec<&str> = printed.lines().collect();
    assert_eq!(printed[..2], ["ID_FS_TYPE=outrider", "ID_FS_USAGE=filesystem"]);
    assert_eq!(
        printed[4..],
        [
            "ID_FS_LABEL=x_ID_FS_TYPE=ext4_\u{e9}",
            "ID_FS_LABEL_ENC=x\\x0aID_FS_TYPE=ext4\\x20\u{e9}",
        ]
    );
    let device = File::options().write(true).open(&file).unwrap();
    device.write_all_at(&[9], 0x10040).unwrap();
    assert_eq!(probe().0.lines().collect::<Vec<_>>(), printed, "the spare is used");
    // Without the spare it has no label or UUID, but is still reported as a file system.
    device.write_all_at(&[9], (64 << 20) - 4096 + 0x40).unwrap();
    assert_eq!(probe().0, "ID_FS_TYPE=outrider\nID_FS_USAGE=filesystem\n");
}
