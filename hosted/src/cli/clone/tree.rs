//! Clones of trees, and clones that replace their target.
//!
//! The clone is built in a *staging directory*, which only the caller can enter. That is beside the
//! target, or in it if the target keeps its inode.
//!
//! # Invariants
//!
//! * Nothing of the target is replaced before the whole clone is durable. Then one rename replaces
//!   it, or one each of its entries.
//! * The staging directory's name follows from the target's, and a lock in it admits one command.
//!   So a repeated command removes what a killed one has left.

use super::node::{Node, Result};
use super::{Cloning, Options, explain, open_volume, parent, replaced};
use crate::admin::snapshots::kind_of;
use outrider_api::{Errno, Error, Volume};
use outrider_core::crc32c::crc32c;
use outrider_core::format::snapshots::InoKind;
use outrider_hosted::platform::clock::Polling;
use outrider_hosted::sys::signals;
use rustix::fs::{self, AtFlags, FileType, FlockOperation, Mode, OFlags, RenameFlags};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// In the staging directory: the clone, and later what it has replaced.
const TREE: &str = "tree";
/// There too: the clones of files with several names, by the inode numbers of their sources.
const LINKS: &str = "links";
/// There too: the file that the command locks.
const LOCK: &str = "lock";
/// The lock of a killed command can outlast it for a moment.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const PRIVATE_FILE: Mode = Mode::RUSR.union(Mode::WUSR);

/// Clones a file or a tree with its attributes.
pub(super) fn clone(options: &Options) -> Result<()> {
    let (from, to) = (&options.source, &options.target);
    let name = to.file_name().ok_or("the target must end in a name")?;
    let (source, dir) = (Node::at(from)?, Node::at(parent(to))?);
    let target = dir.child(name)?;
    let mut kept = None;
    if let Some(target) = &target {
        if !options.replace {
            return Err(explain(Errno::EXIST.into()));
        }
        check_pair(&source, target, options.force)?;
        kept = replaced::keeps_inode(target)?.then_some(target);
    }
    let home = kept.unwrap_or(&dir);
    let volume = open_volume(&home.shown, &source.fd)?;
    let staging = Staging::begin(home, name)?;
    let check = || target.iter().try_for_each(|it| replaced::check(it, &staging.name));
    // A program may have begun to use the target during the build.
    let built = check().and_then(|()| staging.build(&volume, &source)).and_then(|()| check());
    let published = built.and_then(|()| match kept {
        Some(target) => signals::deferred(|| staging.replace_entries(target))
            .map_err(|error| error.to_string())?,
        None => rename(&staging.dir, TREE.as_ref(), &dir, name, target.is_some()),
    });
    let removed = home.while_writable(|| staging.remove(home));
    published?;
    kept.map_or(Ok(()), |target| source.copy_times(target))?;
    staging.sync()?;
    removed.map_err(|why| format!("the clone is in place, but old files are left: {why}"))
}

fn check_pair(source: &Node, target: &Node, is_forced: bool) -> Result<()> {
    if source.stat.file_type() != target.stat.file_type() {
        return target.refuse("it is not of the source's type; give the clone's own name");
    }
    let [from, to] = [source, target].map(|it| it.check(it.shown.canonicalize()));
    let (from, to) = (from?, to?);
    if kind_of(&source.stat) != InoKind::InView && from.starts_with(&to) {
        return target.refuse("replacing it would delete the source; choose another target");
    }
    // With cp, the target could be the directory that is to contain the copy.
    let live = live_path(&from);
    let is_same = live == to || live.file_name() == to.file_name() && !live.starts_with(&to);
    if is_same || is_forced || target.names()?.is_empty() {
        return Ok(());
    }
    target.refuse(&format!(
        "all in it would be deleted, and replaced by what {} has; give the clone's own name, or \
         add --force",
        live.display()
    ))
}

/// A canonical path without its `.snapshots/NAME`.
fn live_path(path: &Path) -> PathBuf {
    let is_views =
        |dir: &&Path| dir.metadata().is_ok_and(|it| matches!(kind_of(&it), InoKind::Views(_)));
    let Some(views) = path.ancestors().find(is_views) else { return path.to_owned() };
    parent(views).iter().chain(path.iter().skip(views.iter().count() + 1)).collect()
}

fn rename(dir: &Node, name: &OsStr, to: &Node, new_name: &OsStr, exchanges: bool) -> Result<()> {
    let flags = if exchanges { RenameFlags::EXCHANGE } else { RenameFlags::NOREPLACE };
    let attempt = || fs::renameat_with(&dir.fd, name, &to.fd, new_name, flags);
    match attempt() {
        // Only a writable directory can get another parent.
        Err(Errno::ACCESS) => dir.existing(name)?.while_writable(|| match exchanges {
            true => to.existing(new_name)?.while_writable(|| to.check(attempt())),
            false => to.check(attempt()),
        }),
        result => to.check(result),
    }
}

/// A locked staging directory.
struct Staging {
    name: String,
    dir: Node,
    lock: File,
}

impl Staging {
    /// Creates the one for a target of this name, or takes over that of a killed command.
    fn begin(home: &Node, target: &OsStr) -> Result<Staging> {
        let name = format!(".outrider-clone-{:08x}", crc32c(target.as_bytes()));
        let dir = home.private_dir(&name)?;
        if !dir.stat.is_dir() || !dir.is_own() || dir.stat.mode() & 0o077 != 0 {
            return dir.refuse("it is not this user's private directory; remove it");
        }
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
        Ok(Staging { name, dir, lock })
    }

    /// An fsync covers all changes of its mount, and fails after an eviction has taken the lock.
    fn sync(&self) -> Result<()> {
        self.dir.check(self.lock.sync_all())
    }

    fn empty(&self) -> Result<()> {
        [TREE, LINKS].iter().try_for_each(|name| self.dir.remove(name))
    }

    fn remove(&self, home: &Node) -> Result<()> {
        self.empty()?;
        self.dir.remove(LOCK)?;
        match fs::unlinkat(&home.fd, &self.name, AtFlags::REMOVEDIR) {
            // The next command has taken it over.
            Err(Errno::NOTEMPTY | Errno::NOENT) => Ok(()),
            result => self.dir.check(result),
        }
    }

    fn build(&self, volume: &Volume, source: &Node) -> Result<()> {
        self.empty()?;
        // The clones must not inherit a default ACL.
        self.dir.clear_xattrs()?;
        let walk = Walk { volume, links: self.dir.private_dir(LINKS)?, skipped: &self.name };
        walk.copy(source, &self.dir, TREE.as_ref())?;
        self.dir.remove(LINKS)?;
        self.sync()
    }

    /// Exchanges the entries of the clone and of the target, which gets the clone's attributes.
    fn replace_entries(&self, target: &Node) -> Result<()> {
        let clone = self.dir.existing(TREE)?;
        let (new, mut old) = (clone.names()?, BTreeSet::from_iter(target.names()?));
        old.remove(OsStr::new(&self.name));
        // The permissions of each state may protect entries that those of the other would expose.
        target.check(fs::chmod(target.path(), Mode::RWXU))?;
        let exchanged = clone.while_writable(|| {
            new.iter().try_for_each(|it| rename(&clone, it, target, it, old.remove(it)))?;
            old.iter().try_for_each(|it| rename(target, it, &clone, it, false))
        });
        exchanged
            .and_then(|()| target.clear_xattrs())
            .and_then(|()| clone.copy_attributes(target))
            .map_err(|why| format!("{why}; some entries may be replaced, so repeat the command"))
    }
}

/// The walk of the source.
struct Walk<'a> {
    volume: &'a Volume,
    links: Node,
    /// The name of the staging directory, which may be in the source.
    skipped: &'a str,
}

impl Walk<'_> {
    fn copy(&self, source: &Node, dir: &Node, name: &OsStr) -> Result<()> {
        source.check_depth()?;
        let number = source.check(self.volume.ino_of(&source.fd))?.0.to_string();
        let is_linked = source.stat.nlink() > 1 && !source.stat.is_dir();
        if is_linked {
            match fs::linkat(&self.links.fd, &number, &dir.fd, name, AtFlags::empty()) {
                Err(Errno::NOENT) => {}
                result => return source.check(result),
            }
        }
        source.check(self.create(source, dir, name))?;
        if is_linked {
            source.check(fs::linkat(&dir.fd, name, &self.links.fd, &number, AtFlags::empty()))?;
        }
        let clone = dir.existing(name)?;
        for name in source.names()?.iter().filter(|name| *name != self.skipped) {
            source.child(name)?.map_or(Ok(()), |child| self.copy(&child, &clone, name))?;
        }
        source.copy_attributes(&clone)
    }

    /// Creates an inode with the type and the data of the source.
    fn create(&self, source: &Node, dir: &Node, name: &OsStr) -> std::result::Result<(), Error> {
        match FileType::from_raw_mode(source.stat.mode()) {
            FileType::RegularFile => {
                let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
                let target = fs::openat(&dir.fd, name, flags, PRIVATE_FILE)?.into();
                Cloning { volume: self.volume, source: File::open(source.path())?, target }
                    .fill()?;
            }
            FileType::Directory => fs::mkdirat(&dir.fd, name, Mode::RWXU)?,
            FileType::Symlink => fs::symlinkat(fs::readlinkat(&source.fd, "", [])?, &dir.fd, name)?,
            kind => fs::mknodat(&dir.fd, name, kind, PRIVATE_FILE, source.stat.rdev())?,
        }
        Ok(())
    }
}
