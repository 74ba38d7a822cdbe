//! What `outrider status` says first: how the volume is, and what to do.
//!
//! Needs user 0 and /dev/fuse, and says so where they are lacking.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use crate::loop_device::LoopDevice;
use crate::process::{Process, program, until, unused_port};
use crate::volume::Volume;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::Slot;
use rustix::process::Signal;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::time::Duration;

/// What monitoring sees: the status of the process, and what it prints.
fn brief(volume: &Volume) -> (i32, String) {
    let output = Command::new(program()).args(["status", "--brief"]).arg(volume.device()).output();
    let output = output.unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
}

/// Waits until it ends so, with these words in the first line.
fn await_verdict(volume: &Volume, status: i32, words: &str) {
    until(words, || {
        let (ended, text) = brief(volume);
        (ended == status && text.lines().next()?.contains(words)).then_some(())
    });
}

/// Waits until one of the lines has these words.
fn await_reason(volume: &Volume, words: &str) {
    until(words, || brief(volume).1.contains(words).then_some(()));
}

#[test]
fn the_first_line_says_what_is_wrong() {
    let Some(volume) = Volume::of_voters("64M", 2, 30_000) else { return };
    await_verdict(&volume, 2, "down: no server listens; start one: on the host with 127.0.0.1");
    let mut server = volume.serve();
    let mut other = Command::new(program());
    let mut other = Process::start(other.args(["server", "--slot", "1"]).arg(volume.device()));
    await_verdict(&volume, 0, "healthy: no mounts");
    let (mut mount, at) = volume.mount("at");
    await_verdict(&volume, 0, "healthy: 1 mount works");
    // Here it is known why; others see silence, before a mount is given up.
    mount.process.signal(Signal::STOP);
    let cure = format!("{} hangs, as its process is stopped; `kill -CONT ", at.display());
    await_verdict(&volume, 1, &format!("{cure}{}`", mount.process.id()));
    await_reason(&volume, &format!(":{} is silent, and cut off in", at.display()));
    other.kill();
    await_reason(&volume, "the server of slot 1");
    mount.process.signal(Signal::CONT);
    await_verdict(&volume, 1, "the server of slot 1");
    // The leader knows nothing any more of one that is proven gone.
    mount.process.kill();
    await_verdict(&volume, 1, &format!("the mount at {} has died", at.display()));
    drop(mount);
    server.stop();
}

#[test]
fn a_volume_without_room_and_a_mount_that_may_still_write_are_told_of() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let mut server = volume.serve();
    let (full, at) = volume.mount("full");
    let error = std::fs::write(at.join("file"), vec![7; 64 << 20]).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    await_verdict(&volume, 1, "degraded: the volume is full: delete files");
    std::fs::remove_file(at.join("file")).unwrap();
    await_verdict(&volume, 0, "healthy: 1 mount works");
    // As if its host had died: nobody sees it end.
    let (mut dies, at) = volume.mount_with("dies", "nowitness");
    std::fs::write(at.join("file"), "something").unwrap();
    std::fs::File::open(at.join("file")).unwrap().sync_all().unwrap();
    dies.process.kill();
    drop(dies);
    await_verdict(&volume, 1, "are kept back until it is known to be gone");
    full.stop();
    server.stop();
}

/// What nobody's block says can't be known while one of them is damaged.
#[test]
fn who_can_not_be_elected_is_told_of_with_the_cure() {
    let Some(volume) = Volume::of_voters("64M", 2, 30_000) else { return };
    let block = std::fs::File::options().write(true).open(volume.device()).unwrap();
    let at = Slot::new(1).unwrap().blkno(QUORUM_BLKNO).0 * 4096;
    block.write_all_at(&[7; 4096], at).unwrap();
    let mut server = Command::new(program());
    let mut server = Process::start(server.args(["server", "--slot", "0"]).arg(volume.device()));
    server.hear("nobody can be elected");
    await_verdict(&volume, 2, "down: no server can be elected: the block of slot 1");
    server.stop();
}

/// The volume lies in a mount of another one, whose process is stopped again and again.
#[test]
fn a_slow_device_is_told_of() {
    let Some(beneath) = Volume::make("256M") else { return };
    let mut below = beneath.serve();
    let (mount, at) = beneath.mount_with("at", "nowitness");
    std::fs::File::create_new(at.join("file")).unwrap().set_len(64 << 20).unwrap();
    // A path in a mount would be taken for that mount's volume.
    let Some(device) = LoopDevice::over(&at.join("file")) else { return };
    let voter = format!("0,127.0.0.1,{}", unused_port());
    let mut mkfs = Command::new(program());
    mkfs.args(["mkfs", "--lease-ms", "20000", "--recovery-ms", "60000", "-Q", &voter]);
    assert!(mkfs.arg(&device.0).stdout(Stdio::null()).status().unwrap().success());
    let mut server = Command::new(program());
    let mut server = Process::start(server.args(["server", "--slot", "0"]).arg(&device.0));
    server.hear("listens at");
    until("it is slow", || {
        let mut status = Command::new(program());
        mount.process.signal(Signal::STOP);
        let status =
            status.args(["status", "--brief"]).arg(&device.0).stdout(Stdio::piped()).spawn();
        std::thread::sleep(Duration::from_secs(1));
        mount.process.signal(Signal::CONT);
        let output = status.unwrap().wait_with_output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        text.contains("to read a block of 4 KiB; look at it").then_some(())
    });
    server.stop();
    drop(device);
    mount.stop();
    below.stop();
}

#[test]
fn who_watches_sees_it_again_and_again() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut watch = Command::new(program());
    watch.args(["status", "--watch", "--brief"]).arg(volume.device()).stdout(Stdio::piped());
    let mut watch = watch.spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    for _ in 0..2 {
        assert!(lines.next().unwrap().unwrap().starts_with("down: "));
    }
    // Who goes away ends it.
    drop(lines);
    assert_eq!(watch.wait().unwrap().code(), Some(2));
}
