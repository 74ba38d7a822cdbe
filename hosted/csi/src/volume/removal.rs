//! The removal of a tree whose contents a pod has chosen.
//!
//! # Invariants
//!
//! * No symbolic link is followed, and no other mount is entered.
//! * A tree of any depth takes a few descriptors, and no recursion. The way up is through `..`,
//!   which must be the directory that the walk came from.

use super::dir::{OPEN, RESOLVE, first_names};
use crate::error::unless;
use rustix::fs::{self, AtFlags, FileType, IFlags, Mode, OFlags};
use rustix::io::{Errno, Result};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The names that are read at once, and removed between two pauses.
const BATCH: usize = 256;
/// This bounds the rate at about 5,000 names a second, which leaves the mount to the pods.
const PAUSE: Duration = Duration::from_millis(50);

/// Removes an entry of a directory, and all below it.
pub(super) fn remove_tree(parent: impl AsFd, name: &Path) -> Result<()> {
    let mut dir = open(parent, ".".as_ref())?;
    // The names to remove from `dir`, and the inode numbers and such names of those above it.
    let mut names = vec![name.to_owned()];
    let mut above: Vec<(u64, Vec<PathBuf>)> = Vec::new();
    for step in 1_usize.. {
        if step % BATCH == 0 {
            std::thread::sleep(PAUSE);
        }
        match names.last() {
            Some(name) if remove_entry(&dir, name)? => drop(names.pop()),
            Some(name) => {
                let child = open(&dir, name)?;
                let inside = first_names(&child, BATCH)?;
                if inside.is_empty() {
                    return Err(Errno::NOTEMPTY);
                }
                above.push((fs::fstat(&dir)?.st_ino, names));
                (dir, names) = (child, inside);
            }
            None => {
                let Some((ino, left)) = above.pop() else { break };
                (dir, names) = (open(&dir, "..".as_ref())?, left);
                if fs::fstat(&dir)?.st_ino != ino {
                    return Err(Errno::STALE);
                }
            }
        }
    }
    Ok(())
}

fn open(dir: impl AsFd, name: &Path) -> Result<OwnedFd> {
    fs::openat2(dir, name, OPEN, Mode::empty(), RESOLVE)
}

/// Returns false for a directory that is not empty.
fn remove_entry(dir: &OwnedFd, name: &Path) -> Result<bool> {
    let remove = || match fs::unlinkat(dir, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => fs::unlinkat(dir, name, AtFlags::REMOVEDIR),
        result => result,
    };
    let removed = match remove() {
        Err(Errno::PERM) => {
            unprotect(dir, ".".as_ref())?;
            unprotect(dir, name)?;
            remove()
        }
        result => result,
    };
    Ok(unless(Errno::NOTEMPTY, unless(Errno::NOENT, removed))?.is_some())
}

/// Clears the flags `i` and `a` of chattr(1).
fn unprotect(dir: &OwnedFd, name: &Path) -> Result<()> {
    let kind = FileType::from_raw_mode(fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?.st_mode);
    if !kind.is_file() && !kind.is_dir() {
        return Ok(());
    }
    let file = fs::openat2(dir, name, OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty(), RESOLVE)?;
    fs::ioctl_setflags(&file, fs::ioctl_getflags(&file)? - IFlags::IMMUTABLE - IFlags::APPEND)
}
