//! The mount's cache of file data. A test changes the device behind the mounts to see which reads
//! reach it.
//!
//! Needs root and /dev/fuse.

use crate::volume::Volume;
use outrider_hosted::fuse::Buffer;
use rustix::fs::OFlags;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

const BLOCK: usize = 4096;

fn open(path: &Path, flags: OFlags) -> File {
    File::options().read(true).write(true).custom_flags(flags.bits() as i32).open(path).unwrap()
}

/// The first and the last byte of a file of one block.
fn read(path: &Path, flags: OFlags) -> [u8; 2] {
    let mut block = Buffer::new(BLOCK);
    open(path, flags).read_exact_at(&mut block, 0).unwrap();
    [block[0], block[BLOCK - 1]]
}

fn write(path: &Path, flags: OFlags, data: &[u8]) {
    let file = open(path, flags);
    file.write_all_at(&Buffer::copy(data), 0).unwrap();
    file.sync_all().unwrap();
}

#[test]
fn reads_and_writes_are_cached_until_another_mount_writes() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ((one, here), (two, there)) =
        (volume.mount("one"), volume.mount_with("two", "datacache=0"));
    let (here, there, plain) = (here.join("file"), there.join("file"), OFlags::empty());
    File::create(&here).unwrap();
    // With checksums, each change of the device would give EIO.
    assert!(volume.outrider(&["checksums", "off", "one/file"]).status.success());
    write(&here, plain, &[b'a'; BLOCK]);
    let device = fs::read(volume.device()).unwrap();
    let at = device.chunks(BLOCK).position(|block| block == [b'a'; BLOCK]).unwrap() * BLOCK;
    let device = open(&volume.device(), plain);
    let change_device = |byte| {
        device.write_all_at(&[byte; BLOCK], at as u64).unwrap();
        device.sync_all().unwrap();
    };

    change_device(b'1');
    assert_eq!([read(&here, plain), read(&here, OFlags::DIRECT)], [*b"aa", *b"11"]);
    write(&here, plain, b"b");
    assert_eq!(read(&here, OFlags::DIRECT), *b"ba", "a partial write starts from the cache");
    write(&here, OFlags::DIRECT, &[b'c'; BLOCK]);
    change_device(b'2');
    assert_eq!(read(&here, plain), *b"22", "O_DIRECT invalidates the block, and keeps none");
    change_device(b'3');
    assert_eq!([read(&here, plain), read(&there, plain)], [*b"22", *b"33"]);
    change_device(b'4');
    assert_eq!(read(&there, plain), *b"44", "datacache=0 keeps nothing");

    write(&there, plain, &[b'd'; BLOCK]);
    assert_eq!(read(&here, plain), *b"dd");
    write(&there, plain, &[b'e'; BLOCK]);
    write(&here, plain, b"f");
    assert_eq!([read(&here, plain), read(&there, plain)], [*b"fe"; 2]);
    one.stop();
    two.stop();
    server.stop();
    volume.check();
}
