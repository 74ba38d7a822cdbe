//! The *staging directory*, in which clones are built. Only the caller can enter it.
//!
//! An unfinished clone lacks its owner and its permissions, so other users must not reach it. See
//! `docs/reference/clones.md`.
//!
//! # Invariants
//!
//! * Its name follows from the target, and a lock in it admits one command. So a repeated command
//!   removes what a killed one has left.

use super::Cloning;
use super::attributes::clear_xattrs;
use super::node::{Node, Result};
use super::unchanged::Comparison;
use crate::admin::snapshots::kind_of;
use outrider_api::{BLOCK_BYTES, Errno, Volume};
use outrider_core::crc32c::crc32c;
use outrider_core::format::snapshots::InoKind;
use outrider_hosted::platform::clock::Polling;
use rustix::fs::{self, AtFlags, FileType, FlockOperation, Mode, OFlags};
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// In the staging directory: the clone, and later what it has replaced.
pub(super) const TREE: &str = "tree";
/// In the staging directory: the clones of files with several names, by the inode numbers of their
/// sources. For a single file, its clone until that is complete.
pub(super) const LINKS: &str = "links";
/// In the staging directory: the file that the command locks.
const LOCK: &str = "lock";
/// The lock of a killed command can outlast it for a moment.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const PRIVATE_FILE: Mode = Mode::RUSR.union(Mode::WUSR);
/// One step of a pass covers this much, so a single call delays the source's users no longer.
const SMALL_BYTES: u64 = 1024 * BLOCK_BYTES;

/// A locked staging directory.
pub(super) struct Staging<'a> {
    home: &'a Node,
    name: String,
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
        if !is_private(&dir) {
            return dir.refuse("it is not this user's private directory; remove it");
        }
        prepare(&dir)?;

        let flags = OFlags::CREATE | OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let lock = fs::openat(&dir.fd, LOCK, flags, PRIVATE_FILE);
        // The first error is the one to report.
        let lock = lock.inspect_err(|_| _ = fs::unlinkat(&home.fd, &name, AtFlags::REMOVEDIR));
        let lock = File::from(home.check(lock)?);

        // A lock file without a name was removed by another command, and excludes no other.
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

    /// Whether it is this entry of a directory.
    pub(super) fn is_at(&self, dir: &Node, name: &OsStr) -> bool {
        let [found, home] = [dir, self.home].map(|node| (node.stat.dev(), node.ino()));
        name == self.name.as_str() && found == home
    }

    /// Whether `child`, this entry of a directory of the source, is the staging directory or a
    /// snapshot's copy of it. A copy may be that of an earlier command, and so of another inode.
    pub(super) fn is_shown_by(
        &self,
        comparison: &Comparison<'_>,
        (dir, name): (&Node, &OsStr),
        child: &Node,
    ) -> bool {
        let is_in_twin = name == self.name.as_str() && comparison.is_twin(dir, self.home);
        self.is_at(dir, name) || is_in_twin && is_private(child)
    }

    /// An fsync covers all changes of its mount, and fails after an eviction has taken the lock.
    pub(super) fn sync(&self) -> Result<()> {
        self.dir.check(self.lock.sync_all())
    }

    /// Removes all clones, and a default ACL that new ones would inherit.
    pub(super) fn empty(&self) -> Result<()> {
        self.dir.remove(TREE)?;
        self.dir.remove(LINKS)?;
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

/// Whether an inode is a directory that only the caller can enter.
fn is_private(node: &Node) -> bool {
    node.stat.is_dir() && node.is_own() && node.stat.mode() & 0o077 == 0
}

/// Creates an inode with the type and the data of the source, below a staging directory. The
/// result has the attributes of the empty inode.
pub(super) fn create(
    comparison: &Comparison<'_>,
    source: &Node,
    dir: &Node,
    name: &OsStr,
) -> Result<Node> {
    source.check(match FileType::from_raw_mode(source.stat.mode()) {
        FileType::RegularFile => return create_file(comparison, source, dir, name),
        FileType::Directory => fs::mkdirat(&dir.fd, name, Mode::RWXU),
        FileType::Symlink => {
            fs::readlinkat(&source.fd, "", []).and_then(|to| fs::symlinkat(to, &dir.fd, name))
        }
        kind => fs::mknodat(&dir.fd, name, kind, PRIVATE_FILE, source.stat.rdev()),
    })?;
    dir.existing(name)
}

fn create_file(
    comparison: &Comparison<'_>,
    source: &Node,
    dir: &Node,
    name: &OsStr,
) -> Result<Node> {
    let Comparison { volume, is_admin, .. } = *comparison;
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
    // Most files then need no chmod. The staging directory keeps other users away.
    let mode = Mode::from_raw_mode(source.stat.mode() & 0o777) | PRIVATE_FILE;
    let target = File::from(source.check(fs::openat(&dir.fd, name, flags, mode))?);

    // The kernel has the attributes until the file gets data.
    let clone = dir.created(name, &target)?;
    let is_cloned =
        is_admin && source.stat.len() <= SMALL_BYTES && clone_at_once(volume, source, &target);
    if !is_cloned {
        let file = source.check(File::open(source.path()))?;
        source.check(Cloning { volume, source: file, target }.fill())?;
    }
    Ok(clone)
}

/// Clones a file by one call, without opening it. Returns whether the target is now one state of
/// it. If not, [`Cloning`] corrects the target or finds the reason, such as offline data.
fn clone_at_once(volume: &Volume, source: &Node, target: &File) -> bool {
    let cloned = volume.ino_of(&source.fd).and_then(|ino| volume.clone_whole(ino, target));
    // Unless it is open, a live file loses its blocks after its last name, and the call would take
    // what is left. It never gets a name again.
    cloned.is_ok() && (kind_of(&source.stat) == InoKind::InView || source.has_name())
}
