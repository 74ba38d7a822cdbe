//! The errors that programs get when a mount's process dies, and mounting again.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::process::{Process, is_linux_at_least, program, until};
use crate::volume::Volume;
use std::fs::{self, File};
use std::process::Command;

#[test]
fn dead_mount_fails_waiters_and_is_replaced() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mut dying, at) = volume.mount("at");
    let held = File::create(at.join("file")).unwrap();
    held.sync_all().unwrap();
    held.lock().unwrap();
    let mut flock = Command::new("flock");
    let mut waiter = Process::start(flock.env("LC_ALL", "C").arg(at.join("file")).arg("true"));
    until("it waits", || {
        let reported = Command::new(program()).arg("counters").arg(&at).output().unwrap().stdout;
        String::from_utf8(reported).unwrap().contains("file_locks.awaited 1").then_some(())
    });
    for (command, expected) in [("status", "FILE LOCKS AT"), ("metrics", "file_locks_awaited{")] {
        let reported = Command::new(program()).arg(command).arg(&at).output().unwrap().stdout;
        assert!(String::from_utf8(reported).unwrap().contains(expected), "{command}");
    }
    dying.process.kill();
    let printed = waiter.expect_line("flock");
    assert!(printed.contains("not connected") || !is_linux_at_least([6, 9]), "{printed}");
    let (again, _) = volume.mount("at");
    File::open(at.join("file")).unwrap().lock().unwrap();
    again.stop();
    assert_eq!(fs::read_dir(&at).unwrap().count(), 0, "nothing is mounted there");
    server.stop();
}
