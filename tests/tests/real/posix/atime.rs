//! Access times: kept with `relatime`, and not claimed without it.

use crate::process::{is_alone, program, until};
use crate::volume::Volume;
use rustix::fs::{AtFlags, CWD, OFlags, StatxFlags, Timespec, Timestamps, statx, utimensat};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::Path;
use std::process::Command;

/// The access time that [`age`] sets.
const OLD: (i64, u32) = (1_000_000_000, 0);

fn age(path: &Path) {
    let old = Timespec { tv_sec: OLD.0, tv_nsec: 0 };
    let times = Timestamps { last_access: old, last_modification: old };
    utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW).unwrap();
}

/// The access time and the change time.
fn times(path: &Path) -> [(i64, u32); 2] {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_FORCE_SYNC;
    let found = statx(CWD, path, flags, StatxFlags::BASIC_STATS).unwrap();
    [found.stx_atime, found.stx_ctime].map(|time| (time.tv_sec, time.tv_nsec))
}

fn atime(path: &Path) -> (i64, u32) {
    times(path)[0]
}

fn await_update(path: &Path, before: (i64, u32)) -> (i64, u32) {
    until("the access time moves", || Some(atime(path)).filter(|now| *now != before))
}

/// The atime flags of a mount in the mount table.
fn claimed(at: &Path) -> Vec<String> {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let line = table.lines().rfind(|line| line.split(' ').nth(4) == at.to_str()).unwrap();
    let flags = line.split(' ').nth(5).unwrap().split(',');
    flags.filter(|flag| flag.ends_with("atime")).map(str::to_owned).collect()
}

/// The sequence numbers by which the change feed lists a file.
fn feed_position(path: &Path) -> Vec<u8> {
    let output = Command::new(program()).arg("stat").arg(path).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    output.stdout
}

fn remount(volume: &Volume, at: &Path, how: &str) {
    let mut command = Command::new(program());
    command.args(["mount", "-o", &format!("remount,{how}")]).arg(volume.device()).arg(at);
    assert!(command.status().unwrap().success());
}

#[test]
fn relatime_records_reads_and_changes_nothing_else() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (volume.mount_with("one", "relatime"), volume.mount("two"));
    assert_eq!([claimed(&here), claimed(&there)], [["relatime"], ["noatime"]]);
    fs::write(there.join("file"), "data").unwrap();
    fs::create_dir(there.join("dir")).unwrap();
    symlink("file", there.join("link")).unwrap();
    let names = ["file", "dir", "link"];
    names.iter().for_each(|name| age(&there.join(name)));
    let access = |at: &Path| {
        assert_eq!(fs::read(at.join("file")).unwrap(), b"data");
        assert_eq!(fs::read_dir(at.join("dir")).unwrap().count(), 0);
        fs::read_link(at.join("link")).unwrap();
    };
    access(&there);
    let before = names.map(|name| times(&here.join(name)));
    assert_eq!(before.map(|[atime, _]| atime), [OLD; 3]);
    let position = feed_position(&here.join("file"));
    access(&here);
    for (name, [_, ctime]) in names.into_iter().zip(before) {
        let path = there.join(name);
        assert!(await_update(&path, OLD) > ctime, "{name}");
        assert_eq!(times(&path)[1], ctime, "{name}");
    }
    assert_eq!(feed_position(&here.join("file")), position);
    // A recent access time stays until the file changes.
    let file = here.join("file");
    let recent = atime(&file);
    access(&here);
    assert_eq!(atime(&file), recent);
    fs::write(there.join("file"), "data").unwrap();
    access(&here);
    let last = await_update(&file, recent);
    one.stop();
    assert_eq!(atime(&there.join("file")), last);
    two.stop();
    server.stop();
    volume.check();
}

#[test]
fn exempt_reads_keep_the_access_time_and_a_full_volume_can_be_read() {
    // A fork by another test would keep the filler open for writing during the remount.
    if !is_alone() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    // With one mount, which holds the locks, an update is applied before the read is answered.
    let (mount, at) = volume.mount_with("at", "relatime,nodiratime,nocache");
    assert_eq!(claimed(&at), ["nodiratime", "relatime"]);
    let file = at.join("file");
    fs::write(&file, "data").unwrap();
    let mut filler = File::create(at.join("filler")).unwrap();
    while filler.write_all(&vec![1; 1 << 20]).is_ok() {}
    drop(filler);
    [&file, &at].into_iter().for_each(|path| age(path));
    assert_eq!(fs::read_dir(&at).unwrap().count(), 2);
    let mut options = File::options();
    options.read(true).custom_flags(OFlags::NOATIME.bits().cast_signed());
    options.open(&file).unwrap().read_exact(&mut [0; 4]).unwrap();
    remount(&volume, &at, "ro");
    assert_eq!(fs::read(&file).unwrap(), b"data");
    assert_eq!([atime(&file), atime(&at)], [OLD; 2]);
    remount(&volume, &at, "rw");
    assert_eq!(claimed(&at), ["nodiratime", "relatime"]);
    assert_eq!(fs::read(&file).unwrap(), b"data");
    await_update(&file, OLD);
    age(&file);
    mount.stop();
    let (mount, at) = volume.mount_with("at", "ro,relatime");
    assert_eq!(fs::read(at.join("file")).unwrap(), b"data");
    assert_eq!(atime(&at.join("file")), OLD);
    mount.stop();
    server.stop();
    volume.check();
}
