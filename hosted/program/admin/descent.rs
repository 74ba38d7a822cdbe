//! The directories that a walk is in, from the top of its tree down.
//!
//! A user can nest directories deeper than a process has descriptors, and than a path can be long.
//! So a walk names each entry relative to its directory, and keeps only the deepest directories
//! open. It returns to the others through `..`.
//!
//! # Invariants
//!
//! * At most [`OPEN_MAX`] directories are open. The deepest always is.
//! * A directory that is opened again is the one that the walk came from.

use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{Dir, DirEntry, Mode, OFlags, ResolveFlags, fstat, openat2};
use rustix::io::Errno;
use std::ffi::CStr;
use std::io;

const OPEN_MAX: usize = 32;
/// The flags with which a walk opens a directory.
pub(crate) const DIRECTORY: OFlags =
    OFlags::DIRECTORY.union(OFlags::CLOEXEC).union(OFlags::NOFOLLOW);

/// A depth-first walk, whose caller decides which directories it enters.
#[derive(Default)]
pub(crate) struct Descent {
    levels: Vec<Level>,
}

struct Level {
    ino: u64,
    fd: Option<OwnedFd>,
    /// The entries that are still to come, the next one last.
    left: Vec<DirEntry>,
}

/// An entry of the deepest directory.
pub(crate) struct Step<'a> {
    pub(crate) entry: DirEntry,
    pub(crate) dir: BorrowedFd<'a>,
    pub(crate) dir_ino: u64,
    /// The number of directories between the top and the entry.
    pub(crate) depth: usize,
}

/// Opens a directory in another. Follows no symbolic link, and fails with EXDEV at a mount point.
pub(crate) fn open_directory(dir: impl AsFd, name: &CStr) -> Result<OwnedFd, Errno> {
    openat2(dir, name, DIRECTORY, Mode::empty(), ResolveFlags::NO_XDEV)
}

impl Descent {
    /// Reads the top, or the directory of the last step. Its entries come next, by name.
    pub(crate) fn enter(&mut self, dir: OwnedFd) -> Result<(), Errno> {
        let ino = fstat(&dir)?.st_ino;
        let listing = Dir::new(rustix::io::fcntl_dupfd_cloexec(&dir, 0)?)?;
        let mut left = listing.collect::<Result<Vec<_>, _>>()?;
        left.retain(|entry| ![c".", c".."].contains(&entry.file_name()));
        left.sort_unstable_by(|one, other| other.file_name().cmp(one.file_name()));

        if let Some(far) = self.levels.len().checked_sub(OPEN_MAX) {
            self.levels[far].fd = None;
        }
        self.levels.push(Level { ino, fd: Some(dir), left });
        Ok(())
    }

    /// The next entry. `None` at the end of the tree.
    pub(crate) fn step(&mut self) -> io::Result<Option<Step<'_>>> {
        let entry = loop {
            let Some(deepest) = self.levels.last_mut() else { return Ok(None) };
            match deepest.left.pop() {
                Some(entry) => break entry,
                None => self.leave()?,
            }
        };

        let depth = self.levels.len() - 1;
        let deepest = &self.levels[depth];
        let dir = deepest.fd.as_ref().expect("the deepest directory is open").as_fd();
        Ok(Some(Step { entry, dir, dir_ino: deepest.ino, depth }))
    }

    fn leave(&mut self) -> io::Result<()> {
        let child = self.levels.pop().and_then(|level| level.fd);
        let child = child.expect("the deepest directory is open");
        let Some(parent) = self.levels.last_mut().filter(|level| level.fd.is_none()) else {
            return Ok(());
        };

        match open_directory(&child, c"..") {
            Ok(found) if fstat(&found)?.st_ino == parent.ino => {
                parent.fd = Some(found);
                Ok(())
            }
            Ok(_) | Err(Errno::NOENT | Errno::STALE) => {
                Err(io::Error::other("a directory in it was moved meanwhile; repeat the command"))
            }
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Descent, OPEN_MAX, open_directory};
    use std::fs::{self, File};

    #[test]
    fn walk_does_not_go_on_in_the_new_parent_of_a_moved_directory() {
        let top = tempfile::tempdir().unwrap();
        fs::create_dir_all(top.path().join("d/".repeat(2 * OPEN_MAX))).unwrap();

        let mut descent = Descent::default();
        descent.enter(File::open(top.path()).unwrap().into()).unwrap();
        for _ in 0..2 * OPEN_MAX {
            let below = open_directory(descent.step().unwrap().unwrap().dir, c"d").unwrap();
            descent.enter(below).unwrap();
        }
        assert_eq!(descent.levels.iter().filter(|level| level.fd.is_some()).count(), OPEN_MAX);

        fs::rename(top.path().join("d/d"), top.path().join("moved")).unwrap();
        assert!(descent.step().is_err_and(|error| error.to_string().contains("was moved")));
    }
}
