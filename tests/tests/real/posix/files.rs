//! The contents of files and directories, also beside ext4 under the same random calls.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::beside::{self, Work};
use crate::needs::skip;
use crate::volume::Volume;
use outrider_tests::model::host::Host;
use outrider_tests::model::script::{Callers, Space};
use rustix::io::Errno;
use std::fs;
use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::thread;

fn compare(seeds: Range<u64>, cast: Callers, space: Space) {
    Volume::on_two_hosts(|mount, _| {
        for seed in seeds {
            let dir = mount.join(seed.to_string());
            fs::create_dir(&dir).unwrap();
            fs::set_permissions(&dir, fs::Permissions::from_mode(0o777)).unwrap();
            let work = Work { seed, cast, space, steps: 400, compare_every: 20 };
            match beside::compare(&mut Host::new(dir), work) {
                Some(succeeded) => println!("{succeeded} calls succeeded"),
                None => return skip("ext4"),
            }
        }
    });
}

#[test]
fn mount_matches_ext4_for_root() {
    compare(0..4, Callers::Root, Space::Holes);
}

#[test]
fn mount_matches_ext4_for_all_users() {
    compare(100..104, Callers::Everyone, Space::Reserved);
}

fn pattern(at: u64, len: usize) -> Vec<u8> {
    (at..at + len as u64).map(|at| (at / 7 % 251) as u8).collect()
}

#[test]
fn large_and_sparse_files_hold_what_was_written() {
    Volume::on_two_hosts(|dir, _| {
        let mut options = fs::OpenOptions::new();
        let file = options.read(true).write(true).create_new(true).open(dir.join("large")).unwrap();
        for at in [3 << 20, 0, 100 << 20] {
            file.write_all_at(&pattern(at, 1 << 20), at).unwrap();
        }
        let mut bytes = vec![0; 1 << 20];
        for at in [0, 100 << 20, 3 << 20] {
            file.read_exact_at(&mut bytes, at).unwrap();
            assert!(bytes == pattern(at, 1 << 20), "at {at}");
        }
        file.read_exact_at(&mut bytes, 50 << 20).unwrap();
        assert!(bytes.iter().all(|byte| *byte == 0));
        // An unaligned write that spans several requests and existing extents.
        file.write_all_at(&pattern(12345, 3_000_000), 12345).unwrap();
        let mut bytes = vec![0; 3_000_002];
        file.read_exact_at(&mut bytes, 12344).unwrap();
        assert!(bytes[1..3_000_001] == pattern(12345, 3_000_000));
        assert_eq!(file.metadata().unwrap().len(), 101 << 20);
        // The unwritten tail of a block, and the bytes past a truncation point, read as zeros.
        let small = fs::File::create_new(dir.join("small")).unwrap();
        small.write_all_at(b"x", 5000).unwrap();
        small.set_len(4500).unwrap();
        small.set_len(9000).unwrap();
        assert!(fs::read(dir.join("small")).unwrap() == vec![0; 9000]);
        small.sync_all().unwrap();
    });
}

#[test]
fn concurrent_writes_to_shared_blocks_lose_nothing() {
    const PIECE: u64 = 1000;
    const THREADS: u64 = 8;
    const ROUNDS: u64 = 60;
    Volume::on_two_hosts(|dir, _| {
        let end = PIECE * THREADS * ROUNDS;
        let file = fs::File::create_new(dir.join("shared")).unwrap();
        file.set_len(end).unwrap();
        thread::scope(|scope| {
            for thread in 0..THREADS {
                let file = &file;
                // Adjacent pieces share blocks. The second pass overwrites existing data.
                scope.spawn(move || {
                    for round in (0..ROUNDS).chain(0..ROUNDS) {
                        let at = (round * THREADS + thread) * PIECE;
                        file.write_all_at(&pattern(at, PIECE as usize), at).unwrap();
                    }
                });
            }
            scope.spawn(|| {
                let mut file = fs::File::options().append(true).open(dir.join("shared")).unwrap();
                for round in 0..ROUNDS {
                    let at = end + round * PIECE;
                    file.write_all(&pattern(at, PIECE as usize)).unwrap();
                }
            });
        });
        let whole = (end + ROUNDS * PIECE) as usize;
        assert!(fs::read(dir.join("shared")).unwrap() == pattern(0, whole));
    });
}

#[test]
fn large_directories_and_attributes_are_complete() {
    Volume::on_two_hosts(|dir, _| {
        let volume = || rustix::fs::statvfs(dir).unwrap().f_fsid;
        let empty = volume();
        let name = |number| format!("a name of some length that is counted {number}");
        for number in 0..400 {
            fs::write(dir.join(name(number)), b"").unwrap();
        }
        let mut seen: Vec<String> = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        let mut expected: Vec<String> = (0..400).map(name).collect();
        seen.sort();
        expected.sort();
        assert_eq!(seen, expected);
        let file = dir.join(name(0));
        let value = vec![0x5a; 65535];
        let set = rustix::fs::XattrFlags::CREATE;
        rustix::fs::setxattr(&file, "user.large", &value, set).unwrap();
        let mut got = vec![0; 65536];
        assert_eq!(rustix::fs::getxattr(&file, "user.large", &mut got), Ok(65535));
        assert!(got[..65535] == value);
        assert_eq!(rustix::fs::getxattr(&file, "user.large", &mut got[..10]), Err(Errno::RANGE));
        assert_eq!(rustix::fs::listxattr(&file, &mut got[..3]), Err(Errno::RANGE));
        let target = "t".repeat(4000);
        std::os::unix::fs::symlink(&target, dir.join("s")).unwrap();
        assert_eq!(fs::read_link(dir.join("s")).unwrap(), Path::new(&target));
        assert_eq!(fs::metadata(&file).unwrap().nlink(), 1);
        assert_eq!(volume(), empty, "it is the same volume, however many files it has");
    });
}

#[test]
fn two_mounts_show_one_tree() {
    Volume::on_two_hosts(|one, two| {
        for round in 0..20 {
            let name = format!("file{round}");
            let other = format!("moved{round}");
            let text = format!("round {round}").repeat(300);
            fs::write(one.join(&name), &text).unwrap();
            assert!(fs::read_to_string(two.join(&name)).unwrap() == text);
            fs::rename(two.join(&name), two.join(&other)).unwrap();
            assert!(!one.join(&name).exists());
            let appended = fs::File::options().append(true).open(two.join(&other)).unwrap();
            std::io::Write::write_all(&mut &appended, b"more").unwrap();
            assert!(fs::read_to_string(one.join(&other)).unwrap() == text.clone() + "more");
            fs::remove_file(one.join(&other)).unwrap();
            assert_eq!(fs::read_dir(two).unwrap().count(), 0);
        }
    });
}
