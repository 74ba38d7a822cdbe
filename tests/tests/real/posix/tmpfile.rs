//! Unnamed files created with `O_TMPFILE`.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::volume::Volume;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat, open};
use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

#[test]
fn tmpfile_is_linked_or_deleted() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (volume.mount("one"), volume.mount("two"));
    let make = |bytes: &[u8]| {
        let mode = Mode::RUSR | Mode::WUSR;
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let mut file = File::from(open(&here, flags, mode).unwrap());
        file.write_all(bytes).unwrap();
        file
    };
    let (named, unnamed) = (make(b"it"), make(b"nothing"));
    assert_eq!(fs::read_dir(&there).unwrap().count(), 0);
    let path = format!("/proc/self/fd/{}", named.as_raw_fd());
    linkat(CWD, path, CWD, here.join("file"), AtFlags::SYMLINK_FOLLOW).unwrap();
    drop((named, unnamed));
    assert_eq!(fs::read(there.join("file")).unwrap(), b"it");
    assert_eq!(fs::metadata(there.join("file")).unwrap().nlink(), 1);
    // A file that has been unlinked cannot be linked again.
    let open = File::open(here.join("file")).unwrap();
    fs::remove_file(there.join("file")).unwrap();
    let path = format!("/proc/self/fd/{}", open.as_raw_fd());
    assert!(linkat(CWD, path, CWD, here.join("again"), AtFlags::SYMLINK_FOLLOW).is_err());
    drop(open);
    one.stop();
    two.stop();
    server.stop();
    volume.check();
}
