//! The flags of pwritev2(2), which FUSE does not pass on. Needs root and /dev/fuse.

use crate::needs::skip;
use crate::volume::Volume;
use rustix::io::{Errno, ReadWriteFlags, pwritev2};
use std::fs::{self, File};
use std::io::{IoSlice, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

const NOAPPEND: ReadWriteFlags = ReadWriteFlags::from_bits_retain(0x20);

fn open(at: &Path, appends: bool) -> File {
    File::options().create(true).write(true).append(appends).open(at.join("log")).unwrap()
}

fn append(file: &File, data: &[u8]) {
    assert_eq!(pwritev2(file, &[IoSlice::new(data)], 0, ReadWriteFlags::APPEND), Ok(data.len()));
}

#[test]
fn append_flag_follows_what_another_host_has_written_or_truncated() {
    Volume::on_two_hosts(|a, b| {
        let (one, mut other) = (open(a, false), open(b, true));
        append(&one, b"1 ");
        other.write_all(b"2 ").unwrap();
        append(&one, b"3 ");
        append(&one, b"4 ");
        assert_eq!(fs::read(b.join("log")).unwrap(), b"1 2 3 4 ");

        other.set_len(2).unwrap();
        let large = vec![b'x'; 3 << 20];
        append(&one, &large);
        assert!(fs::read(a.join("log")).unwrap() == [b"1 ", &large[..]].concat());
    });
}

#[test]
fn write_without_the_flag_stays_at_the_size_that_its_host_has_seen() {
    Volume::on_two_hosts(|a, b| {
        let (one, mut other) = (open(a, false), open(b, true));
        one.write_all_at(b"1 ", 0).unwrap();
        other.write_all(b"2 3 ").unwrap();
        one.write_all_at(b"x ", 2).unwrap();
        assert_eq!(fs::read(b.join("log")).unwrap(), b"1 x 3 ");
    });
}

#[test]
fn appends_of_two_hosts_with_the_flag_lose_no_record() {
    Volume::on_two_hosts(|a, b| {
        std::thread::scope(|scope| {
            for at in [a, b] {
                scope.spawn(move || {
                    let file = open(at, false);
                    for count in 0..300 {
                        append(&file, b"record\n");
                        // That changes the size which the kernel has.
                        if count % 7 == 0 {
                            file.metadata().unwrap();
                        }
                    }
                });
            }
        });
        assert!(fs::read(a.join("log")).unwrap() == b"record\n".repeat(600));
    });
}

#[test]
fn noappend_flag_writes_at_its_offset() {
    Volume::on_two_hosts(|a, b| {
        let mut file = open(a, true);
        open(b, true).write_all(b"0123").unwrap();
        file.metadata().unwrap();
        match pwritev2(&file, &[IoSlice::new(b"XX")], 0, NOAPPEND) {
            Err(Errno::OPNOTSUPP) => return skip("a kernel with RWF_NOAPPEND"),
            written => assert_eq!(written, Ok(2)),
        }

        file.write_all(b"4").unwrap();
        assert_eq!(fs::read(b.join("log")).unwrap(), b"XX234");
    });
}
