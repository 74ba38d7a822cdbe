//! A device that another host reformats while its volume is in use.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::loop_device::LoopDevice;
use crate::namespace::unshared;
use crate::needs::skip;
use crate::process::{Process, memory_dir, program, unused_port};
use crate::volume::Volume;
use rustix::io::Errno;
use rustix::process::Signal;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::thread;
use std::time::Duration;
use tempfile::TempDir;

const SIZE: &str = "64M";

fn outrider(args: &[&str], device: &Path) -> Output {
    Command::new(program()).args(args).arg(device).output().unwrap()
}

fn make(file: &Path) {
    let voter = format!("0,127.0.0.1,{}", unused_port());
    assert!(outrider(&["mkfs", "-s", SIZE, "-Q", &voter], file).status.success());
}

fn serve(file: &Path) -> Process {
    let mut command = Command::new(program());
    let mut server = Process::start(command.args(["server", "--slot", "0"]).arg(file));
    server.expect_line("listens at");
    server
}

#[test]
fn server_exits_without_writing_to_reformatted_device() {
    let dir = memory_dir();
    let other = dir.path().join("other");
    make(&other);
    let other = fs::read(other).unwrap();
    for (name, new) in [
        ("zeros", vec![0; other.len()]),
        ("something", vec![0x5a; other.len()]),
        ("a volume", other),
    ] {
        let file = dir.path().join("v");
        make(&file);
        let mut server = serve(&file);
        let device = OpenOptions::new().write(true).open(&file).unwrap();
        device.write_all_at(&new, 0).unwrap();
        // Overwrite again, after any write that was in flight has completed.
        thread::sleep(Duration::from_millis(100));
        device.write_all_at(&new, 0).unwrap();
        server.expect_line("the device no longer holds this volume");
        assert!(!server.wait().success(), "{name}");
        assert!(fs::read(&file).unwrap() == new, "{name} was written to");
        fs::remove_file(&file).unwrap();
    }
}

#[test]
fn mount_fails_without_writing_to_reformatted_device() {
    let Some(volume) = Volume::make(SIZE) else { return };
    let _server = volume.serve();
    // Without a journal, nothing is left to write after the sync.
    let (mut mount, at) = volume.mount_with("m", "nojournal");
    let file = File::create(at.join("file")).unwrap();
    file.sync_all().unwrap();
    let zeros = vec![0; fs::metadata(volume.device()).unwrap().len() as usize];
    let device = OpenOptions::new().write(true).open(volume.device()).unwrap();
    device.write_all_at(&zeros, 0).unwrap();
    // Overwrite again, after any write that was in flight has completed.
    thread::sleep(Duration::from_millis(100));
    device.write_all_at(&zeros, 0).unwrap();
    mount.process.expect_line("the device no longer holds this volume");
    let error = file.metadata().unwrap_err();
    assert_eq!(error.raw_os_error(), Some(Errno::IO.raw_os_error()), "{error}");
    assert!(fs::read(volume.device()).unwrap() == zeros, "it was written to");
}

/// Runs a formatting command as if on another host, with `$0` set to the device of a server and a
/// mount.
fn reformat_with(command: &str, what: &str) {
    // The minimum size for XFS.
    let Some(volume) = Volume::make("320M") else { return };
    let Some(device) = LoopDevice::over(&volume.device()) else { return };
    // Both are paused meanwhile: writes issued before their next device check would disturb the
    // command.
    let mut server = Command::new(program());
    server.args(["server", "--no-watchdog", "--slot", "0"]).arg(volume.device());
    let mut server = Process::start(&mut server);
    let (mut mount, at) = volume.mount_with("m", "nowatchdog");
    server.signal(Signal::STOP);
    mount.process.signal(Signal::STOP);
    // Some commands examine every mount of their host, and would block on this one.
    let mut host = unshared("timeout");
    host.args(["-sKILL", "100", "sh", "-c", command, device.name()]);
    let taken = host.output().unwrap();
    if taken.status.code() == Some(127) {
        return skip(&format!("the program of `{command}`"));
    }
    assert!(taken.status.success(), "{taken:?}");
    File::open(&device.0).unwrap().sync_all().unwrap();
    server.signal(Signal::CONT);
    mount.process.signal(Signal::CONT);
    server.expect_line("the device no longer holds this volume");
    assert!(!server.wait().success());
    mount.process.expect_line("the device no longer holds this volume");
    let start = || {
        let mut bytes = vec![0; 4 << 20];
        File::open(volume.device()).unwrap().read_exact_at(&mut bytes, 0).unwrap();
        bytes
    };
    let before = start();
    assert!(
        Command::new("touch").arg(at.join("file")).output().is_ok_and(|it| !it.status.success())
    );
    drop(mount);
    // As after a restart of the service.
    for again in [&["server", "--slot", "0"][..], &["tune", "-L", "mine"]] {
        let printed = String::from_utf8(outrider(again, &volume.device()).stderr).unwrap();
        assert!(printed.contains(&format!("holds {what}")), "{printed}");
    }
    assert!(outrider(&["probe", "--udev"], &volume.device()).stdout.is_empty());
    assert!(start() == before, "{what} was written to");
}

#[test]
fn device_with_foreign_signature_is_never_written_again() {
    // Creating an md array needs a driver, so write only the magic number of its version 1.2
    // format.
    let md = r"printf '\374\116\053\251' | dd of=$0 bs=4096 seek=1";
    let luks = "echo key | cryptsetup luksFormat -q --type luks1 --pbkdf-force-iterations 1000 $0";
    thread::scope(|scope| {
        for (command, what) in [
            ("mkfs.ext4 -qF $0", "an ext2, ext3 or ext4 file system"),
            ("mkfs.xfs -qf $0", "an XFS file system"),
            ("pvcreate -y --devices $0 $0", "an LVM physical volume"),
            ("mkswap -f $0", "swap space"),
            ("echo , | sfdisk -f --no-tell-kernel -X dos $0", "an MBR partition table"),
            ("echo , | sfdisk -f --no-tell-kernel -X gpt $0", "a GPT partition table"),
            (luks, "a LUKS volume"),
            (md, "a RAID member"),
        ] {
            scope.spawn(move || reformat_with(command, what));
        }
    });
}

#[test]
fn volume_is_usable_after_foreign_signature_is_wiped() {
    let Some(volume) = Volume::make(SIZE) else { return };
    let run = |program, option| {
        let output = Command::new(program).arg(option).arg(volume.device()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    run("mkswap", "-f");
    volume.check();
    volume.mount_with("saved", "snapshot").0.stop();
    run("wipefs", "-a");
    let mut server = volume.serve();
    volume.mount("m").0.stop();
    server.stop();
}

/// A volume in a file, and a loop device over it.
fn made_twice() -> Option<(LoopDevice, PathBuf, TempDir)> {
    let dir = memory_dir();
    let file = dir.path().join("v");
    make(&file);
    Some((LoopDevice::over(&file)?, file, dir))
}

#[test]
fn mkfs_rejects_volume_served_by_another_host() {
    let Some((device, file, _dir)) = made_twice() else { return };
    let mut server = serve(&file);
    let refused = outrider(&["mkfs", "-f"], &device.0);
    let printed = String::from_utf8(refused.stderr).unwrap();
    assert!(
        !refused.status.success() && printed.contains("the server of slot 0 is running"),
        "{printed}"
    );
    assert_eq!(printed.lines().count(), 1, "{printed}");
    assert!(outrider(&["status"], &file).status.success());
    // `-ff` overwrites the volume, and the server exits.
    let made = outrider(&["mkfs", "-ff"], &device.0);
    assert!(made.status.success(), "{made:?}");
    server.expect_line("the device no longer holds this volume");
    assert!(!server.wait().success());
    assert!(outrider(&["check"], &device.0).status.success());
}

#[test]
fn mkfs_overwrites_volume_whose_server_died() {
    let Some((device, file, _dir)) = made_twice() else { return };
    serve(&file).kill();
    let made = outrider(&["mkfs", "-f"], &device.0);
    assert!(made.status.success(), "{made:?}");
}

#[test]
fn mkfs_rejects_volume_with_embedded_server() {
    let Some(volume) = Volume::make(SIZE) else { return };
    let Some(device) = LoopDevice::over(&volume.device()) else { return };
    let (mount, _) = volume.mount_with("m", "quorum_slot_nr=0");
    assert!(!outrider(&["mkfs", "-f"], &device.0).status.success());
    mount.stop();
    volume.check();
}

/// Another host cannot distinguish this mount from one that died with its server.
#[test]
fn serverless_mount_blocks_local_mkfs_and_detects_remote_mkfs() {
    let Some(volume) = Volume::make(SIZE) else { return };
    let Some(device) = LoopDevice::over(&volume.device()) else { return };
    let mut server = volume.serve();
    let (mut mount, _) = volume.mount("m");
    server.kill();
    assert!(!outrider(&["mkfs", "-f"], &volume.device()).status.success());
    assert!(outrider(&["mkfs", "-f"], &device.0).status.success());
    mount.process.expect_line("the device no longer holds this volume");
    assert!(outrider(&["check"], &device.0).status.success());
}
