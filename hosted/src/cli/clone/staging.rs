//! The *staging directory*, in which clones are built. Only the caller can enter it.
//!
//! # Invariants
//!
//! * Its name follows from the target, and a lock in it admits one command. So a repeated command
//!   removes what a killed one has left.

use super::Cloning;
use super::attributes::clear_xattrs;
use super::node::{Node, Result};
use outrider_api::{Errno, Error, Volume};
use outrider_core::crc32c::crc32c;
use outrider_hosted::platform::clock::Polling;
use rustix::fs::{self, AtFlags, FileType, FlockOperation, Mode, OFlags};
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// In the staging directory: the clone, and later what it has replaced.
pub(super) const TREE: &str = "tree";
/// There too: the clones of files with several names, by the inode numbers of their sources.
/// For a single file, its clone until that is complete.
pub(super) const LINKS: &str = "links";
/// There too: the file that the command locks.
const LOCK: &str = "lock";
/// The lock of a killed command can outlast it for a moment.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const PRIVATE_FILE: Mode = Mode::RUSR.union(Mode::WUSR);

/// A locked staging directory.
pub(super) struct Staging<'a> {
    home: &'a Node,
    pub(super) name: String,
    pub(super) dir: Node,
    lock: File,
}

impl<'a> Staging<'a> {
    /// The name of the one for a target of this name.
    pub(super) fn name_for(target: &OsStr) -> String {
        format!(".outrider-clone-{:08x}", crc32c(target.as_bytes()))
    }

    /// Creates one, or takes over that of a killed command. `prepare` gets it before it has files.
    pub(super) fn begin(
        home: &'a Node,
        name: String,
        prepare: impl FnOnce(&Node) -> Result<()>,
    ) -> Result<Staging<'a>> {
        let dir = home.private_dir(&name)?;
        if !dir.stat.is_dir() || !dir.is_own() || dir.stat.mode() & 0o077 != 0 {
            return dir.refuse("it is not this user's private directory; remove it");
        }
        prepare(&dir)?;
        let flags = OFlags::CREATE | OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let lock = fs::openat(&dir.fd, LOCK, flags, PRIVATE_FILE);
        // The first error is the one to report.
        let lock = lock.inspect_err(|_| _ = fs::unlinkat(&home.fd, &name, AtFlags::REMOVEDIR));
        let lock = File::from(home.check(lock)?);
        let polling = Polling::start(LOCK_TIMEOUT, LOCK_TIMEOUT / 50);
        loop {
            match fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) if dir.check(lock.metadata())?.nlink() > 0 => break,
                Err(Errno::AGAIN) if polling.pause() => {}
                Ok(()) | Err(Errno::AGAIN) => {
                    return Err("another command clones to that target; wait for it".to_owned());
                }
                Err(errno) => return dir.check(Err(errno)),
            }
        }
        Ok(Staging { home, name, dir, lock })
    }

    /// An fsync covers all changes of its mount, and fails after an eviction has taken the lock.
    pub(super) fn sync(&self) -> Result<()> {
        self.dir.check(self.lock.sync_all())
    }

    /// Removes all clones, and a default ACL that new ones would inherit.
    pub(super) fn empty(&self) -> Result<()> {
        [TREE, LINKS].iter().try_for_each(|name| self.dir.remove(name))?;
        clear_xattrs(&self.dir, |_| false)
    }

    pub(super) fn remove(&self) -> Result<()> {
        self.empty()?;
        self.dir.remove(LOCK)?;
        self.home.while_writable(|| {
            match fs::unlinkat(&self.home.fd, &self.name, AtFlags::REMOVEDIR) {
                // The next command has taken it over.
                Err(Errno::NOTEMPTY | Errno::NOENT) => Ok(()),
                result => self.dir.check(result),
            }
        })
    }
}

/// Creates an inode with the type and the data of the source.
pub(super) fn create(
    volume: &Volume,
    source: &Node,
    dir: &Node,
    name: &OsStr,
) -> std::result::Result<(), Error> {
    match FileType::from_raw_mode(source.stat.mode()) {
        FileType::RegularFile => {
            let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
            let target = fs::openat(&dir.fd, name, flags, PRIVATE_FILE)?.into();
            Cloning { volume, source: File::open(source.path())?, target }.fill()?;
        }
        FileType::Directory => fs::mkdirat(&dir.fd, name, Mode::RWXU)?,
        FileType::Symlink => fs::symlinkat(fs::readlinkat(&source.fd, "", [])?, &dir.fd, name)?,
        kind => fs::mknodat(&dir.fd, name, kind, PRIVATE_FILE, source.stat.rdev())?,
    }
    Ok(())
}
