//! The walk that gives a directory tree a project, while the tree is in use.
//!
//! # Invariants
//!
//! * A directory gets the project before its entries are read, so new entries inherit it. Renames
//!   can hide an entry from one pass, so passes are repeated until one changes nothing.
//! * The walk follows no symbolic link, enters no other mount, and leaves out nested projects.

use crate::failure::Failure;
use crate::volume::device::system_error;
use outrider_core::format::quota::Usage;
use outrider_core::format::{BLOCK_BYTES, Ino};
use rustix::fd::{BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, fstat, openat2, statat};
use rustix::io::Errno;
use std::collections::{BTreeSet, HashSet};
use std::ffi::CStr;
use std::path::Path;

/// Passes after which a tree that still changes is an error.
const PASSES_MAX: u32 = 16;
const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC).union(OFlags::NOFOLLOW);

/// A directory tree, without the nested projects in it.
pub(crate) struct Tree<'a> {
    pub(crate) top: &'a Path,
    /// The top directories of other projects.
    pub(crate) nested: BTreeSet<Ino>,
}

/// An inode that the walk has found.
struct Found<'a> {
    ino: Ino,
    /// Its directory; 0 for the top.
    dir: Ino,
    /// An open directory, and its name in that.
    at: (BorrowedFd<'a>, &'a CStr),
}

impl Tree<'_> {
    fn failure(&self, error: Errno) -> Failure {
        system_error(self.top, "read the tree of", &error.into())
    }

    /// Visits each name once, and a directory before its entries.
    fn walk(
        &self,
        visit: &mut dyn FnMut(&Found<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let failure = |error| self.failure(error);
        let enter = |fd: OwnedFd| Ok((Ino(fstat(&fd)?.st_ino), Dir::new(fd)?));
        let top = rustix::fs::open(self.top, DIRECTORY, Mode::empty()).and_then(enter);
        let (ino, top) = top.map_err(failure)?;
        visit(&Found { ino, dir: Ino(0), at: (top.fd().map_err(failure)?, c".") })?;
        let mut open = vec![(ino, top)];
        while let Some((dir, entries)) = open.last_mut() {
            let Some(entry) = entries.read().transpose().map_err(failure)? else {
                open.pop();
                continue;
            };
            let (ino, name) = (Ino(entry.ino()), entry.file_name());
            if name == c"." || name == c".." || self.nested.contains(&ino) {
                continue;
            }
            let parent = entries.fd().map_err(failure)?;
            visit(&Found { ino, dir: *dir, at: (parent, name) })?;
            if entry.file_type() == FileType::Directory {
                let below = openat2(parent, name, DIRECTORY, Mode::empty(), ResolveFlags::NO_XDEV);
                match below.and_then(enter) {
                    Ok(below) if below.0 == ino => open.push(below),
                    // It was replaced or removed meanwhile, or is a mount point.
                    Ok(_)
                    | Err(
                        Errno::NOENT | Errno::STALE | Errno::NOTDIR | Errno::LOOP | Errno::XDEV,
                    ) => {}
                    Err(error) => return Err(failure(error)),
                }
            }
        }
        Ok(())
    }

    /// What the tree would be charged as a project. Changes nothing.
    pub(crate) fn measure(&self) -> Result<Usage, Failure> {
        let (mut usage, mut linked) = (Usage::ZERO, HashSet::new());
        self.walk(&mut |found| {
            match statat(found.at.0, found.at.1, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(stat) if stat.st_nlink > 1 && !linked.insert(found.ino) => {}
                Ok(stat) => {
                    let blocks = stat.st_blocks / (BLOCK_BYTES as i64 / 512);
                    usage = usage.plus(Usage { inodes: 1, blocks, offline_blocks: 0 });
                }
                Err(Errno::NOENT | Errno::STALE) => {}
                Err(error) => return Err(self.failure(error)),
            }
            Ok(())
        })?;
        Ok(usage)
    }

    /// Calls `assign` with each inode and its directory, until it changes none. Returns the number
    /// of changes.
    pub(crate) fn assign(
        &self,
        mut assign: impl FnMut(Ino, Ino) -> Result<bool, Failure>,
    ) -> Result<u64, Failure> {
        let mut changed = 0;
        for _ in 0..PASSES_MAX {
            let before = changed;
            self.walk(&mut |found| {
                assign(found.ino, found.dir).map(|is| changed += u64::from(is))
            })?;
            if changed == before {
                return Ok(changed);
            }
        }
        Err(Failure::new(format!(
            "the projects in {} keep changing; stop other quota commands there, and retry",
            self.top.display()
        )))
    }
}
