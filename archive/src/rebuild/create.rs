//! Creating the inodes of a plan in a mount.
//!
//! # Invariants
//!
//! * No path is resolved: a parent is opened by its inode number, and a name is one component that
//!   is never followed. So neither a symlink nor a deep tree can lead out of the mount.
//! * Attributes are set through a descriptor of the new inode.
//! * Directories get their modes and default ACLs last, so nothing inherits them.

use super::plan::DISPLACED;
use crate::catalog::Entry;
use crate::error::{During, Result};
use crate::mounted::{Call, Mounted};
use crate::names;
use crate::objects;
use crate::parallel::lock;
use crate::record::{MARKER, Record, gaps};
use crate::store::Store;
use crate::volume::{Ino, ROOT, Time, Volume};
use outrider_api as api;
use rustix::fs::{self, AtFlags, CWD, FileType, Gid, IFlags, Mode, OFlags, Uid};
use rustix::io::Errno;
use std::collections::HashMap;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::Mutex;

const PRIVATE: Mode = Mode::RWXU;

pub(super) struct Tree<'a> {
    volume: &'a Mounted,
    store: &'a dyn Store,
    /// The new number of each directory.
    directories: HashMap<Ino, Ino>,
    displaced_name: String,
    /// That directory's number, once it is needed.
    displaced: Mutex<Option<Ino>>,
}

impl<'a> Tree<'a> {
    /// Closes the volume to other users.
    pub(super) fn new(volume: &'a Mounted, store: &'a dyn Store, name: String) -> Result<Tree<'a>> {
        let directories = HashMap::from([(ROOT, ROOT)]);
        let tree =
            Tree { volume, store, directories, displaced_name: name, displaced: Mutex::new(None) };
        let root = tree.open_directory(ROOT, OFlags::RDONLY)?;
        set_flags(&root, IFlags::empty())?;
        fs::fchown(&root, Some(Uid::ROOT), Some(Gid::ROOT)).during("set the owner")?;
        fs::fchmod(&root, PRIVATE).during("set the mode")?;
        Ok(tree)
    }

    /// Opens a directory by its old number.
    fn open_directory(&self, old: Ino, flags: OFlags) -> Result<File> {
        let ino = match old {
            DISPLACED => {
                let mut known = lock(&self.displaced);
                match *known {
                    Some(ino) => ino,
                    None => *known.insert(self.mkdir(ROOT, self.displaced_name.as_bytes())?),
                }
            }
            // The plan has each directory after its parent.
            _ => self.directories[&old],
        };
        let flags = flags | OFlags::DIRECTORY | OFlags::CLOEXEC;
        self.volume.api.open_inode(api::Ino(ino), flags).call("open a directory")
    }

    fn mkdir(&self, parent: Ino, name: &[u8]) -> Result<Ino> {
        let parent = self.open_directory(parent, OFlags::PATH)?;
        match fs::mkdirat(&parent, name, PRIVATE) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(errno) => return Err(errno).during("create a directory"),
        }
        let made = open(&parent, name, OFlags::PATH | OFlags::DIRECTORY);
        Ok(self.volume.api.ino_of(made.during("open a directory")?).call("find a directory")?.0)
    }

    pub(super) fn make_directory(&mut self, entry: &Entry) -> Result<()> {
        let (parent, name) = &entry.links[0];
        let ino = self.mkdir(*parent, &name.0)?;
        self.directories.insert(entry.ino, ino);
        Ok(())
    }

    pub(super) fn finish_directory(&self, entry: &Entry) -> Result<()> {
        let directory = self.open_directory(entry.ino, OFlags::RDONLY)?;
        if !flags_of(entry).is_empty() {
            // An interrupted rebuild may have set them.
            set_flags(&directory, IFlags::empty())?;
        }
        set_attributes(&directory, entry)
    }

    /// Creates any inode but a directory, with all its links.
    pub(super) fn make_file(&self, entry: &Entry) -> Result<()> {
        let (parent, name) = &entry.links[0];
        let (parent, name) = (&self.open_directory(*parent, OFlags::PATH)?, &name.0[..]);
        let file = replacing(parent, name, || {
            match entry.kind() {
                FileType::RegularFile => {
                    return open(parent, name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL);
                }
                FileType::Symlink => fs::symlinkat(&entry.target.0[..], parent, name)?,
                kind => {
                    let device = fs::makedev(entry.rdev.0, entry.rdev.1);
                    fs::mknodat(parent, name, kind, PRIVATE, device)?;
                }
            }
            open(parent, name, OFlags::PATH)
        })?;
        let copy = entry.copy.as_ref().map(|copy| self.restore(&file, entry, copy)).transpose()?;
        for (parent, name) in &entry.links[1..] {
            let (parent, name) = (&self.open_directory(*parent, OFlags::PATH)?, &name.0[..]);
            let link = || fs::linkat(CWD, path_of(&file), parent, name, AtFlags::SYMLINK_FOLLOW);
            replacing(parent, name, link)?;
        }
        set_attributes(&file, entry)?;
        // Last, so that a file with a bad list is otherwise complete.
        let Some((ino, copy)) = copy.filter(|(_, copy)| copy.bytes < copy.size) else {
            return Ok(());
        };
        let windows = objects::windows(self.store, &copy)?;
        let is_protected = !flags_of(entry).is_empty();
        if is_protected {
            set_flags(&file, IFlags::empty())?;
        }
        for hole in gaps(&(0..copy.size), windows.iter().flat_map(|window| &window.ranges)) {
            self.volume.punch(ino, copy.version, hole)?;
        }
        if is_protected { set_flags(&file, flags_of(entry)) } else { Ok(()) }
    }

    /// Makes an empty file offline, and gives it its record.
    fn restore(&self, file: &File, entry: &Entry, copy: &Record) -> Result<(Ino, Record)> {
        // A new file has version 0, and a restored one must have more.
        let copy = Record { version: copy.version.max(1), ..copy.clone() };
        let crtime = Some(api::Time { sec: entry.crtime.0, nsec: entry.crtime.1 });
        let Record { size, version, .. } = copy;
        let to = api::Restored { size, version, offline: true, mtime: None, ctime: None, crtime };
        self.volume.api.restore(file, &to).call("make a file offline")?;
        let ino = self.volume.api.ino_of(file).call("find a file")?.0;
        self.volume.set_xattr(ino, MARKER, &[])?;
        self.volume.set_xattr(ino, &Record::attribute(version), &names::json(&copy))?;
        Ok((ino, copy))
    }
}

fn open(parent: &File, name: &[u8], flags: OFlags) -> rustix::io::Result<File> {
    fs::openat(parent, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, PRIVATE).map(File::from)
}

/// Creates a name, and first removes what an interrupted rebuild has left there.
fn replacing<T>(
    parent: &File,
    name: &[u8],
    create: impl Fn() -> rustix::io::Result<T>,
) -> Result<T> {
    match create() {
        Err(Errno::EXIST) => {}
        result => return result.during("create a file"),
    }
    let unlink = || fs::unlinkat(parent, name, AtFlags::empty());
    match unlink() {
        // Only regular files get the flags that forbid it.
        Err(Errno::PERM) => {
            let file = open(parent, name, OFlags::RDONLY | OFlags::NONBLOCK);
            set_flags(&file.during("open a file")?, IFlags::empty())?;
            unlink()
        }
        result => result,
    }
    .during("remove a file")?;
    create().during("create a file")
}

/// A path that leads to the descriptor's own inode, even if that is a symlink.
fn path_of(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

fn flags_of(entry: &Entry) -> IFlags {
    let mut flags = IFlags::empty();
    if matches!(entry.kind(), FileType::RegularFile | FileType::Directory) {
        flags.set(IFlags::IMMUTABLE, entry.immutable);
        flags.set(IFlags::APPEND, entry.append_only);
    }
    flags
}

fn set_flags(file: &File, flags: IFlags) -> Result<()> {
    fs::ioctl_setflags(file, flags).during("set the flags")
}

/// The owner comes first, since a change of it clears the set-ID bits and the capabilities.
fn set_attributes(file: &File, entry: &Entry) -> Result<()> {
    let path = &path_of(file);
    if (entry.uid, entry.gid) != (0, 0) {
        let (uid, gid) = (Uid::from_raw(entry.uid), Gid::from_raw(entry.gid));
        fs::chown(path, Some(uid), Some(gid)).during("set the owner")?;
    }
    for (name, value) in &entry.xattrs {
        fs::setxattr(path, &name.0[..], &value.0, fs::XattrFlags::empty())
            .during("set an extended attribute")?;
    }
    if entry.kind() != FileType::Symlink {
        fs::chmod(path, Mode::from_raw_mode(entry.mode)).during("set the mode")?;
    }
    let mtime = entry.copy.as_ref().filter(|_| entry.outdated).map_or(entry.mtime, |it| it.mtime);
    let time = |(tv_sec, nsec): Time| fs::Timespec { tv_sec, tv_nsec: nsec.into() };
    let times = fs::Timestamps { last_access: time(entry.atime), last_modification: time(mtime) };
    fs::utimensat(CWD, path, &times, AtFlags::empty()).during("set the times")?;
    match flags_of(entry) {
        flags if flags.is_empty() => Ok(()),
        flags => set_flags(file, flags),
    }
}
