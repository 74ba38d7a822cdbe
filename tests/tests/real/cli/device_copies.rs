//! Serverless mounts: copies of a volume, read without a server while the original is in use.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::loop_device::LoopDevice;
use crate::needs::Need;
use crate::process::{Process, is_alone, program};
use crate::volume::{Mount, Volume};
use rustix::io::Errno;
use serde_json::Value;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Instant;

fn outrider(args: &[&str], path: &Path) -> Output {
    Command::new(program()).args(args).arg(path).output().unwrap()
}

/// A command's JSON output.
fn json(args: &[&str], path: &Path) -> Value {
    let output = outrider(args, path);
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{args:?}: {output:?}"))
}

/// Makes a read-only copy of the volume, between two commits.
fn snapshot(volume: &Volume, name: &str) -> PathBuf {
    let copy = volume.copy(name);
    fs::set_permissions(&copy, Permissions::from_mode(0o400)).unwrap();
    copy
}

/// Mounts a copy with `-o snapshot`.
pub(super) fn read(copy: &Path, at: PathBuf) -> Mount {
    let begun = Instant::now();
    let mut command = Command::new(program());
    command.args(["mount", "-f", "-o", "snapshot"]).arg(copy).arg(&at);
    let mut mount = Mount { process: Process::start(&mut command), at };
    mount.process.expect_line("is mounted at");
    println!("a copy can be read after {:?}", begun.elapsed());
    mount
}

fn script(name: &str, at: &Path) -> String {
    let script = Path::new(tests_dir!()).join("volumes").join(name);
    let output = Command::new("python3").arg(script).arg(at).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// A line for each file, except the `open*` files, whose state in the copy is undefined.
fn list(at: &Path) -> Vec<String> {
    let lines = script("list.py", at);
    lines.lines().filter(|line| !line.starts_with("'open")).map(str::to_owned).collect()
}

fn write_durably(path: PathBuf, text: &str) -> File {
    let mut file = File::create(path).unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file.sync_all().unwrap();
    file
}

fn errno<T>(result: io::Result<T>) -> Option<Errno> {
    result.err().and_then(|error| Errno::from_io_error(&error))
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn snapshots_are_readable_beside_the_live_volume() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (used, at) = volume.mount("used");
    script("fill.py", &at);
    let (dead, theirs) = volume.mount("dead");
    drop(write_durably(theirs.join("of the dead"), "durable"));
    dead.kill();
    let first = list(&at);
    assert!(first.len() > 400 && first.iter().any(|line| line.contains("of the dead")));
    let open = write_durably(at.join("open and deleted"), "durable");
    fs::remove_file(at.join("open and deleted")).unwrap();
    fs::write(at.join("open: not durable"), "text").unwrap();
    let one = snapshot(&volume, "one");
    fs::remove_dir_all(at.join("many")).unwrap();
    drop(write_durably(at.join("small"), "otherwise"));
    let second = list(&at);
    let other = snapshot(&volume, "other");
    let clients = volume.leader()["clients"].take();
    let before = [&one, &other].map(|copy| fs::read(copy).unwrap());

    let mount = read(&one, volume.at("read"));
    let device = LoopDevice::with(&other, &["--read-only"]);
    let others = device.as_ref().map(|device| read(&device.0, volume.at("others")));
    assert_eq!(list(&mount.at), first);
    assert!(others.iter().all(|other| list(&other.at) == second));
    assert_eq!(errno(fs::write(mount.at.join("new"), "")), Some(Errno::ROFS));
    assert_eq!(errno(fs::remove_file(mount.at.join("small"))), Some(Errno::ROFS));
    for command in ["df", "stat", "statfs", "counters", "locks"] {
        json(&[command, "--json"], &mount.at);
    }
    let walked = json(&["walk-inodes", "--json", "meta_seq", "0", "-1"], &mount.at);
    assert!(walked["inodes"].as_array().unwrap().len() > 400);

    // The original is unaffected.
    write_durably(at.join("after"), "text").write_all_at(b"more", 0).unwrap();
    assert_eq!(volume.leader()["clients"], clients);
    // The original's server is not mistaken for a server of the copy.
    let status = json(&["status", "--json"], &one);
    let printed = status["trouble"].as_str().unwrap_or_default();
    assert!(printed.contains("this device is a copy of the volume that it serves"), "{status}");
    for (of, expected) in [(&one, "this device is a copy"), (&mount.at, "has no server")] {
        let refused = outrider(&["fenced", of.to_str().unwrap()], Path::new("1"));
        assert!(String::from_utf8_lossy(&refused.stderr).contains(expected), "{refused:?}");
    }
    let metrics = String::from_utf8(outrider(&["metrics"], &mount.at).stdout).unwrap();
    let up = metrics.lines().find(|line| line.starts_with("outrider_up{")).unwrap();
    assert!(up.ends_with(" 0") && !metrics.contains("outrider_mounts{"), "{metrics}");
    let refused = outrider(&["status"], &mount.at);
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("is a snapshot mount"),
        "{refused:?}"
    );
    let unmounted = outrider(&["umount"], &mount.at);
    assert!(unmounted.status.success(), "{unmounted:?}");
    others.into_iter().for_each(Mount::stop);
    assert!([&one, &other].map(|copy| fs::read(copy).unwrap()) == before, "a copy has changed");
    drop(open);
    used.stop();
    server.stop();
    volume.check();
}

/// The error of a mount with these options, which must fail.
fn refused(options: &str, device: &Path, at: &Path) -> String {
    let output = outrider(&["mount", "-o", options, device.to_str().unwrap()], at);
    let printed = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && printed.lines().count() == 1, "{options}: {printed}");
    printed
}

#[test]
fn snapshot_mount_errors_name_the_cause() {
    let Some(volume) = Volume::make("64M") else { return };
    let at = volume.at("at");
    let device = volume.device();
    let mut server = volume.serve();
    let (used, _) = volume.mount("used");
    assert!(refused("snapshot", &device, &at).contains("the device is in use"));
    assert!(refused("snapshot,rw", &device, &at).contains("snapshot conflicts with rw"));
    let copy = snapshot(&volume, "copy");
    let printed = refused("ro", &copy, &at);
    assert!(printed.contains("on another device") && printed.contains("-o snapshot"), "{printed}");
    used.stop();
    server.stop();

    let corrupt = |name: &str, blocks: std::ops::Range<u64>| {
        let corrupt = copy.with_file_name(name);
        fs::copy(&copy, &corrupt).unwrap();
        fs::set_permissions(&corrupt, Permissions::from_mode(0o600)).unwrap();
        let file = File::options().write(true).open(&corrupt).unwrap();
        blocks.for_each(|block| file.write_all_at(&[0x5a; 2048], block * 4096 + 2048).unwrap());
        corrupt
    };
    // The spare super block suffices for reading.
    let without_super = corrupt("super", 0..64);
    let output = outrider(&["mount", "-o", "snapshot", without_super.to_str().unwrap()], &at);
    let unmounted = outrider(&["umount"], &at);
    assert!(output.status.success() && unmounted.status.success(), "{output:?} {unmounted:?}");
    assert_eq!(String::from_utf8(output.stderr).unwrap().matches("using the spare").count(), 1);
    let file = File::options().write(true).open(&without_super).unwrap();
    file.write_all_at(&[0x5a; 2048], file.metadata().unwrap().len() - 2048).unwrap();
    assert!(refused("snapshot", &without_super, &at).contains("super block"));
    let nothing = copy.with_file_name("nothing");
    File::create(&nothing).unwrap().set_len(1 << 26).unwrap();
    assert!(refused("snapshot", &nothing, &at).contains("holds no Outrider volume"));
}

#[test]
fn snapshot_mount_fails_once_a_server_starts() {
    // A fork by another test would keep a closed file open, and so the mount busy.
    if !is_alone() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (used, at) = volume.mount("used");
    drop(write_durably(at.join("file"), "text"));
    used.stop();
    server.stop();
    // The volume is unused now, like a copy.
    let mut mount = read(&volume.device(), volume.at("read"));
    assert_eq!(fs::read_to_string(mount.at.join("file")).unwrap(), "text");
    let mut server = volume.serve();
    let printed = mount.process.expect_line("the device is in use");
    assert!(printed.contains("unmount the file system"), "{printed}");
    assert_eq!(errno(fs::read(mount.at.join("file"))), Some(Errno::IO));
    let unmounted = outrider(&["umount"], &mount.at);
    assert!(String::from_utf8_lossy(&unmounted.stderr).contains("the device is in use"));
    server.stop();
    volume.check();
}
