//! copy_file_range(2) inside a mount, as another host sees it.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::needs::Need;
use crate::process::{Process, until};
use crate::volume::Volume;
use nix::libc::SYS_copy_file_range;
use rustix::fs::{OFlags, copy_file_range, inotify};
use rustix::io::Errno;
use rustix::process::Signal;
use rustix::thread::{CapabilitySet, capabilities, gettid, set_capabilities};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

const MIB: usize = 1 << 20;

fn create(path: &Path) -> File {
    File::options().read(true).write(true).create_new(true).open(path).unwrap()
}

fn copy(
    (from, at): (&File, usize),
    (to, to_at): (&File, usize),
    len: usize,
) -> Result<usize, Errno> {
    copy_file_range(from, Some(&mut (at as u64)), to, Some(&mut (to_at as u64)), len)
}

#[test]
fn copies_keep_data_and_holes_and_change_attributes_as_writes_do() {
    Volume::on_two_hosts(|here, there| {
        // Data, a hole of 4 MiB, data, and a hole up to the end.
        let mut bytes = vec![0; 10 * MIB];
        let source = create(&here.join("source"));
        for range in [0..MIB + 5, 6 * MIB..7 * MIB] {
            range.clone().for_each(|at| bytes[at] = (at % 251) as u8 + 1);
            source.write_all_at(&bytes[range.clone()], range.start as u64).unwrap();
        }
        source.set_len(bytes.len() as u64).unwrap();
        let holds = |name: &str, bytes: &[u8]| fs::read(there.join(name)).unwrap() == bytes;
        let space = |name: &str| fs::metadata(there.join(name)).unwrap().blocks() as usize * 512;

        let sparse = create(&here.join("sparse"));
        assert_eq!(copy((&source, 0), (&sparse, 0), 99 * MIB), Ok(bytes.len()));
        assert!(holds("sparse", &bytes) && space("sparse") < 4 * MIB);
        assert_eq!(copy((&source, bytes.len()), (&sparse, 0), 1), Ok(0));

        // Unaligned, over older data.
        let (full, mut expected) = (create(&here.join("full")), vec![9; 9 * MIB]);
        full.write_all_at(&expected, 0).unwrap();
        assert_eq!(copy((&source, 3), (&full, 1000), 8 * MIB), Ok(8 * MIB));
        expected[1000..][..8 * MIB].copy_from_slice(&bytes[3..][..8 * MIB]);
        assert_eq!(copy((&full, 0), (&full, 10), 11), Err(Errno::INVAL));
        assert_eq!(copy((&full, 0), (&full, 2 * MIB), 2 * MIB), Ok(2 * MIB));
        expected.copy_within(..2 * MIB, 2 * MIB);
        assert!(holds("full", &expected));

        // The kernel copies to a synchronous file, by writes that fill the holes.
        let mut options = File::options();
        options.write(true).create(true).custom_flags(OFlags::DSYNC.bits().cast_signed());
        let synced = options.open(here.join("synced")).unwrap();
        assert_eq!(copy((&source, 2 * MIB), (&synced, 0), MIB), Ok(MIB));
        assert!(holds("synced", &bytes[2 * MIB..3 * MIB]) && space("synced") == MIB);

        full.set_permissions(Permissions::from_mode(0o4755)).unwrap();
        full.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let after_copy = || {
            assert_eq!(copy((&source, 0), (&full, 0), 1), Ok(1));
            let found = fs::metadata(there.join("full")).unwrap();
            (found.mode() & 0o7777, found.mtime() > 0)
        };
        assert_eq!(after_copy(), (0o4755, true));
        let unprivileged = || {
            let mut sets = capabilities(None).unwrap();
            sets.effective.remove(CapabilitySet::FSETID);
            set_capabilities(None, sets).unwrap();
            after_copy()
        };
        assert_eq!(std::thread::scope(|it| it.spawn(unprivileged).join().unwrap()), (0o755, true));
    });
}

#[test]
fn copy_reads_its_callers_credentials_only_for_a_set_id_file() {
    Volume::on_two_hosts(|here, _| {
        let (source, target) = (create(&here.join("source")), create(&here.join("target")));
        source.write_all_at(b"x", 0).unwrap();
        let status = format!("/proc/{}/status", gettid().as_raw_pid());
        let opens_status = |mode| {
            target.set_permissions(Permissions::from_mode(mode)).unwrap();
            let flags = inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC;
            // The open file keeps the watched inode in use.
            let (events, _open) = (inotify::init(flags).unwrap(), File::open(&status).unwrap());
            inotify::add_watch(&events, &status, inotify::WatchFlags::OPEN).unwrap();
            assert_eq!(copy((&source, 0), (&target, 0), 1), Ok(1));
            rustix::io::ioctl_fionread(&events).unwrap() > 0
        };
        // Four times a second, the mount opens the same file to see whether a reader was killed.
        let always_opens_status = |mode| (0..10).all(|_| opens_status(mode));
        assert_eq!([0o755, 0o4755].map(always_opens_status), [false, true]);
    });
}

fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at % 251) as u8 + 1).collect()
}

#[test]
fn copy_that_fills_the_volume_counts_exactly_what_it_has_written() {
    Volume::on_two_hosts(|here, there| {
        let (bytes, source) = (pattern(72 * MIB), create(&here.join("source")));
        source.write_all_at(&bytes, 0).unwrap();
        let (target, mut done) = (create(&here.join("target")), 0);
        let error = loop {
            match copy((&source, done), (&target, done), bytes.len()) {
                Ok(count @ 1..) => done += count,
                end => break end,
            }
        };
        assert_eq!(error, Err(Errno::NOSPC));
        assert!(done > MIB && fs::read(there.join("target")).unwrap() == bytes[..done]);
    });
}

/// Opens two files, says so by a third, and copies when that is gone. Only this process has the
/// target open: closing it needs a lease, and every fork of the tests would close it.
const COPIER: &str = "
import os, sys, time
source, target, length, ready = sys.argv[1:]
source, target = os.open(source, os.O_RDONLY), os.open(target, os.O_WRONLY | os.O_CREAT)
open(ready, 'w').close()
while os.path.exists(ready):
    time.sleep(0.01)
assert os.copy_file_range(source, target, int(length)) == int(length)
";

#[test]
fn copies_without_a_server_are_killable_or_end_when_it_returns() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::of_voters("64M", 1, 30_000) else { return };
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (volume.mount("one"), volume.mount("two"));
    let (bytes, flags) = (pattern(3 * MIB), volume.at("flags"));
    fs::write(there.join("source"), &bytes).unwrap();
    let copies = [("killed", 4096), ("small", 4096), ("large", bytes.len())];
    let mut copiers = copies.map(|(name, len)| {
        let mut python = Command::new("python3");
        python.args(["-c", COPIER, "source", name, &len.to_string()]).arg(flags.join(name));
        let copier = Process::start(python.current_dir(&here));
        until("the files are open", || flags.join(name).exists().then_some(()));
        copier
    });
    // The other host takes the lock of the source, so each copy has to wait for the server.
    fs::set_permissions(there.join("source"), Permissions::from_mode(0o600)).unwrap();
    server.kill();
    let is_copying = |copier: &Process| {
        let call = fs::read_to_string(format!("/proc/{}/syscall", copier.id())).unwrap_or_default();
        call.starts_with(&format!("{SYS_copy_file_range} "))
    };
    for ((name, _), copier) in copies.iter().zip(&copiers) {
        fs::remove_file(flags.join(name)).unwrap();
        until("it waits", || is_copying(copier).then_some(()));
    }
    copiers[0].signal(Signal::KILL);
    let has_files = || fs::read_link(format!("/proc/{}/fd/0", copiers[0].id())).is_ok();
    until("it exits", || (!has_files()).then_some(()));
    server = volume.serve();
    assert_eq!(copiers.each_mut().map(|copier| copier.wait().success()), [false, true, true]);
    for (name, len) in [("killed", 0), copies[1], copies[2]] {
        assert!(fs::read(there.join(name)).unwrap() == bytes[..len], "{name}");
    }
    one.stop();
    two.stop();
    server.stop();
    volume.check();
}
