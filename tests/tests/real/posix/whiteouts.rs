//! `RENAME_WHITEOUT`, which overlayfs needs.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::volume::Volume;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use std::fs;
use std::os::unix::fs::MetadataExt;

#[test]
fn rename_leaves_a_whiteout_at_the_source() {
    Volume::on_two_hosts(|here, there| {
        let rename = |from, to, flags| {
            renameat_with(CWD, here.join(from), CWD, here.join(to), RenameFlags::WHITEOUT | flags)
        };
        fs::create_dir_all(there.join("dir/below")).unwrap();
        fs::write(there.join("a"), "moved").unwrap();
        fs::write(there.join("dir/below/c"), "replaced").unwrap();
        assert_eq!(rename("a", "dir/below/c", RenameFlags::NOREPLACE), Err(Errno::EXIST));
        for (from, to) in [("a", "b"), ("b", "dir/below/c"), ("dir/below", "above")] {
            rename(from, to, RenameFlags::empty()).unwrap();
            for at in [here, there] {
                let left = fs::metadata(at.join(from)).unwrap();
                assert_eq!((left.mode(), left.rdev(), left.nlink()), (0o020_000, 0, 1), "{from}");
            }
        }
        assert_eq!(fs::read_to_string(there.join("above/c")).unwrap(), "moved");
        fs::remove_file(there.join("a")).unwrap();
    });
}
