//! Host shutdown, in which a server and a mount get SIGTERM at about the same time.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::process::{Process, memory_dir, program, until, unused_port, write_script};
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

#[test]
fn a_server_serves_its_hosts_mounts_until_they_have_left() {
    if !rustix::process::geteuid().is_root() || !Path::new("/dev/fuse").exists() {
        println!("skipped: needs root and /dev/fuse");
        return;
    }
    let dir = memory_dir();
    let command = |args: &[&str]| {
        let mut command = Command::new(program());
        // The server finds the fake systemctl through PATH.
        command.args(args).current_dir(dir.path()).env("PATH", dir.path());
        command
    };
    write_script(&dir.path().join("systemctl"), "#!/bin/sh\necho stopping\n");
    let voter = format!("0,127.0.0.1,{}", unused_port());
    assert!(command(&["mkfs", "-s", "64M", "-Q", &voter, "v"]).output().unwrap().status.success());
    let mut server = Process::start(&mut command(&["server", "--slot", "0", "v"]));
    server.expect_line("listens at");
    let at = dir.path().join("at");
    fs::create_dir(&at).unwrap();
    // Without a journal, each sync proves that the server is running.
    let mut mount = command(&["mount", "-f", "-o", "nojournal", "v", "at"]);
    let mut mount = Process::start(mount.env("PATH", std::env::var_os("PATH").unwrap()));
    mount.expect_line("is mounted at");

    server.signal(Signal::TERM);
    server.expect_line("serving until its mounts have left");
    fs::write(at.join("last"), "words").unwrap();
    File::open(at.join("last")).unwrap().sync_all().unwrap();
    assert!(server.is_running());

    // The mount is detached while a file is still open for writing.
    let mut open = File::create(at.join("open")).unwrap();
    mount.signal(Signal::TERM);
    until("it is detached", || (!at.join("last").exists()).then_some(()));
    thread::sleep(Duration::from_millis(500));
    assert!(server.is_running());
    open.write_all(b"still").unwrap();
    open.sync_all().unwrap();
    drop(open);
    assert!(mount.wait().success());
    assert!(server.wait().success());
}
