//! Clusters of real processes: killed and paused servers and mounts, and a full volume.
//!
//! Needs root and /dev/fuse.

use crate::process::until;
use crate::volume::Volume;
use rustix::fs::OFlags;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

const FILES: u32 = 300;

/// The contents of a numbered file: from part of a block to several blocks.
fn contents(number: u32) -> Vec<u8> {
    let len = number * 97 % 13_000;
    (0..len).map(|at| (at.wrapping_mul(number + 3) >> 3) as u8).collect()
}

fn path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("dir{}", number % 7)).join(format!("file{number}"))
}

fn write(dir: &Path, number: u32) -> io::Result<File> {
    let path = path(dir, number);
    fs::create_dir_all(path.parent().unwrap())?;
    let mut file = File::create(path)?;
    file.write_all(&contents(number))?;
    Ok(file)
}

fn assert_there(dir: &Path, numbers: impl Iterator<Item = u32>) {
    for number in numbers {
        let found = fs::read(path(dir, number)).unwrap();
        assert!(found == contents(number), "file {number} differs");
    }
}

fn bytes_free(at: &Path) -> u64 {
    let reported = rustix::fs::statvfs(at).unwrap();
    reported.f_bfree * reported.f_frsize
}

#[test]
fn copy_continues_across_server_restart() {
    let Some(volume) = Volume::make("256M") else { return };
    let mut server = volume.serve();
    let (one, at_one) = volume.mount_with("one", "nojournal");
    let (two, at_two) = volume.mount("two");
    let dir = at_one.clone();
    let copy = thread::spawn(move || {
        for number in 0..FILES {
            let file = write(&dir, number).unwrap();
            // Some of these syncs cannot complete without a server.
            if number % 20 == 0 {
                file.sync_all().unwrap();
            }
        }
    });
    until("part of it is copied", || path(&at_one, FILES / 3).exists().then_some(()));
    server.kill();
    let mut server = volume.serve();
    copy.join().unwrap();
    assert_there(&at_two, 0..FILES);
    one.stop();
    two.stop();
    server.stop();
    volume.check();
}

#[test]
fn synced_files_survive_a_killed_mount() {
    let Some(volume) = Volume::make("256M") else { return };
    let mut server = volume.serve();
    let ((one, at_one), (two, at_two)) = (volume.mount("one"), volume.mount("two"));
    for number in 0..FILES {
        let file = write(&at_one, number).unwrap();
        if number == FILES / 2 {
            file.sync_all().unwrap();
        }
    }
    // The mount dies with locks, loans and uncommitted changes.
    one.kill();
    // The dead client holds the directories' locks until it is evicted.
    assert_there(&at_two, 0..=FILES / 2);
    for number in 0..10 {
        fs::remove_file(path(&at_two, number)).unwrap();
        write(&at_two, FILES + number).unwrap();
    }
    let (one, at_one) = volume.mount("again");
    assert_there(&at_one, 10..=FILES / 2);
    assert_there(&at_one, FILES..FILES + 10);
    one.stop();
    two.stop();
    server.stop();
    volume.check();
}

/// The kernel sends no FSYNC after a write with `O_SYNC` or `O_DSYNC`.
#[test]
fn synchronous_writes_survive_a_killed_mount() {
    let Some(volume) = Volume::make("256M") else { return };
    let mut server = volume.serve();
    let ((one, at_one), (two, at_two)) = (volume.mount("one"), volume.mount("two"));
    for (name, flag) in [("data", OFlags::DSYNC), ("all", OFlags::SYNC)] {
        let mut options = fs::OpenOptions::new();
        options.write(true).create_new(true).custom_flags(flag.bits() as i32);
        options.open(at_one.join(name)).unwrap().write_all(b"durable").unwrap();
    }
    one.kill();
    for name in ["data", "all"] {
        assert_eq!(fs::read(at_two.join(name)).unwrap(), b"durable");
    }
    two.stop();
    server.stop();
    volume.check();
}

/// A child of the process.
fn child_of(pid: u32) -> Option<Pid> {
    let mut tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    tasks.find_map(|task| {
        let children = fs::read_to_string(task.unwrap().path().join("children")).ok()?;
        Pid::from_raw(children.split_whitespace().next()?.parse().unwrap())
    })
}

#[test]
fn watchdog_kills_mount_paused_too_long() {
    let Some(volume) = Volume::make("256M") else { return };
    let mut server = volume.serve();
    let (mut mount, at) = volume.mount_with("mount", "rejoin=never");
    write(&at, 0).unwrap().sync_all().unwrap();
    // The pause outlasts the lease, but ends before the client's locks can be taken away.
    mount.process.signal(Signal::STOP);
    thread::sleep(Duration::from_secs(12));
    mount.process.signal(Signal::CONT);
    write(&at, 1).unwrap().sync_all().unwrap();
    // A dead watchdog is restarted.
    let pid = mount.process.id();
    let watchdog = child_of(pid).unwrap();
    kill_process(watchdog, Signal::KILL).unwrap();
    mount.process.expect_line("watchdog exited; restarted it");
    until("a new watchdog runs", || child_of(pid).filter(|found| *found != watchdog));
    write(&at, 2).unwrap().sync_all().unwrap();
    mount.process.signal(Signal::STOP);
    assert_eq!(mount.process.wait().signal(), Some(9));
    mount.process.expect_line("watchdog killed process");
    drop(mount);
    let (mount, at) = volume.mount("again");
    assert_there(&at, 0..3);
    mount.stop();
    server.stop();
    volume.check();
}

/// Simulates a suspended host: all its processes are paused while the clock advances.
#[test]
fn node_paused_with_its_watchdog_continues() {
    let Some(volume) = Volume::of_voters("256M", 1, 11_000) else { return };
    let mut server = volume.serve();
    let (mount, at) = volume.mount("mount");
    write(&at, 0).unwrap();
    let nodes = [server.id(), mount.process.id()];
    let watchdogs = nodes.map(|node| child_of(node).unwrap());
    let all = |signal| {
        // Signal the watchdogs first.
        let nodes = nodes.map(|node| Pid::from_raw(node.cast_signed()).unwrap());
        for pid in watchdogs.into_iter().chain(nodes) {
            kill_process(pid, signal).unwrap();
            thread::sleep(Duration::from_millis(50));
        }
    };
    all(Signal::STOP);
    thread::sleep(Duration::from_secs(12));
    all(Signal::CONT);
    write(&at, 1).unwrap().sync_all().unwrap();
    assert_there(&at, 0..2);
    mount.stop();
    server.stop();
    volume.check();
}

#[test]
fn deletion_frees_space_after_another_mount_read_the_file() {
    let Some(volume) = Volume::make("256M") else { return };
    let mut server = volume.serve();
    let ((one, at_one), (two, at_two)) = (volume.mount("one"), volume.mount("two"));
    let large = vec![7; 32 << 20];
    fs::write(at_one.join("large"), &large).unwrap();
    let mut open = File::open(at_two.join("large")).unwrap();
    let mut copy = Vec::new();
    fs::remove_file(at_one.join("large")).unwrap();
    assert!(!at_two.join("large").exists());
    io::Read::read_to_end(&mut open, &mut copy).unwrap();
    assert!(copy == large, "the open file's contents changed");
    fs::write(at_one.join("large"), &large).unwrap();
    assert!(fs::read(at_two.join("large")).unwrap() == large);
    // Both the deleting mount and the other mount must see the space.
    let free = || [&at_one, &at_two].map(|at| bytes_free(at));
    // statfs results are cached for up to a second.
    let full = until("both mounts report a stable free space", || {
        let before = free();
        thread::sleep(Duration::from_secs(2));
        (free() == before).then_some(before)
    });
    fs::remove_file(at_one.join("large")).unwrap();
    let freed = large.len() as u64 - (1 << 20);
    let is_free = || free().iter().zip(full).all(|(free, full)| *free >= full + freed);
    until("the space is free", || is_free().then_some(()));
    drop(open);
    one.stop();
    two.stop();
    server.stop();
    volume.check();
}

#[test]
fn full_volume_returns_enospc_and_recovers_after_deletion() {
    let Some(volume) = Volume::make("96M") else { return };
    let mut server = volume.serve();
    let (one, at) = volume.mount("one");
    let mebibyte = vec![5; 1 << 20];
    let mut files = 0;
    let error = loop {
        match fs::write(at.join(format!("{files}")), &mebibyte) {
            Ok(()) => files += 1,
            Err(error) => break error,
        }
        assert!(files < 96, "more was written than there is room for");
    };
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    assert!(files > 16, "only {files} MiB were written");
    for number in 0..files / 2 {
        assert!(fs::read(at.join(format!("{number}"))).unwrap() == mebibyte);
        fs::remove_file(at.join(format!("{number}"))).unwrap();
    }
    let again = at.join("again");
    until("there is room", || {
        let written = fs::write(&again, &mebibyte).and_then(|()| File::open(&again)?.sync_all());
        match written {
            Ok(()) => Some(()),
            Err(error) if error.kind() == io::ErrorKind::StorageFull => None,
            Err(error) => panic!("{error}"),
        }
    });
    assert!(fs::read(&again).unwrap() == mebibyte);
    one.stop();
    server.stop();
    volume.check();
}
