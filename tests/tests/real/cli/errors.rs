//! Operator and configuration errors: each is reported in one line, with its cause, before any
//! change.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::loop_device::LoopDevice;
use crate::namespace::unshared;
use crate::needs::Need;
use crate::process::{Process, copy_program, memory_dir, program, unused_port};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

/// Asserts that the command exits with `status` and one line that contains all of `expected`.
fn refused(command: &mut Command, status: i32, expected: &[&str]) {
    let output = command.output().unwrap();
    let printed = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(status), "{command:?}: {printed}");
    assert_eq!(printed.lines().count(), 1, "{command:?}: {printed}");
    assert!(expected.iter().all(|part| printed.contains(part)), "{command:?}: {printed}");
}

fn outrider(args: &[&str]) -> Command {
    let mut command = Command::new(program());
    command.args(args);
    command
}

/// A directory with a volume in the file `v`, and the port of its server.
fn made() -> (TempDir, String, u16) {
    let (dir, port) = (memory_dir(), unused_port());
    let volume = dir.path().join("v").to_str().unwrap().to_owned();
    let voter = format!("0,127.0.0.1,{port}");
    let made = outrider(&["mkfs", "-s", "64M", "-Q", &voter, &volume]).output().unwrap();
    assert!(made.status.success(), "{made:?}");
    (dir, volume, port)
}

#[test]
fn invalid_values_are_reported_with_valid_range() {
    let (_dir, volume, _) = made();
    let both = ["-Q", "0,10.0.0.1,7000", "-Q", "3,10.0.0.1,7000"];
    for command in ["mkfs", "tune"] {
        let expected = ["slots 0 and 3 both have 10.0.0.1:7000"];
        refused(outrider(&[command]).args(both).arg(&volume), 2, &expected);
        let expected = ["--recovery-ms must be at least 11000 with a lease of 1000 ms, not 10999"];
        refused(&mut outrider(&[command, "--recovery-ms", "10999", &volume]), 2, &expected);
        let expected = ["--lease-ms must be from 100 to 60000, not 99"];
        refused(&mut outrider(&[command, "--lease-ms", "99", &volume]), 2, &expected);
    }
    refused(&mut outrider(&["mkfs", "-s", "100MB", &volume]), 2, &["write 100M for 100 MiB"]);
    refused(&mut outrider(&["print", &volume, "roof"]), 2, &["'roof'", "super, quorum, roots"]);
    refused(&mut outrider(&["mkfs", "/dev/absent"]), 1, &["lsblk lists the block devices"]);
}

#[test]
fn mkfs_warns_about_loopback_address() {
    let dir = memory_dir();
    let volume = dir.path().join("v");
    let made = outrider(&["mkfs", "-s", "64M"]).arg(&volume).output().unwrap();
    let printed = String::from_utf8(made.stdout).unwrap();
    assert!(printed.contains("Only this host") && printed.contains("127.0.0.1:12345"), "{printed}");
}

#[test]
fn foreign_signature_is_named_in_error() {
    let dir = memory_dir();
    let file = dir.path().join("disk");
    File::create(&file).unwrap().set_len(64 << 20).unwrap();
    let name = file.to_str().unwrap();
    refused(
        &mut outrider(&["status", name]),
        1,
        &["no Outrider volume", "repair -n searches", "meant to be new, outrider mkfs creates one"],
    );
    let disk = File::options().write(true).open(&file).unwrap();
    disk.write_all_at(b"EFI PART", 512).unwrap();
    let expected = ["holds a GPT partition table, not an Outrider volume"];
    refused(&mut outrider(&["server", "--slot", "0", name]), 1, &expected);
    refused(&mut outrider(&["check", name]), 8, &expected);
}

#[test]
fn unsuitable_devices_are_rejected() {
    let (_dir, volume, _) = made();
    let Some(device) = LoopDevice::with(Path::new(&volume), &["--read-only"]) else { return };
    let name = device.name();
    for args in [&["mkfs", "-f"][..], &["tune", "-L", "x"], &["server", "--slot", "0"]] {
        refused(outrider(args).arg(name), 1, &["is read-only; make it writable"]);
    }
    drop(device);
    let options = ["--sector-size", "8192"];
    let Some(device) = LoopDevice::with(Path::new(&volume), &options) else { return };
    for args in [&["mkfs", "-f"][..], &["status"], &["server", "--slot", "0"]] {
        refused(outrider(args).arg(device.name()), 1, &["size of 8192 bytes", "maximum is 4096"]);
    }
}

#[test]
fn mount_errors_name_cause_and_use_callers_exit_code() {
    if !Need::Mounts.is_met() {
        return;
    }
    let (dir, volume, port) = made();
    let at = dir.path().join("at");
    fs::create_dir(&at).unwrap();
    let helper = dir.path().join("mount.outrider");
    symlink(program(), &helper).unwrap();
    let mount = |expected: &[&str]| {
        let args = ["-o", "noserver=eio:1", &volume, at.to_str().unwrap()];
        refused(outrider(&["mount"]).args(args), 1, expected);
        refused(Command::new(&helper).args(args), 32, expected);
    };
    mount(&["no server of", "start one with outrider server"]);
    let mut server = Process::start(&mut outrider(&["server", "--slot", "0", &volume]));
    server.expect_line("listens at");
    server.kill();
    mount(&[&format!("127.0.0.1:{port}"), "either it is down"]);
    refused(Command::new(&helper).arg(&volume), 1, &["<DIR>"]);

    // The volume must not be below /dev, which is about to be hidden.
    let elsewhere = tempfile::tempdir().unwrap();
    let file = elsewhere.path().join("v");
    fs::copy(&volume, &file).unwrap();
    let mut bare = unshared("sh");
    bare.args(["-c", "mount -t tmpfs none /dev && exec \"$0\" mount \"$@\""]);
    refused(bare.arg(program()).args([&file, elsewhere.path()]), 1, &["no /dev/fuse", "modprobe"]);
}

#[test]
fn unreadable_device_error_suggests_root() {
    if !Need::Root.is_met() {
        return;
    }
    let (dir, volume, _) = made();
    let theirs = dir.path().join("outrider");
    copy_program(program(), &theirs);
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
    fs::set_permissions(&volume, Permissions::from_mode(0o600)).unwrap();
    let mut status = Command::new(&theirs);
    refused(status.args(["status", &volume]).uid(65534).gid(65534), 1, &["run it as root"]);
}
