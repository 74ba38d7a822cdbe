//! An open directory. No operation follows a symbolic link or enters another mount.

use crate::error::{Context, Result, unless};
use rustix::fs::{self, FlockOperation, Mode, OFlags, RenameFlags, ResolveFlags, XattrFlags};
use rustix::io::Errno;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ffi::OsStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

pub(crate) const OPEN: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);
pub(crate) const RESOLVE: ResolveFlags = ResolveFlags::NO_SYMLINKS.union(ResolveFlags::NO_XDEV);

pub(crate) struct Dir {
    fd: OwnedFd,
    path: PathBuf,
}

impl Dir {
    pub(crate) fn open(path: &Path) -> Result<Dir> {
        let fd = fs::open(path, OPEN, Mode::empty()).cannot(format!("open {path:?}"))?;
        Ok(Dir { fd, path: path.to_owned() })
    }

    /// The path at which it was opened.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The directory at a relative path, if that exists.
    pub(crate) fn find(&self, below: impl AsRef<Path>) -> Result<Option<Dir>> {
        let (path, resolve) = (self.path.join(&below), RESOLVE | ResolveFlags::BENEATH);
        let opened = fs::openat2(self, below.as_ref(), OPEN, Mode::empty(), resolve);
        let fd = unless(Errno::NOENT, opened).cannot(format!("open {path:?}"))?;
        Ok(fd.map(|fd| Dir { fd, path }))
    }

    /// A subdirectory. If it is missing, it is created for root alone.
    pub(crate) fn ensure(&self, name: &str) -> Result<Dir> {
        if let Some(found) = self.find(name)? {
            return Ok(found);
        }
        let action = format!("create {:?}", self.path.join(name));
        unless(Errno::EXIST, fs::mkdirat(self, name, Mode::RWXU)).cannot(&action)?;
        self.find(name)?.ok_or(Errno::NOENT).cannot(action)
    }

    /// The names of its entries, in order.
    pub(crate) fn names(&self) -> Result<Vec<PathBuf>> {
        let mut names = first_names(self, usize::MAX).cannot(format!("read {:?}", self.path))?;
        names.sort();
        Ok(names)
    }

    /// Durably moves an entry, without replacing another.
    pub(crate) fn rename(&self, name: &str, to: &Dir, new_name: &str) -> Result<()> {
        fs::renameat_with(self, name, to, new_name, RenameFlags::NOREPLACE).cannot(format!(
            "move {:?} to {:?}",
            self.path.join(name),
            to.path
        ))?;
        to.sync()
    }

    pub(crate) fn ino(&self) -> Result<u64> {
        Ok(fs::fstat(self).cannot(format!("examine {:?}", self.path))?.st_ino)
    }

    /// Opens a file that only serves as a lock, and creates it if need be.
    pub(crate) fn lock_file(&self, name: &str) -> Result<OwnedFd> {
        let flags = OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        fs::openat(self, name, flags, Mode::RUSR).cannot(format!("open {name}"))
    }

    /// Locks such a file until the descriptor is closed. `None` if it is locked.
    pub(crate) fn try_lock(&self, name: &str) -> Result<Option<OwnedFd>> {
        let file = self.lock_file(name)?;
        let locked = fs::flock(&file, FlockOperation::NonBlockingLockExclusive);
        Ok(unless(Errno::WOULDBLOCK, locked).cannot(format!("lock {name}"))?.map(|()| file))
    }

    pub(crate) fn sync(&self) -> Result<()> {
        fs::fsync(self).cannot(format!("sync {:?}", self.path))
    }

    /// The value of an attribute that holds JSON.
    pub(crate) fn attribute<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let (mut bytes, action) = ([0; 4096], format!("read {name} of {:?}", self.path));
        let len = unless(Errno::NODATA, fs::fgetxattr(self, name, &mut bytes)).cannot(&action)?;
        len.map(|len| serde_json::from_slice(&bytes[..len]).cannot(action)).transpose()
    }

    /// Removes an attribute, if it has one of that name.
    pub(crate) fn remove_attribute(&self, name: &str) -> Result<()> {
        let removed = unless(Errno::OPNOTSUPP, unless(Errno::NODATA, fs::fremovexattr(self, name)));
        removed.map(drop).cannot(format!("remove {name} of {:?}", self.path))
    }

    pub(crate) fn set_attribute(&self, name: &str, value: &impl Serialize) -> Result<()> {
        self.write_attribute(name, value, XattrFlags::empty())
    }

    /// Sets an attribute, unless it has one of that name.
    pub(crate) fn add_attribute(&self, name: &str, value: &impl Serialize) -> Result<()> {
        self.write_attribute(name, value, XattrFlags::CREATE)
    }

    fn write_attribute(&self, name: &str, value: &impl Serialize, how: XattrFlags) -> Result<()> {
        let action = format!("write {name} of {:?}", self.path);
        let bytes = serde_json::to_vec(value).cannot(&action)?;
        unless(Errno::EXIST, fs::fsetxattr(self, name, &bytes, how)).map(drop).cannot(action)
    }
}

impl AsFd for Dir {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Up to `count` names in a directory, without `.` and `..`.
pub(crate) fn first_names(dir: impl AsFd, count: usize) -> rustix::io::Result<Vec<PathBuf>> {
    let name = |entry: fs::DirEntry| match entry.file_name().to_bytes() {
        b"." | b".." => None,
        name => Some(OsStr::from_bytes(name).into()),
    };
    fs::Dir::read_from(dir)?.filter_map(|entry| entry.map(name).transpose()).take(count).collect()
}
