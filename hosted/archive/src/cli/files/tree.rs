//! The regular files and directories that the arguments name.
//!
//! # Invariants
//!
//! * No symlink is followed, other than by [`resolve::open`] on the way to an argument, and no
//!   mount is entered.
//! * [`Node::open`] gives the inode that was found or fails, whatever was renamed meanwhile.

use super::Failure;
use crate::release::{PIN_DEPTH_MAX, PIN_NAMES_MAX};
use indicatif::ProgressBar;
use outrider_api::{self as api, owner, resolve};
use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, ResolveFlags, Statx, StatxFlags, openat2, statx,
};
use rustix::io::Errno;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

#[derive(Debug, Clone)]
pub(super) struct Node {
    /// As the user would write it.
    pub(super) shown: PathBuf,
    /// Absolute, and without symlinks.
    pub(super) path: PathBuf,
    /// The mount and the inode.
    pub(super) id: (u64, u64),
    pub(super) uid: u32,
    pub(super) size: u64,
    pub(super) is_dir: bool,
    pub(super) is_argument: bool,
    /// It has more names than the agent follows to find a directory's pin.
    pub(super) needs_own_pin: bool,
}

fn examine(dir: impl AsFd, name: &Path, flags: AtFlags) -> api::Result<Statx> {
    let flags = flags | AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::EMPTY_PATH;
    Ok(statx(dir, name, flags, StatxFlags::BASIC_STATS | StatxFlags::MNT_ID)?)
}

impl Node {
    /// `None` for the other types of files.
    fn new(shown: PathBuf, path: PathBuf, stat: &Statx) -> Option<Node> {
        let kind = FileType::from_raw_mode(stat.stx_mode.into());
        (kind.is_dir() || kind.is_file()).then_some(Node {
            shown,
            path,
            id: (stat.stx_mnt_id, stat.stx_ino),
            uid: stat.stx_uid,
            size: stat.stx_size,
            is_dir: kind.is_dir(),
            is_argument: false,
            needs_own_pin: kind.is_file() && stat.stx_nlink as usize > PIN_NAMES_MAX,
        })
    }

    fn argument(shown: &Path) -> Result<Node, Failure> {
        let failed = |error| Failure::of(shown, error);
        let stat = examine(CWD, shown, AtFlags::empty()).map_err(failed)?;
        let node = Node::new(shown.into(), PathBuf::new(), &stat)
            .ok_or_else(|| Failure::new(shown, "specify a regular file or a directory"))?;
        let path = resolve::open(shown).and_then(|file| resolve::canonical(&file));
        let path = path.map_err(|error| Failure::new(shown, &error.to_string()))?;
        api::Volume::open(&path).map_err(failed)?;
        Ok(Node { path, is_argument: true, ..node })
    }

    /// A descriptor with `O_PATH`.
    pub(super) fn open(&self) -> api::Result<OwnedFd> {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let file = openat2(CWD, &self.path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?;
        let stat = examine(&file, Path::new(""), AtFlags::STATX_DONT_SYNC)?;
        ((stat.stx_mnt_id, stat.stx_ino) == self.id).then_some(file).ok_or(api::Error::Stale)
    }

    /// In the order of their names.
    fn children(&self, failed: &mut Vec<Failure>) -> api::Result<Vec<Node>> {
        let dir = std::fs::File::open(owner::path_of(&self.open()?))?;
        let mut children = Vec::new();
        for entry in Dir::read_from(&dir)? {
            let entry = entry?;
            let name = Path::new(OsStr::from_bytes(entry.file_name().to_bytes()));
            if [".", ".."].map(Path::new).contains(&name) {
                continue;
            }
            let shown = self.shown.join(name);
            match examine(&dir, name, AtFlags::empty()) {
                Ok(stat) if stat.stx_mnt_id == self.id.0 => {
                    children.extend(Node::new(shown, self.path.join(name), &stat));
                }
                Ok(_) | Err(api::Error::Os(Errno::NOENT)) => {}
                Err(error) => failed.push(Failure::of(&shown, error)),
            }
        }
        children.sort_by(|one, other| one.path.as_os_str().cmp(other.path.as_os_str()));
        Ok(children)
    }
}

/// All nodes, each directory before its contents.
pub(super) fn find(paths: &[PathBuf], bar: &ProgressBar, failed: &mut Vec<Failure>) -> Vec<Node> {
    let (mut nodes, mut stack) = (Vec::new(), Vec::new());
    for path in paths {
        match Node::argument(path) {
            Ok(node) => stack.push(node),
            Err(failure) => failed.push(failure),
        }
        while let Some(node) = stack.pop() {
            match if node.is_dir { node.children(failed) } else { Ok(Vec::new()) } {
                Ok(children) => stack.extend(children.into_iter().rev()),
                Err(error) => failed.push(Failure::of(&node.shown, error)),
            }
            nodes.push(node);
            bar.inc(1);
        }
    }
    nodes
}

/// For each directory that was looked at, its owner if it has a pin.
#[derive(Debug, Default)]
pub(super) struct Pins(HashMap<PathBuf, Option<u32>>);

impl Pins {
    /// The directory above a node whose pin covers it, and if it is a directory, its files.
    pub(super) fn covering<'n>(&mut self, node: &'n Node) -> api::Result<Option<&'n Path>> {
        for dir in node.path.ancestors().skip(1).take(PIN_DEPTH_MAX - usize::from(node.is_dir)) {
            let uid = match self.0.get(dir) {
                Some(uid) => *uid,
                None => *self.0.entry(dir.into()).or_insert(pinned_by(dir, node.id.0)?),
            };
            if uid.is_some_and(|uid| uid == 0 || uid == node.uid) {
                return Ok(Some(dir));
            }
        }
        Ok(None)
    }

    /// Notes that a node's own pin has changed.
    pub(super) fn forget(&mut self, node: &Node) {
        self.0.remove(&node.path);
    }
}

fn pinned_by(dir: &Path, mount: u64) -> api::Result<Option<u32>> {
    let stat = examine(CWD, dir, AtFlags::empty())?;
    let node = Node::new(PathBuf::new(), dir.into(), &stat).filter(|node| node.id.0 == mount);
    let Some(node) = node else { return Ok(None) };
    match owner::get(node.open()?, owner::PIN) {
        // It is another user's, so its pin covers none of this user's files.
        Err(api::Error::NotPermitted) => Ok(None),
        result => Ok(result?.map(|_| node.uid)),
    }
}
