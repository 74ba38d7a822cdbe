//! An inode in a walk.
//!
//! Root may clone or replace a tree that other users can change meanwhile, so a path is not safe to
//! use twice.
//!
//! # Invariants
//!
//! * Every call goes through a descriptor, and none follows a symlink. So another user's
//!   renames cannot lead the walk out of its tree.

use super::explain;
use outrider_api::owner::path_of;
use outrider_api::{Errno, Error, Ino, resolve};
use rustix::fs::{self, AtFlags, Mode, OFlags};
use rustix::process::geteuid;
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The deepest directory of a walk. Each level takes two descriptors.
const DEPTH_MAX: u32 = 400;

/// The error is a sentence that names the file.
pub(super) type Result<T> = std::result::Result<T, String>;

/// A path below the top of a tree, and the inode that it had.
pub(super) type Seen = (PathBuf, Ino);

/// An inode of any type.
pub(super) struct Node {
    /// It has `O_PATH`.
    pub(super) fd: File,
    /// The attributes when it was found.
    pub(super) stat: Metadata,
    /// Its path, for messages.
    pub(super) shown: PathBuf,
    depth: u32,
}

impl Node {
    /// The inode at a path of the command line.
    pub(super) fn at(path: &Path) -> Result<Node> {
        let found = Node::new(resolve::open(path), path.to_owned(), 0)?;
        found.ok_or_else(|| format!("{}: {}", path.display(), Errno::NOENT))
    }

    fn new(fd: io::Result<File>, shown: PathBuf, depth: u32) -> Result<Option<Node>> {
        match fd.and_then(|fd| Ok((fd.metadata()?, fd))) {
            Ok((stat, fd)) => Ok(Some(Node { fd, stat, shown, depth })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(format!("{}: {error}", shown.display())),
        }
    }

    /// The entry of this name, if it exists.
    pub(super) fn child(&self, name: impl AsRef<OsStr>) -> Result<Option<Node>> {
        let name = name.as_ref();
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = fs::openat(&self.fd, name, flags, Mode::empty());
        Node::new(fd.map(File::from).map_err(Into::into), self.shown.join(name), self.depth + 1)
    }

    /// The entry of this name, which must exist.
    pub(super) fn existing(&self, name: impl AsRef<OsStr>) -> Result<Node> {
        self.check(self.child(name)?.ok_or(Errno::NOENT))
    }

    /// The entry for a file that was just created under this name. It needs no lookup.
    pub(super) fn created(&self, name: &OsStr, file: &File) -> Result<Node> {
        let fd = fs::open(path_of(file), OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        let fd = fd.map(File::from).map_err(Into::into);
        self.check(Node::new(fd, self.shown.join(name), self.depth + 1)?.ok_or(Errno::NOENT))
    }

    /// The same inode with its present attributes.
    pub(super) fn refreshed(&self) -> Result<Node> {
        let fd = self.check(self.fd.try_clone())?;
        let stat = self.check(self.fd.metadata())?;
        Ok(Node { fd, stat, shown: self.shown.clone(), depth: self.depth })
    }

    /// The inode at a path below it, which may be empty.
    pub(super) fn descend(&self, path: &Path) -> Result<Node> {
        path.iter().try_fold(self.refreshed()?, |dir, name| dir.existing(name))
    }

    /// The inode at a path below it, which must be the one that was seen there before.
    pub(super) fn find_again(&self, (path, ino): &Seen) -> Result<Node> {
        let node = self.descend(path)?;
        if (node.stat.dev(), node.ino()) != (self.stat.dev(), *ino) {
            return node.refuse("it was replaced meanwhile; stop the programs that use the tree");
        }
        Ok(node)
    }

    pub(super) fn ino(&self) -> Ino {
        Ino(self.stat.ino())
    }

    /// Opens a regular file or a directory for reading.
    pub(super) fn open(&self) -> io::Result<File> {
        Ok(fs::open(self.path(), OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?.into())
    }

    /// Creates a directory that only the caller can enter, unless the name exists.
    pub(super) fn private_dir(&self, name: &str) -> Result<Node> {
        match fs::mkdirat(&self.fd, name, Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => self.existing(name),
            Err(errno) => self.check(Err(errno)),
        }
    }

    /// A path that leads to it, and no further if it is a symlink.
    pub(super) fn path(&self) -> PathBuf {
        path_of(&self.fd).into()
    }

    /// Names it in an error.
    pub(super) fn check<T>(&self, result: std::result::Result<T, impl Into<Error>>) -> Result<T> {
        result.or_else(|error| self.refuse(&explain(error.into())))
    }

    pub(super) fn refuse<T>(&self, why: &str) -> Result<T> {
        Err(format!("{}: {why}", self.shown.display()))
    }

    pub(super) fn check_depth(&self) -> Result<()> {
        if self.depth > DEPTH_MAX { self.refuse("the tree is too deep; use cp -a") } else { Ok(()) }
    }

    /// The names of its entries, if it is a directory.
    pub(super) fn names(&self) -> Result<Vec<OsString>> {
        if !self.stat.is_dir() {
            return Ok(Vec::new());
        }
        let entries = self.check(self.path().read_dir())?;
        entries.map(|entry| Ok(self.check(entry)?.file_name())).collect()
    }

    pub(super) fn is_mount_point(&self) -> Result<bool> {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        let found = self.check(fs::statx(&self.fd, "", flags, fs::StatxFlags::empty()))?;
        Ok(found.stx_attributes.contains(fs::StatxAttributes::MOUNT_ROOT))
    }

    /// Whether it still has a name, according to the mount and not to the kernel's cache.
    pub(super) fn has_name(&self) -> bool {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
        fs::statx(&self.fd, "", flags, fs::StatxFlags::NLINK).is_ok_and(|stat| stat.stx_nlink > 0)
    }

    pub(super) fn is_own(&self) -> bool {
        self.stat.uid() == geteuid().as_raw()
    }

    /// Makes a change for which the caller needs to write this inode, if it is the owner.
    pub(super) fn while_writable<T>(&self, change: impl FnOnce() -> Result<T>) -> Result<T> {
        let mode = Mode::from_raw_mode(self.check(self.fd.metadata())?.mode());
        if geteuid().is_root() || !self.is_own() || mode.contains(Mode::WUSR) {
            return change();
        }

        self.check(fs::chmod(self.path(), mode | Mode::WUSR))?;
        let done = change();
        let restored = self.check(fs::chmod(self.path(), mode));
        done.and_then(|value| restored.map(|()| value))
    }

    /// Removes an entry, if it exists, with all that is below it in this mount.
    pub(super) fn remove(&self, name: impl AsRef<OsStr>) -> Result<()> {
        let dir = match fs::unlinkat(&self.fd, name.as_ref(), AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => return Ok(()),
            Err(Errno::ISDIR) => self.existing(&name)?,
            Err(errno) => return self.existing(name)?.check(Err(errno)),
        };

        if dir.is_mount_point()? {
            return dir.refuse("it is a mount point; unmount it");
        }
        if dir.stat.is_dir() && dir.is_own() && dir.stat.mode() & 0o700 != 0o700 {
            dir.check(fs::chmod(dir.path(), Mode::RWXU))?;
        }

        for entry in dir.names()? {
            dir.remove(entry)?;
        }
        dir.check(fs::unlinkat(&self.fd, name.as_ref(), AtFlags::REMOVEDIR))
    }
}
