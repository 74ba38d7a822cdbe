//! Host shutdown, in which a server and a mount get SIGTERM at about the same time.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::process::{Process, until, write_script};
use crate::volume::Volume;
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Write;
use std::thread;
use std::time::Duration;

#[test]
fn a_server_serves_its_hosts_mounts_until_they_have_left() {
    let Some(volume) = Volume::make("64M") else { return };
    write_script(&volume.dir().join("systemctl"), "#!/bin/sh\necho stopping\n");
    // The server finds the fake systemctl through PATH.
    let mut server = volume.command(&["server", "--slot", "0", "volume"]);
    let mut server = Process::start(server.env("PATH", volume.dir()));
    server.expect_line("listens at");
    // Without a journal, each sync proves that the server is running.
    let (mut mount, at) = volume.mount_with("at", "nojournal");

    server.signal(Signal::TERM);
    server.expect_line("serving until its mounts have left");
    fs::write(at.join("last"), "words").unwrap();
    File::open(at.join("last")).unwrap().sync_all().unwrap();
    assert!(server.is_running());

    // The mount is detached while a file is still open for writing.
    let mut open = File::create(at.join("open")).unwrap();
    mount.process.signal(Signal::TERM);
    until("it is detached", || (!at.join("last").exists()).then_some(()));
    thread::sleep(Duration::from_millis(500));
    assert!(server.is_running());
    open.write_all(b"still").unwrap();
    open.sync_all().unwrap();
    drop(open);
    assert!(mount.process.wait().success());
    assert!(server.wait().success());
}
