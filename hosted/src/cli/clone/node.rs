//! An inode in a walk, and the copying of its attributes.
//!
//! # Invariants
//!
//! * Every call goes through a descriptor, and none follows a symlink. So another user's
//!   renames cannot lead the walk out of its tree.
//! * A copy has set-ID bits only if it has the owner and the group of its source.

use super::explain;
use outrider_api::owner::path_of;
use outrider_api::{Errno, Error};
use rustix::fs::{self, AtFlags, CWD, Mode, OFlags, Timespec, Timestamps, XattrFlags};
use rustix::process::geteuid;
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

/// The deepest directory of a walk. Each level takes two descriptors.
const DEPTH_MAX: u32 = 400;
/// Linux's limit on the value of an extended attribute, and on a list of their names.
const XATTR_BYTES_MAX: usize = 1 << 16;
/// The extended attributes that describe one inode, and not its copies.
const OWN_XATTRS: &[u8] = b"trusted.outrider.";

/// The error is a sentence that names the file.
pub(super) type Result<T> = std::result::Result<T, String>;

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
        let found = Node::find(path, OFlags::empty(), path.to_owned(), 0)?;
        found.ok_or_else(|| format!("{}: {}", path.display(), Errno::NOENT))
    }

    fn find(path: &Path, flags: OFlags, shown: PathBuf, depth: u32) -> Result<Option<Node>> {
        let fd = fs::open(path, flags | OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        match fd.map(File::from).map_err(io::Error::from).and_then(|fd| Ok((fd.metadata()?, fd))) {
            Ok((stat, fd)) => Ok(Some(Node { fd, stat, shown, depth })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(format!("{}: {error}", shown.display())),
        }
    }

    /// The entry of this name, if it exists.
    pub(super) fn child(&self, name: impl AsRef<OsStr>) -> Result<Option<Node>> {
        let name = name.as_ref();
        Node::find(&self.path().join(name), OFlags::NOFOLLOW, self.shown.join(name), self.depth + 1)
    }

    /// The same for an entry that must exist.
    pub(super) fn existing(&self, name: impl AsRef<OsStr>) -> Result<Node> {
        self.check(self.child(name)?.ok_or(Errno::NOENT))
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

    pub(super) fn is_own(&self) -> bool {
        self.stat.uid() == geteuid().as_raw()
    }

    /// Makes a change for which the caller needs to write this directory, if it is the owner.
    pub(super) fn while_writable(&self, change: impl FnOnce() -> Result<()>) -> Result<()> {
        let mode = Mode::from_raw_mode(self.check(self.fd.metadata())?.mode());
        if geteuid().is_root() || !self.stat.is_dir() || !self.is_own() || mode.contains(Mode::WUSR)
        {
            return change();
        }
        self.check(fs::chmod(self.path(), mode | Mode::WUSR))?;
        change().and(self.check(fs::chmod(self.path(), mode)))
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
        dir.names()?.iter().try_for_each(|name| dir.remove(name))?;
        dir.check(fs::unlinkat(&self.fd, name.as_ref(), AtFlags::REMOVEDIR))
    }

    /// The extended attributes to copy. The hidden ones are not listed.
    fn xattr_names(&self) -> Result<Vec<Vec<u8>>> {
        let mut list = vec![0; XATTR_BYTES_MAX];
        let len = self.check(fs::listxattr(self.path(), &mut list[..]))?;
        let names = list[..len].split(|byte| *byte == 0);
        Ok(names
            .filter(|it| !it.is_empty() && !it.starts_with(OWN_XATTRS))
            .map(Vec::from)
            .collect())
    }

    /// Removes its ACLs and other extended attributes, except for its security labels.
    pub(super) fn clear_xattrs(&self) -> Result<()> {
        for name in self.xattr_names()?.iter().filter(|it| !it.starts_with(b"security.")) {
            self.check(if_permitted(fs::removexattr(self.path(), &name[..])))?;
        }
        Ok(())
    }

    /// Gives another inode this one's owner, extended attributes, permissions and times.
    pub(super) fn copy_attributes(&self, to: &Node) -> Result<()> {
        let (stat, path) = (&self.stat, to.path());
        let give = |uid| self.check(if_permitted(chown(&path, uid, Some(stat.gid()))));
        let has_owner =
            (stat.uid(), stat.gid()) == (to.stat.uid(), to.stat.gid()) || give(Some(stat.uid()))?;
        if !has_owner {
            give(None)?;
        }
        let mut names = self.xattr_names()?;
        // An ACL may take away the permission to set the others.
        names.sort_by_key(|name| name.starts_with(b"system."));
        for name in names {
            let mut value = vec![0; XATTR_BYTES_MAX];
            let len = self.check(fs::getxattr(self.path(), &name[..], &mut value[..]))?;
            let set = fs::setxattr(&path, &name[..], &value[..len], XattrFlags::empty());
            self.check(if_permitted(set))?;
        }
        if !stat.is_symlink() {
            let mode = stat.mode() & if has_owner { 0o7777 } else { 0o1777 };
            self.check(fs::chmod(&path, Mode::from_raw_mode(mode)))?;
        }
        self.copy_times(to)
    }

    /// Gives another inode this one's times.
    pub(super) fn copy_times(&self, to: &Node) -> Result<()> {
        let (stat, path) = (&self.stat, to.path());
        let times = Timestamps {
            last_access: Timespec { tv_sec: stat.atime(), tv_nsec: stat.atime_nsec() },
            last_modification: Timespec { tv_sec: stat.mtime(), tv_nsec: stat.mtime_nsec() },
        };
        self.check(fs::utimensat(CWD, &path, &times, AtFlags::empty()))
    }
}

/// Whether a change was made. As with `cp -a`, users other than root do without what needs root.
fn if_permitted(result: std::result::Result<(), impl Into<Error>>) -> outrider_api::Result<bool> {
    match result.map_err(Into::into) {
        Err(Error::NotPermitted) if !geteuid().is_root() => Ok(false),
        result => result.map(|()| true),
    }
}
