//! Creating the inodes of a catalog: offline in a mount, or with their data anywhere.
//!
//! # Invariants
//!
//! * No path is resolved: a parent is opened by its inode number or from the top, and a name is one
//!   component that is never followed. So neither a symlink nor a deep tree can lead elsewhere.
//! * A file has its record before it has offline data, so an agent may run meanwhile.
//! * Attributes are set through a descriptor of the new inode.
//! * Directories get their modes and default ACLs last, so nothing inherits them.

use super::attributes::{self, LeftOut, flags_of, set_flags};
use super::plan::DISPLACED;
use crate::catalog::Entry;
use crate::doubt;
use crate::error::{During, Error, Result, unless_stale};
use crate::mounted::{Call, Mounted};
use crate::names;
use crate::objects;
use crate::parallel::{self, lock};
use crate::record::{MARKER, RESTORED, RESTORING, Record, gaps};
use crate::store::{Origin, Store};
use crate::volume::{Ino, ROOT, Volume};
use outrider_api as api;
use outrider_api::owner::path_of;
use rustix::fs::{self, AtFlags, CWD, FileType, Gid, IFlags, Mode, OFlags, Uid};
use rustix::io::Errno;
use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;

const PRIVATE: Mode = Mode::RWXU;

/// Windows of one file that are read at a time.
const STREAMS: usize = 2;

pub(crate) struct Tree<'a> {
    /// `None` if the files get their data.
    volume: Option<&'a Mounted>,
    store: &'a dyn Store,
    top: File,
    /// By their old numbers.
    directories: HashMap<Ino, Directory>,
    displaced_name: String,
    /// That directory, once it is needed.
    displaced: Mutex<Option<Directory>>,
    /// The project of each directory that has one. `None` if inodes keep the one that they inherit.
    projects: Option<HashMap<Ino, u32>>,
    /// The files that have got [`RESTORING`], if they are to.
    restoring: Option<Mutex<Vec<Ino>>>,
}

/// The way to a new directory.
#[derive(Clone)]
enum Directory {
    Top,
    Number(Ino),
    /// The old number of its parent, and its name.
    Name(Ino, Vec<u8>),
}

impl<'a> Tree<'a> {
    /// A tree in a directory that only root can enter, and that stands for this old number.
    pub(crate) fn new(
        volume: Option<&'a Mounted>,
        store: &'a dyn Store,
        (old, top): (Ino, File),
        displaced_name: String,
    ) -> Tree<'a> {
        let directories = HashMap::from([(old, Directory::Top)]);
        let (displaced, projects, restoring) = Default::default();
        Tree { volume, store, top, directories, displaced_name, displaced, projects, restoring }
    }

    /// A tree in the volume's root, which it closes to other users.
    pub(super) fn at_root(
        volume: &'a Mounted,
        store: &'a dyn Store,
        name: String,
    ) -> Result<Tree<'a>> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = volume.api.open_inode(api::ROOT, flags).call("open a directory")?;
        set_flags(&root, IFlags::empty())?;
        fs::fchown(&root, Some(Uid::ROOT), Some(Gid::ROOT)).during("set the owner")?;
        attributes::make_private(&root)?;
        Ok(Tree::new(Some(volume), store, (ROOT, root), name))
    }

    /// From now on inodes get the projects of their lines. The root gets this one.
    pub(super) fn keep_projects(&mut self, of_root: u32) -> Result<()> {
        self.projects = Some(HashMap::from([(ROOT, of_root), (DISPLACED, of_root)]));
        self.set_project(&self.top, of_root)
    }

    /// From now on offline files get [`RESTORING`].
    pub(crate) fn mark_as_restoring(&mut self) {
        self.restoring = Some(Mutex::default());
    }

    /// Removes those attributes.
    pub(crate) fn end_restoring(self) -> Result<()> {
        let Some((volume, files)) = self.volume.zip(self.restoring) else { return Ok(()) };
        let files = lock(&files);
        files
            .iter()
            .try_for_each(|ino| unless_stale(volume.remove_xattr(*ino, RESTORING)).map(drop))
    }

    fn set_project(&self, file: &File, project: u32) -> Result<()> {
        let Some(Mounted { api, .. }) = self.volume else { return Ok(()) };
        api.ino_of(file).and_then(|ino| api.set_project(ino, project)).call("set a project")
    }

    /// Whether a new inode has inherited another project than that of its line.
    fn needs_project(&self, entry: &Entry) -> bool {
        let inherited = |projects: &HashMap<_, _>| projects.get(&entry.links[0].0).copied();
        self.projects.as_ref().is_some_and(|it| inherited(it).unwrap_or(0) != entry.project)
    }

    /// The new number of a directory, or 0 if it was not created.
    pub(crate) fn number(&self, old: Ino) -> Ino {
        match self.directories.get(&old) {
            Some(Directory::Top) => ROOT,
            Some(Directory::Number(new)) => *new,
            Some(Directory::Name(..)) | None => 0,
        }
    }

    /// Opens a directory by its old number.
    pub(crate) fn open_directory(&self, mut old: Ino, flags: OFlags) -> Result<File> {
        let (flags, mut names) = (flags | OFlags::DIRECTORY | OFlags::CLOEXEC, Vec::new());
        let start = loop {
            match (self.directory(old)?, self.volume) {
                (Directory::Name(parent, name), _) => {
                    names.push(name);
                    old = parent;
                }
                (Directory::Number(ino), Some(volume)) => {
                    break volume.api.open_inode(api::Ino(ino), flags).call("open a directory")?;
                }
                _ => break open(&self.top, b".", flags).during("open a directory")?,
            }
        };
        names
            .iter()
            .rev()
            .try_fold(start, |dir, name| open(&dir, name, flags))
            .during("open a directory")
    }

    fn directory(&self, old: Ino) -> Result<Directory> {
        if old != DISPLACED {
            // Each directory comes after its parent.
            return Ok(self.directories[&old].clone());
        }
        let mut known = lock(&self.displaced);
        match &*known {
            Some(directory) => Ok(directory.clone()),
            None => Ok(known.insert(self.mkdir(ROOT, self.displaced_name.as_bytes())?).clone()),
        }
    }

    fn mkdir(&self, old_parent: Ino, name: &[u8]) -> Result<Directory> {
        let parent = self.open_directory(old_parent, OFlags::PATH)?;
        match fs::mkdirat(&parent, name, PRIVATE) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(errno) => return Err(errno).during("create a directory"),
        }
        let Some(volume) = self.volume else { return Ok(Directory::Name(old_parent, name.into())) };
        let made = open(&parent, name, OFlags::PATH | OFlags::DIRECTORY);
        let ino = volume.api.ino_of(made.during("open a directory")?).call("find a directory")?;
        Ok(Directory::Number(ino.0))
    }

    pub(crate) fn make_directory(&mut self, entry: &Entry) -> Result<()> {
        let (parent, name) = &entry.links[0];
        let made = self.mkdir(*parent, &name.0)?;
        self.directories.insert(entry.ino, made);
        if self.needs_project(entry) {
            self.set_project(&self.open_directory(entry.ino, OFlags::PATH)?, entry.project)?;
        }
        if let Some(projects) = self.projects.as_mut().filter(|_| entry.project != 0) {
            projects.insert(entry.ino, entry.project);
        }
        Ok(())
    }

    pub(crate) fn finish_directory(&self, entry: &Entry) -> Result<()> {
        let directory = self.open_directory(entry.ino, OFlags::RDONLY)?;
        if self.volume.is_some() && !flags_of(entry).is_empty() {
            // An interrupted rebuild may have set them.
            set_flags(&directory, IFlags::empty())?;
        }
        let mut left = LeftOut::of(entry);
        attributes::set(&directory, entry, self.volume.is_some(), &mut left)?;
        left.into_result()
    }

    /// Creates any inode but a directory, with all its links.
    pub(crate) fn make_file(&self, entry: &Entry) -> Result<()> {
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
        if self.needs_project(entry) {
            self.set_project(&file, entry.project)?;
        }
        let offline = match (&entry.copy, self.volume) {
            (None, _) => None,
            (Some(copy), Some(volume)) => {
                let ino = volume.api.ino_of(&file).call("find a file")?.0;
                let copy = give_record(volume, ino, (entry, copy), self.restoring.is_some())?;
                self.restoring.iter().for_each(|files| lock(files).push(ino));
                make_offline(volume, &file, entry, &copy)?;
                Some((volume, (ino, copy)))
            }
            (Some(copy), None) => {
                if let Err(error) = self.fill(&file, copy) {
                    fs::unlinkat(parent, name, AtFlags::empty()).during("remove a file")?;
                    return Err(error);
                }
                None
            }
        };
        let mut left = LeftOut::of(entry);
        for other in &entry.links[1..] {
            let (parent, name) = (&self.open_directory(other.0, OFlags::PATH)?, &other.1.0[..]);
            let link = || fs::linkat(CWD, path_of(&file), parent, name, AtFlags::SYMLINK_FOLLOW);
            let linked = replacing(parent, name, link);
            if self.volume.is_some() {
                left.note("some of its names", linked)?;
            } else if left.note("its hard links, which are copies", linked)? {
                match self.make_file(&Entry { links: vec![other.clone()], ..entry.clone() }) {
                    // It lacks what the first file lacks.
                    Ok(()) | Err(Error::Refused(_)) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        attributes::set(&file, entry, self.volume.is_some(), &mut left)?;
        // Last, so that a file with a bad list is otherwise complete.
        let Some((volume, (ino, copy))) = offline.filter(|(_, (_, copy))| copy.bytes < copy.size)
        else {
            return left.into_result();
        };
        let windows = objects::windows(self.store, &copy);
        if let Err(Error::Object { .. }) = windows {
            doubt::mark(volume, ino, copy.version)?;
        }
        let windows = windows?;
        let is_protected = !flags_of(entry).is_empty();
        if is_protected {
            set_flags(&file, IFlags::empty())?;
        }
        for hole in gaps(&(0..copy.size), windows.iter().flat_map(|window| &window.ranges)) {
            volume.punch(ino, copy.version, hole)?;
        }
        if is_protected {
            set_flags(&file, flags_of(entry))?;
        }
        left.into_result()
    }

    /// Writes a copy's data into an empty file.
    fn fill(&self, file: &File, copy: &Record) -> Result<()> {
        parallel::map(STREAMS, &objects::windows(self.store, copy)?, |window| {
            let mut data = objects::window_data(self.store, copy, window, Origin::Cache)?;
            window.ranges.iter().try_for_each(|range| {
                let piece = data.split_to((range.end - range.start) as usize);
                file.write_all_at(&piece, range.start).during("write a file")
            })
        })?;
        file.set_len(copy.size).during("write a file")
    }
}

/// Gives a new file the copy of its line. What tells it from the copy's other files comes first.
pub(crate) fn give_record(
    volume: &dyn Volume,
    ino: Ino,
    (entry, copy): (&Entry, &Record),
    is_restoring: bool,
) -> Result<Record> {
    if is_restoring {
        volume.set_xattr(ino, RESTORING, &[])?;
    }
    entry.restored().map_or(Ok(()), |value| volume.set_xattr(ino, RESTORED, value))?;
    // A new file has version 0, and a restored one must have more.
    let copy = Record { version: copy.version.max(1), ..copy.clone() };
    volume.set_xattr(ino, MARKER, &[])?;
    volume.set_xattr(ino, &Record::attribute(copy.version), &names::json(&copy)).map(|()| copy)
}

fn make_offline(volume: &Mounted, file: &File, entry: &Entry, copy: &Record) -> Result<()> {
    let crtime = Some(api::Time { sec: entry.crtime.0, nsec: entry.crtime.1 });
    let Record { size, version, .. } = *copy;
    let to = api::Restored { size, version, offline: true, mtime: None, ctime: None, crtime };
    volume.api.restore(file, &to).call("make a file offline")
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
