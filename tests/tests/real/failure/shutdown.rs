//! Shutdown by SIGTERM: of a mount that is still in use, and of a host, whose server and mount get
//! the signal at about the same time.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::namespace::Namespace;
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

#[test]
fn mount_names_the_namespace_that_keeps_it_and_ends_with_that() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mut mount, _) = volume.mount("at");
    let namespace = Namespace::new(&volume);

    mount.process.signal(Signal::TERM);
    let notice = mount.process.expect_line("mount namespaces of other processes");
    assert!(notice.contains(&format!("{} (sleep)", namespace.holder.id())), "{notice}");
    assert_eq!(namespace.sh("echo served >$D/at/file; cat $D/at/file"), "served");

    drop(namespace);
    assert!(mount.process.wait().success());
    server.stop();
    volume.check();
}

#[test]
fn second_signal_ends_the_wait_for_a_namespace_and_loses_nothing() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mut mount, _) = volume.mount("at");
    let namespace = Namespace::new(&volume);

    mount.process.signal(Signal::TERM);
    mount.process.expect_line("another signal");
    namespace.sh("echo late >$D/at/file");
    mount.stop();

    let (mount, there) = volume.mount("there");
    assert_eq!(fs::read(there.join("file")).unwrap(), b"late\n");
    mount.stop();
    server.stop();
    volume.check();
}

#[test]
fn mount_that_is_killed_while_it_waits_for_an_open_file_has_synced() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mut mount, at) = volume.mount("at");
    let mut open = File::create(at.join("file")).unwrap();
    open.write_all(b"unsynced").unwrap();

    mount.process.signal(Signal::TERM);
    mount.process.expect_line("waiting for the last use");
    mount.kill();
    drop(open);

    let (mount, there) = volume.mount("there");
    assert_eq!(fs::read(there.join("file")).unwrap(), b"unsynced");
    mount.stop();
    server.stop();
}
