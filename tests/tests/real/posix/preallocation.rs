//! Each mode of fallocate(2), as another host sees it: size, allocated space, data and holes.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::volume::Volume;
use rustix::fs::{FallocateFlags as Flags, SeekFrom, fallocate, seek};
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

const BLOCK: u64 = 4096;

/// A character for each block of a file (`#` data, `.` hole), then the number of allocated blocks.
fn shape(path: &Path) -> String {
    let file = File::open(path).unwrap();
    let found = file.metadata().unwrap();
    let sign = |at| {
        let is_data = seek(&file, SeekFrom::Data(at)) == Ok(at);
        assert_ne!(seek(&file, SeekFrom::Hole(at)) == Ok(at), is_data);
        let mut block = [9; BLOCK as usize];
        file.read_exact_at(&mut block, at).unwrap();
        assert!(block == [u8::from(is_data); BLOCK as usize]);
        if is_data { '#' } else { '.' }
    };
    let signs: String = (0..found.len()).step_by(BLOCK as usize).map(sign).collect();
    format!("{signs} {}", found.blocks() * 512 / BLOCK)
}

#[test]
fn preallocated_space_is_counted_and_reads_as_a_hole() {
    Volume::on_two_hosts(|here, there| {
        let file = File::create(here.join("file")).unwrap();
        let write = |block| file.write_all_at(&[1; BLOCK as usize], block * BLOCK).unwrap();
        let shows = |expected| assert_eq!(shape(&there.join("file")), expected);
        (0..5).for_each(write);
        for (mode, first, blocks, expected) in [
            (Flags::empty(), 4, 4, "#####... 8"),
            (Flags::KEEP_SIZE, 0, 10, "#####... 10"),
            (Flags::KEEP_SIZE | Flags::PUNCH_HOLE, 4, 2, "####.... 8"),
            (Flags::KEEP_SIZE | Flags::ZERO_RANGE, 1, 1, "#.##.... 8"),
            (Flags::ZERO_RANGE, 11, 1, "#.##........ 9"),
        ] {
            fallocate(&file, mode, first * BLOCK, blocks * BLOCK).unwrap();
            shows(expected);
        }
        for mode in [Flags::COLLAPSE_RANGE, Flags::INSERT_RANGE] {
            assert_eq!(fallocate(&file, mode, 0, BLOCK), Err(Errno::OPNOTSUPP));
        }
        (5..7).for_each(write);
        shows("#.##.##..... 10");
        file.set_len(3 * BLOCK).unwrap();
        shows("#.# 3");
    });
}
