//! The walk that gives a directory tree a project, while the tree is in use.
//!
//! # Invariants
//!
//! * A directory gets the project before its entries are read, so new entries inherit it. Renames
//!   can hide an entry from one pass, so passes are repeated until one changes nothing.
//! * The walk follows no symbolic link, enters no other mount, and leaves out each directory that
//!   has another project, with all that is below it.

use crate::admin::descent::{DIRECTORY, Descent, open_directory};
use crate::failure::Failure;
use crate::volume::device::system_error;
use outrider_api::quota::PROJECT_XATTR;
use outrider_core::client::op::quota::ProjectRecord;
use outrider_core::format::quota::Usage;
use outrider_core::format::{BLOCK_BYTES, Ino};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, CWD, FileType, Mode, ResolveFlags, fgetxattr, fstat, openat2, statat};
use rustix::io::Errno;
use std::collections::{BTreeMap, HashSet};
use std::ffi::CStr;
use std::io;
use std::path::Path;
use zerocopy::{FromZeros, IntoBytes};

/// Passes after which a tree that still changes is an error.
const PASSES_MAX: u32 = 16;

/// A directory tree, without the nested projects in it.
pub(crate) struct Tree<'a> {
    pub(crate) top: &'a Path,
    /// The inode that was found at that path.
    pub(crate) ino: Ino,
    /// The projects that directories of the tree itself may have.
    pub(crate) projects: [u32; 4],
}

/// The top directories of the projects that are nested in a tree, each with its project.
pub(crate) type Nested = BTreeMap<Ino, u32>;

/// An inode that the walk has found.
struct Found<'a> {
    ino: Ino,
    /// Its directory; 0 for the top.
    dir: Ino,
    /// An open directory, and its name in that.
    at: (BorrowedFd<'a>, &'a CStr),
}

fn project_of(dir: &OwnedFd) -> Result<u32, Errno> {
    let mut record = ProjectRecord::new_zeroed();
    fgetxattr(dir, PROJECT_XATTR, record.as_mut_bytes())?;
    Ok(record.project.get())
}

/// Opens a directory, and reads its project. `None` if it was replaced or removed meanwhile, or is
/// a mount point.
fn open_with_project(found: &Found<'_>) -> Result<Option<(OwnedFd, u32)>, Errno> {
    let open = || {
        let dir = open_directory(found.at.0, found.at.1)?;
        if fstat(&dir)?.st_ino != found.ino.0 {
            return Ok(None);
        }
        let project = project_of(&dir)?;
        Ok(Some((dir, project)))
    };

    match open() {
        Err(Errno::NOENT | Errno::STALE | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => Ok(None),
        opened => opened,
    }
}

impl Tree<'_> {
    fn failure(&self, error: impl Into<io::Error>) -> Failure {
        system_error(self.top, "read the tree of", &error.into())
    }

    /// Opens the top, unless its path leads elsewhere by now.
    pub(crate) fn open(&self) -> Result<OwnedFd, Failure> {
        let top = openat2(CWD, self.top, DIRECTORY, Mode::empty(), ResolveFlags::NO_SYMLINKS);
        top.and_then(|top| (fstat(&top)?.st_ino == self.ino.0).then_some(top).ok_or(Errno::STALE))
            .map_err(|error| self.failure(error))
    }

    /// Visits each name once, and a directory before its entries.
    fn walk(
        &self,
        visit: &mut dyn FnMut(&Found<'_>) -> Result<(), Failure>,
    ) -> Result<Nested, Failure> {
        let failure = |error| self.failure(error);
        let mut nested = Nested::new();
        let mut descent = Descent::default();

        let top = self.open()?;
        visit(&Found { ino: self.ino, dir: Ino(0), at: (top.as_fd(), c".") })?;
        descent.enter(top).map_err(failure)?;

        while let Some(step) = descent.step().map_err(|error| self.failure(error))? {
            let ino = Ino(step.entry.ino());
            let name = step.entry.file_name();
            let found = Found { ino, dir: Ino(step.dir_ino), at: (step.dir, name) };
            if step.entry.file_type() != FileType::Directory {
                visit(&found)?;
                continue;
            }

            let Some((below, project)) = open_with_project(&found).map_err(failure)? else {
                continue;
            };
            if !self.projects.contains(&project) {
                nested.insert(ino, project);
                continue;
            }

            visit(&found)?;
            match descent.enter(below) {
                // It was removed meanwhile.
                Err(Errno::NOENT | Errno::STALE) => {}
                entered => entered.map_err(failure)?,
            }
        }
        Ok(nested)
    }

    /// What the tree would be charged as a project, and the projects in it. Changes nothing.
    pub(crate) fn measure(&self) -> Result<(Usage, Nested), Failure> {
        let (mut usage, mut linked) = (Usage::ZERO, HashSet::new());
        let nested = self.walk(&mut |found| {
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
        Ok((usage, nested))
    }

    /// Calls `assign` with each inode and its directory, until it changes none. Returns the number
    /// of changes, and the projects in the tree.
    pub(crate) fn assign(
        &self,
        mut assign: impl FnMut(Ino, Ino) -> Result<bool, Failure>,
    ) -> Result<(u64, Nested), Failure> {
        let mut changed = 0;
        for _ in 0..PASSES_MAX {
            let before = changed;
            let nested = self.walk(&mut |found| {
                assign(found.ino, found.dir).map(|is| changed += u64::from(is))
            })?;
            if changed == before {
                return Ok((changed, nested));
            }
        }
        Err(Failure::new(format!(
            "the projects in {} keep changing; stop other quota commands there, and retry",
            self.top.display()
        )))
    }
}
