//! The device fails the writes of one mount. A file size limit on its process produces the errors.
//!
//! Needs root and /dev/fuse.

use super::restart::crash;
use crate::checksums::locate;
use crate::faulty_device::{Fault, FaultyDevice};
use crate::process::{is_alone, program};
use crate::volume::{Mount, Volume};
use outrider_api::ByteRange;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::process::Command;
use std::time::SystemTime;

const BYTES: usize = 3 * 4096;

/// A mount that gets EFBIG instead of SIGXFSZ for a write beyond its limit.
fn mount(volume: &Volume) -> Mount {
    let at = volume.at("failing");
    let mut command = Command::new("sh");
    command.args(["-c", "trap '' XFSZ; exec \"$@\"", "sh"]).arg(program());
    command.args(["mount", "-f"]).arg(volume.device()).arg(&at);
    Mount::start(&mut command, &at)
}

fn fail_writes(mount: &Mount, is_failing: bool) {
    let limit = Rlimit { current: is_failing.then_some(0), maximum: None };
    prlimit(Pid::from_raw(mount.process.id() as i32), Resource::Fsize, limit).unwrap();
}

fn synced_file(mount: &Mount, name: &str, data: &[u8]) -> File {
    let mut file = File::create(mount.at.join(name)).unwrap();
    file.write_all(data).and_then(|()| file.sync_all()).unwrap();
    file
}

/// A file without checksums. Its overwrites do not wait for the device, because it has a mark.
fn unprotected_file(mount: &Mount) -> File {
    let file = synced_file(mount, "file", &[1; BYTES]);
    let mut off = Command::new(program());
    off.args(["checksums", "off"]).arg(mount.at.join("file"));
    assert!(off.output().unwrap().status.success());
    file.write_all_at(&[1; BYTES], 0).unwrap();
    file.sync_all().unwrap();
    file
}

fn is_eio(result: io::Result<()>) -> bool {
    result.is_err_and(|error| Errno::from_io_error(&error) == Some(Errno::IO))
}

/// Runs `work` on a mount, and then passes `check` the contents of `file` on another.
fn on_failing_mount(work: impl FnOnce(&mut Mount), check: impl FnOnce(&[u8])) {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mut failing, (other, there)) = (mount(&volume), volume.mount("other"));
    work(&mut failing);
    check(&fs::read(there.join("file")).unwrap());
    failing.stop();
    other.stop();
    server.stop();
    volume.check();
}

#[test]
fn transient_write_error_loses_nothing() {
    let work = |mount: &mut Mount| {
        let mut file = synced_file(mount, "file", &[]);
        fail_writes(mount, true);
        file.write_all(&[1; BYTES]).unwrap();
        let ino = file.metadata().unwrap().ino();
        mount.process.expect_line(&format!("cannot write data of inode {ino} (device blocks "));
        mount.process.expect_line("cannot write file data");
        fail_writes(mount, false);
        file.sync_all().unwrap();
    };
    on_failing_mount(work, |data| assert!(data == [1; BYTES]));
}

#[test]
fn lost_first_write_is_not_committed() {
    let work = |mount: &mut Mount| {
        let mut file = synced_file(mount, "file", &[1; BYTES]);
        fail_writes(mount, true);
        file.write_all(&[2; BYTES]).unwrap();
        mount.process.expect_line("has withdrawn after a lost write, and rejoins");
        fail_writes(mount, false);
        mount.process.expect_line("rejoined the volume");
        assert!(is_eio(file.sync_all()));
        assert!(fs::read(mount.at.join("file")).unwrap() == [1; BYTES]);
        synced_file(mount, "later", &[3; BYTES]);
    };
    on_failing_mount(work, |data| assert!(data == [1; BYTES], "{} bytes", data.len()));
}

#[test]
fn lost_append_within_a_block_shows_no_truncated_data() {
    let work = |mount: &mut Mount| {
        let file = synced_file(mount, "file", b"kept, truncated");
        file.set_len(4).and_then(|()| file.sync_all()).unwrap();
        fail_writes(mount, true);
        file.write_all_at(b" and append", 4).unwrap();
        mount.process.expect_line("has withdrawn after a lost write, and rejoins");
        fail_writes(mount, false);
        mount.process.expect_line("rejoined the volume");
        assert!(is_eio(file.sync_all()));
    };
    on_failing_mount(work, |data| assert_eq!(data, b"kept"));
}

/// The punch zeroes the end of the first block, and then cannot read the last one.
#[test]
fn punch_that_fails_midway_shows_on_both_hosts() {
    const LAST: usize = BYTES - 4096;
    let Some(volume) = Volume::make("64M") else { return };
    let image = volume.device();
    let device = FaultyDevice::over(&image, &Fault::None);
    let volume = volume.on(&device.path());
    let mut server = volume.serve();
    let (local, here) = volume.mount_with("here", "datacache=0,pagecache");
    let (remote, there) = volume.mount("there");

    // The mount that writes them can still have the blocks in memory.
    let file = unprotected_file(&remote);
    file.write_all_at(b"the last block", LAST as u64).unwrap();
    file.set_modified(SystemTime::UNIX_EPOCH).and_then(|()| file.sync_all()).unwrap();
    drop(file);
    let is_last = |block: &[u8]| block.starts_with(b"the last block");
    let blkno = fs::read(image).unwrap().chunks(4096).position(is_last).unwrap();

    // The kernel now has the file's pages and attributes.
    let reader = File::open(here.join("file")).unwrap();
    let mut expected = vec![0; BYTES];
    reader.read_exact_at(&mut expected, 0).unwrap();
    let writer = File::options().write(true).open(here.join("file")).unwrap();
    reader.metadata().unwrap();

    device.set_fault(Fault::Unreadable(vec![blkno as u64]));
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    assert_eq!(fallocate(&writer, flags, 100, LAST as u64), Err(Errno::IO));
    device.set_fault(Fault::None);
    expected[100..4096].fill(0);

    for file in [reader, File::open(there.join("file")).unwrap()] {
        let mut found = vec![0; BYTES];
        file.read_exact_at(&mut found, 0).unwrap();
        assert!(found == expected);
        assert!(file.metadata().unwrap().mtime() > 0);
    }

    drop(writer);
    local.stop();
    remote.stop();
    server.stop();
}

#[test]
fn zeroing_in_an_unreadable_block_fails_only_that_call() {
    let Some(volume) = Volume::make("64M") else { return };
    let image = volume.device();
    let device = FaultyDevice::over(&image, &Fault::None);
    let volume = volume.on(&device.path());
    let mut server = volume.serve();
    let (mount, _) = volume.mount_with("m", "datacache=0");
    let file = synced_file(&mount, "file", b"the last block");
    let is_last = |block: &[u8]| block.starts_with(b"the last block");
    let blkno = fs::read(image).unwrap().chunks(4096).position(is_last).unwrap();
    device.set_fault(Fault::Unreadable(vec![blkno as u64]));
    assert!(is_eio(file.set_len(100)));
    file.sync_all().unwrap();
    drop(file);
    mount.stop();
    server.stop();
}

#[test]
fn unreadable_block_fails_only_the_calls_that_need_it() {
    for options in [&[][..], &["-O", "^checksums"]] {
        let Some(volume) = Volume::with("64M", 1, options) else { return };
        let device = FaultyDevice::over(&volume.device(), &Fault::None);
        let volume = volume.on(&device.path());
        let mut server = volume.serve();
        let (mut mount, at) = volume.mount_with("m", "datacache=0");
        let (log, other) =
            (synced_file(&mount, "log", &[1; 18_000]), synced_file(&mount, "db", &[]));
        let (ino, bad) =
            (log.metadata().unwrap().ino(), [1, 4].map(|it| locate(&volume, "m/log", it * 4096)));
        device.set_fault(Fault::Unreadable(bad.into()));
        other.lock().unwrap();
        other.write_all_at(b"unsynced", 0).unwrap();

        assert!(is_eio(log.write_all_at(b"line", 18_000)));
        mount
            .process
            .expect_line(&format!("cannot read data of inode {ino} (device block {})", bad[1]));
        assert!(is_eio(File::open(at.join("log")).unwrap().read_exact_at(&mut [0], 4096)));
        mount
            .process
            .expect_line(&format!("cannot read data of inode {ino} (device block {}):", bad[0]));
        // An overwrite within, into and out of a bad block, and a write past the end.
        for (at, len) in [(5000, 1), (0, 5000), (5000, 5000), (30_000, 1)] {
            assert!(is_eio(log.write_all_at(&vec![2; len], at)), "{len} bytes at {at}");
        }
        // This one replaces a bad block.
        log.write_all_at(&[3; 9000], 100).unwrap();
        log.sync_all().and_then(|()| other.sync_all()).unwrap();

        device.set_fault(Fault::None);
        assert!(
            fs::read(at.join("log")).unwrap() == [&[1; 100][..], &[3; 9000], &[1; 8900]].concat()
        );
        assert_eq!(fs::read(at.join("db")).unwrap(), b"unsynced");
        drop((log, other));
        mount.stop();
        server.stop();
    }
}

#[test]
fn lost_overwrite_fails_one_fsync() {
    let work = |mount: &mut Mount| {
        let file = unprotected_file(mount);
        fail_writes(mount, true);
        file.write_all_at(&[2; 4096], 0).unwrap();
        mount.process.expect_line("file data was lost");
        fail_writes(mount, false);
        assert!(is_eio(file.sync_all()));
        file.write_all_at(&[3; 4096], 4096).and_then(|()| file.sync_all()).unwrap();
    };
    on_failing_mount(work, |data| assert!(data == [[1; 4096], [3; 4096], [1; 4096]].concat()));
}

fn lose_overwrite_and_close(mount: &mut Mount, file: File) {
    fail_writes(mount, true);
    file.write_all_at(&[2; 4096], 0).unwrap();
    drop(file);
    mount.process.expect_line("file data was lost");
    fail_writes(mount, false);
}

/// Loses an overwrite of `file`, which is then closed. Only another file's fsync reports that.
fn lose_overwrite(mount: &mut Mount) {
    let (file, other) = (unprotected_file(mount), synced_file(mount, "other", &[]));
    lose_overwrite_and_close(mount, file);
    assert!(is_eio(other.sync_all()));
    other.sync_all().unwrap();
}

/// Loses an append to another file, whose fsync reports that.
fn withdraw_and_rejoin(mount: &mut Mount) {
    let log = synced_file(mount, "log", &[]);
    lose_append(mount, &log);
    assert!(is_eio(log.sync_all()));
}

fn lose_append(mount: &mut Mount, mut log: &File) {
    // A freeze commits what the journal holds, so that the file's inode is clean.
    let mut freeze = Command::new(program());
    assert!(freeze.arg("freeze").arg(&mount.at).args(["--", "true"]).status().unwrap().success());
    fail_writes(mount, true);
    log.write_all(&[3; BYTES]).unwrap();
    mount.process.expect_line("has withdrawn after a lost write, and rejoins");
    fail_writes(mount, false);
    mount.process.expect_line("rejoined the volume");
}

/// Moves the first block of `file` to `target`.
fn move_first_block(mount: &Mount, target: &File) -> outrider_api::Result<u64> {
    let source = File::options().read(true).write(true).open(mount.at.join("file")).unwrap();
    let volume = outrider_api::Volume::open(&mount.at).unwrap();
    volume.move_blocks(&source, ByteRange { at: 0, len: 4096 }, target, 0)
}

#[test]
fn lost_overwrite_is_reported_after_a_rejoin() {
    let work = |mount: &mut Mount| {
        lose_overwrite(mount);
        withdraw_and_rejoin(mount);
        assert!(is_eio(File::open(mount.at.join("file")).unwrap().sync_all()));
    };
    on_failing_mount(work, |data| assert!(data == [1; BYTES]));
}

#[test]
fn lost_overwrite_is_reported_for_the_target_of_a_move() {
    let work = |mount: &mut Mount| {
        lose_overwrite(mount);
        let target = synced_file(mount, "target", &[]);
        move_first_block(mount, &target).unwrap();
        assert!(is_eio(target.sync_all()));
    };
    on_failing_mount(work, |data| assert!(data[4096..] == [1; BYTES - 4096]));
}

#[test]
fn move_after_a_rejoin_fails_until_the_loss_is_reported() {
    let work = |mount: &mut Mount| {
        lose_overwrite(mount);
        withdraw_and_rejoin(mount);
        let target = synced_file(mount, "target", &[]);
        move_first_block(mount, &target).unwrap_err();
        assert_eq!(target.metadata().unwrap().len(), 0);
        assert!(is_eio(File::open(mount.at.join("file")).unwrap().sync_all()));
        move_first_block(mount, &target).unwrap();
        target.sync_all().unwrap();
    };
    on_failing_mount(work, |data| assert!(data[4096..] == [1; BYTES - 4096]));
}

/// Runs `work` on a mount. Returns the exit code and the message of its unmount.
fn umount_after(work: impl FnOnce(&mut Mount)) -> Option<(i32, String)> {
    // A fork by another test would keep a closed file open, and so the mount busy.
    if !is_alone() {
        return None;
    }
    let volume = Volume::make("64M")?;
    let (mut server, mut failing) = (volume.serve(), mount(&volume));
    work(&mut failing);
    let output = volume.outrider(&["umount", "failing"]);
    server.stop();
    volume.check();
    Some((output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap()))
}

fn assert_umount_reports_loss(work: impl FnOnce(&mut Mount)) {
    let Some((code, message)) = umount_after(work) else { return };
    assert!(code == 1 && message.contains("a failed write may have lost"), "{code}: {message}");
}

#[test]
fn umount_reports_a_lost_overwrite_that_only_another_file_has_reported() {
    assert_umount_reports_loss(lose_overwrite);
}

#[test]
fn umount_reports_a_lost_overwrite_that_no_fsync_has_reported() {
    assert_umount_reports_loss(|mount| {
        let file = unprotected_file(mount);
        lose_overwrite_and_close(mount, file);
    });
}

#[test]
fn lost_overwrite_is_reported_after_a_reload_and_a_crash() {
    let work = |mount: &mut Mount| {
        lose_overwrite(mount);
        assert!(Command::new(program()).arg("reload").arg(&mount.at).status().unwrap().success());
        assert!(crash(&mount.at));
        assert!(is_eio(File::open(mount.at.join("file")).unwrap().sync_all()));
    };
    umount_after(work);
}

/// Loses an overwrite of a file that leaves the caches. Only another file's fsync reports that.
fn lose_overwrite_of_uncached_file(mount: &mut Mount) {
    lose_overwrite(mount);
    let remount = Command::new("mount").args(["-i", "-o", "remount"]).arg(&mount.at).status();
    assert!(remount.unwrap().success());
}

#[test]
fn umount_reports_a_lost_overwrite_of_an_uncached_file() {
    assert_umount_reports_loss(lose_overwrite_of_uncached_file);
}

#[test]
fn umount_reports_a_lost_overwrite_of_an_uncached_file_after_a_reload_and_a_crash() {
    let work = |mount: &mut Mount| {
        lose_overwrite_of_uncached_file(mount);
        // The next process puts only its write errors into the crash state.
        assert!(Command::new(program()).arg("reload").arg(&mount.at).status().unwrap().success());
        assert!(crash(&mount.at));
        // Whether the directories that `crash` has changed count as lost depends on its timing.
        let entries = fs::read_dir(&mount.at).unwrap().map(|entry| entry.unwrap().path());
        for dir in entries.chain([mount.at.clone()]).filter(|path| path.is_dir()) {
            let _ = File::open(dir).unwrap().sync_all();
        }
    };
    let Some((code, message)) = umount_after(work) else { return };
    assert!(code == 1 && message.contains("may have lost"), "{code}: {message}");
}

#[test]
fn umount_succeeds_once_each_loss_is_reported_after_a_rejoin() {
    let work = |mount: &mut Mount| {
        let (file, log) = (unprotected_file(mount), synced_file(mount, "log", &[]));
        lose_overwrite_and_close(mount, file);
        lose_append(mount, &log);
        assert!(is_eio(File::open(mount.at.join("file")).unwrap().sync_all()));
        assert!(is_eio(File::open(mount.at.join("log")).unwrap().sync_all()));
    };
    assert_eq!(umount_after(work).unwrap_or_default(), (0, String::new()));
}

#[test]
fn umount_succeeds_once_each_loss_is_reported_after_a_reload() {
    let work = |mount: &mut Mount| {
        assert!(Command::new(program()).arg("reload").arg(&mount.at).status().unwrap().success());
        lose_overwrite(mount);
        assert!(is_eio(File::open(mount.at.join("file")).unwrap().sync_all()));
    };
    assert_eq!(umount_after(work).unwrap_or_default(), (0, String::new()));
}

#[test]
fn umount_succeeds_once_each_loss_is_reported() {
    let work = |mount: &mut Mount| {
        lose_overwrite(mount);
        assert!(is_eio(File::open(mount.at.join("file")).unwrap().sync_all()));
    };
    assert!(umount_after(work).is_none_or(|ended| ended == (0, String::new())));
}
