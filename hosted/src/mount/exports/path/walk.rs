//! The resolution of a path by the rules of [`outrider_api::resolve`], one operation at a time.
//!
//! An export's thread cannot wait for a lookup while it serves a guest. So a [`Walk`] does no I/O:
//! it names the next operation, and is given the result. See `docs/internals/mount/disks.md`.
//!
//! # Invariants
//!
//! * It leaves neither the mount nor a snapshot that it has entered.
//! * It does not lock the file `known`, on which another host's guest may run.

use super::super::request::SECTOR;
use crate::fuse::errno;
use outrider_api::resolve::{SYMLINKS_MAX, is_roots_symlink};
use outrider_core::client::op::query::Query;
use outrider_core::client::op::{Attr, Op, OpError, Reply};
use outrider_core::format::Ino;
use outrider_core::format::item::FileKind;
use outrider_core::format::snapshots::InoKind;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The reason why a path gives no image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum Unresolved {
    Missing,
    NoImage,
    UsersSymlink,
    Leaves,
    Failed(OpError),
}

impl fmt::Display for Unresolved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Unresolved::Missing => "its path leads to no file",
            Unresolved::NoImage => {
                "its path leads to no regular file whose size is a multiple of 512 bytes"
            }
            Unresolved::UsersSymlink => "its path has a symlink that a user may have made",
            Unresolved::Leaves => {
                "its path has a symlink that loops, or leaves the mount or a snapshot"
            }
            Unresolved::Failed(error) => {
                return write!(f, "its path cannot be opened: {}", errno(*error));
            }
        })
    }
}

/// A resolution in progress.
#[derive(Debug)]
pub(in super::super) struct Walk {
    mount_point: PathBuf,
    is_roots: bool,
    known: Ino,
    /// The directories from the mount's top down to the current one.
    dirs: Vec<Attr>,
    /// The remaining names, in reverse order.
    names: Vec<OsString>,
    symlinks: usize,
    next: Next,
}

/// What the next operation reads: attributes, a directory entry, or the target of a symlink.
#[derive(Debug)]
enum Next {
    Stat(Ino),
    Entry(Ino, OsString),
    Target(Ino),
}

impl Walk {
    /// Resolves `names` from the top of a mount, which has this inode and this path.
    pub(in super::super) fn new(
        top: (Ino, &Path),
        names: &Path,
        is_roots: bool,
        known: Ino,
    ) -> Walk {
        Walk {
            mount_point: top.1.to_owned(),
            is_roots,
            known,
            dirs: Vec::new(),
            names: reversed(names).collect(),
            symlinks: 0,
            next: Next::Stat(top.0),
        }
    }

    /// The next operation, and its input.
    pub(super) fn call(&self) -> (Op, &[u8]) {
        match self.next {
            Next::Stat(ino) => (Op::Getattr { ino }, &[]),
            Next::Entry(dir, ref name) => (Op::Query(Query::Entry(dir)), name.as_bytes()),
            Next::Target(ino) => (Op::Readlink { ino }, &[]),
        }
    }

    /// Takes the result and the output of the last operation. Returns the image, or `None` if
    /// another call is due.
    pub(super) fn handle_answer(
        &mut self,
        result: Result<Reply, OpError>,
        bytes: &[u8],
    ) -> Result<Option<Ino>, Unresolved> {
        match result {
            Ok(Reply::Offset(ino)) if Ino(ino) == self.known && self.names.is_empty() => {
                return Ok(Some(self.known));
            }
            Ok(Reply::Offset(ino)) => self.next = Next::Stat(Ino(ino)),
            Ok(Reply::Attr(attr)) => return self.on_found(attr),
            Ok(_) => self.follow(OsStr::from_bytes(bytes).as_ref())?,
            Err(OpError::NotFound | OpError::Stale) => return Err(Unresolved::Missing),
            Err(error) => return Err(Unresolved::Failed(error)),
        }
        Ok(None)
    }

    /// Handles the attributes of the file that the walk has reached.
    fn on_found(&mut self, attr: Attr) -> Result<Option<Ino>, Unresolved> {
        let has_sectors = attr.size > 0 && attr.size.is_multiple_of(SECTOR);
        match attr.kind {
            FileKind::Directory => {
                self.dirs.push(attr);
                self.take_name().map(|()| None)
            }
            FileKind::Symlink => {
                let dirs = self.dirs.iter().rev().map(|dir| (dir.uid, dir.permissions.into()));
                if self.is_roots && !is_roots_symlink(attr.uid, dirs) {
                    return Err(Unresolved::UsersSymlink);
                }
                self.next = Next::Target(attr.ino);
                Ok(None)
            }
            _ if attr.nlink == 0 || !self.names.is_empty() => Err(Unresolved::Missing),
            FileKind::Regular if has_sectors || attr.ino == self.known => Ok(Some(attr.ino)),
            _ => Err(Unresolved::NoImage),
        }
    }

    /// Continues with the target of a symlink.
    fn follow(&mut self, mut target: &Path) -> Result<(), Unresolved> {
        self.symlinks += 1;
        if self.symlinks > SYMLINKS_MAX {
            return Err(Unresolved::Leaves);
        }

        if target.is_absolute() {
            target = target.strip_prefix(&self.mount_point).map_err(|_| Unresolved::Leaves)?;
            // Each step back to the top is checked, since it may leave a snapshot.
            for _ in 1..self.dirs.len() {
                self.go_up()?;
            }
        }

        self.names.extend(reversed(target));
        self.take_name()
    }

    /// Makes the lookup of the next name the next operation.
    fn take_name(&mut self) -> Result<(), Unresolved> {
        while self.names.pop_if(|name| name == "..").is_some() {
            self.go_up()?;
        }

        let (dir, name) = self.dirs.last().zip(self.names.pop()).ok_or(Unresolved::NoImage)?;
        self.next = Next::Entry(dir.ino, name);
        Ok(())
    }

    /// Returns to the parent directory, unless that leaves the mount or a snapshot.
    fn go_up(&mut self) -> Result<(), Unresolved> {
        let is_in_view = |dir: &Attr| InoKind::of(dir.ino) == InoKind::InView;
        match self.dirs.pop().zip(self.dirs.last()) {
            Some((left, above)) if is_in_view(above) || !is_in_view(&left) => Ok(()),
            _ => Err(Unresolved::Leaves),
        }
    }
}

fn reversed(path: &Path) -> impl Iterator<Item = OsString> {
    path.iter().rev().filter(|name| *name != ".").map(OsStr::to_owned)
}
