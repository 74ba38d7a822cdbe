//! The resolution of paths in which users may have put symlinks.
//!
//! # Invariants
//!
//! * Each component is opened from the descriptor of the one before it, and a symlink is judged and
//!   read through one descriptor. So no rename gets a symlink past its check.
//! * A path that has entered a snapshot, or has followed a symlink in one, stays in that snapshot.
//! * All descriptors have `O_PATH`, so the mount sees no open.

use crate::xattr::{PID_XATTR, UNCHECKED_XATTR_PREFIX, try_value};
use outrider_core::format::Ino;
pub use outrider_core::format::snapshots::{DIRECTORY_NAME as SNAPSHOTS_DIRECTORY, InoKind};
use rustix::fs::{self, AtFlags, CWD, FileType, Mode, OFlags, Statx, StatxFlags};
use rustix::io::Errno;
use rustix::process::geteuid;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The most symlinks in a path, as in Linux.
pub const SYMLINKS_MAX: usize = 40;
/// The bits of a mode that let other users write. An ACL that does so sets the group's.
const OTHERS_WRITE: u32 = 0o022;
const STICKY: u32 = 0o1000;

/// Opens a path with `O_PATH`. Within a volume, root follows only its own symlinks, in directories
/// that no other user can change.
///
/// # Errors
///
/// Those of open(2). A refusal has no error number, and its text gives the cause and the remedy.
pub fn open(path: &Path) -> io::Result<File> {
    open_at(CWD, path)
}

/// The same for a path that may be relative to `dir`.
pub fn open_at(dir: impl AsFd, path: &Path) -> io::Result<File> {
    let found = Resolved::new(dir, path, |dir, link| {
        Ok(!geteuid().is_root() || !is_in_volume(dir)? || is_only_roots(dir, link)?)
    })?;
    match found.end {
        End::Directory if !path.is_empty() => Ok(found.dir),
        End::Directory | End::Missing => Err(Errno::NOENT.into()),
        End::File(file) if found.rest.iter().count() == 1 && !names_directory(path) => Ok(file),
        End::File(_) => Err(Errno::NOTDIR.into()),
        End::Symlink => Err(found.symlink_error()),
    }
}

/// Whether a path ends so that it can only be that of a directory, as with a slash.
#[must_use]
pub fn names_directory(path: &Path) -> bool {
    let last = path.as_os_str().as_bytes().rsplit(|byte| *byte == b'/').next();
    matches!(last, Some(b"" | b"." | b".."))
}

/// The present path of an open file, without symlinks. A rename can make it that of another.
pub fn canonical(file: &File) -> io::Result<PathBuf> {
    link_to(file).read_link()
}

/// A path, as far as it leads through directories.
#[derive(Debug)]
pub struct Resolved {
    /// The last of those.
    pub dir: File,
    /// Its path, without symlinks.
    pub existing: PathBuf,
    /// The names below it.
    pub rest: PathBuf,
    /// What the first of those names is.
    pub end: End,
}

/// Where a resolution has ended.
#[derive(Debug)]
pub enum End {
    /// No name remains.
    Directory,
    /// The name does not exist.
    Missing,
    /// It is neither a directory nor a symlink.
    File(File),
    /// It is a symlink that must not be followed.
    Symlink,
}

impl Resolved {
    /// Resolves a path from `start`. `may_follow` gets a symlink's directory and the symlink.
    pub fn new(
        start: impl AsFd,
        path: &Path,
        may_follow: impl Fn(&File, &File) -> io::Result<bool>,
    ) -> io::Result<Resolved> {
        let reversed = |path: &Path| path.iter().rev().map(OsStr::to_owned).collect::<Vec<_>>();
        let mut dir = entry(start, if path.is_absolute() { "/" } else { "." })?;
        let (mut names, mut existing) = (reversed(path), PathBuf::new());
        let (mut symlinks, mut is_confined) = (0, false);
        let end = loop {
            let Some(name) = names.last().cloned() else { break End::Directory };
            let mut next = match entry(&dir, &name) {
                Err(Errno::NOENT) => break End::Missing,
                next => next?,
            };
            let mut step = PathBuf::from(&name);
            if type_of(&next)?.is_symlink() {
                if !may_follow(&dir, &next)? || names.len() == 1 && is_protected(&dir, &next)? {
                    break End::Symlink;
                }
                symlinks += 1;
                if symlinks > SYMLINKS_MAX {
                    return Err(Errno::LOOP.into());
                }
                step = OsStr::from_bytes(fs::readlinkat(&next, "", [])?.as_bytes()).into();
                if is_in_volume(&dir)? || fs::fstatfs(&dir)?.f_type != fs::PROC_SUPER_MAGIC {
                    is_confined |= kind_of(&dir)? == InoKind::InView;
                    names.pop();
                    names.extend(reversed(&step));
                    continue;
                }
                // A link in /proc leads to an inode, whatever its text is.
                next =
                    fs::openat(&dir, &name, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?.into();
            }
            if !type_of(&next)?.is_dir() {
                break End::File(next);
            }
            if kind_of(&next)? == InoKind::InView {
                is_confined |= matches!(kind_of(&dir)?, InoKind::Views(_));
            } else if is_confined {
                return Err(io::Error::other(
                    "the path leaves its snapshot, by a symlink or by `..`; specify the file's own \
                     path in the snapshot",
                ));
            }
            if name == ".." && (existing.is_absolute() || existing.file_name().is_some()) {
                existing.pop();
            } else {
                existing.push(step);
            }
            names.pop();
            dir = next;
        };
        Ok(Resolved { dir, existing, rest: names.iter().rev().collect(), end })
    }

    /// The error for [`End::Symlink`].
    #[must_use]
    pub fn symlink_error(&self) -> io::Error {
        let link = self.existing.join(self.rest.iter().next().unwrap_or_default());
        io::Error::other(format!(
            "{} is a symlink that a user may have made; specify a path without it",
            link.display()
        ))
    }
}

/// Whether a directory is in a mounted volume.
pub fn is_in_volume(dir: &File) -> io::Result<bool> {
    match try_value(&link_to(dir).join("."), &format!("{UNCHECKED_XATTR_PREFIX}{PID_XATTR}")) {
        Ok(_) => Ok(true),
        // The ways in which file systems refuse a name that they do not know.
        Err(Errno::OPNOTSUPP | Errno::NODATA | Errno::INVAL | Errno::PERM | Errno::ACCESS) => {
            Ok(false)
        }
        Err(errno) => Err(errno.into()),
    }
}

/// Whether only root can have put a symlink of this owner at its path in a mount. `dirs` has the
/// owner and the mode of each directory, from the symlink's up to the mount's top: a user may
/// rename what root owns.
pub fn is_roots_symlink(owner: u32, dirs: impl IntoIterator<Item = (u32, u32)>) -> bool {
    let is_safe = |(above, (uid, mode)): (usize, (u32, u32))| {
        uid == 0 && (mode & OTHERS_WRITE == 0 || above > 0 && mode & STICKY != 0)
    };
    owner == 0 && dirs.into_iter().enumerate().all(is_safe)
}

/// The same for an open symlink and its directory.
fn is_only_roots(dir: &File, link: &File) -> io::Result<bool> {
    let (mut below, mut above, mut dirs) = (dir.metadata()?, entry(dir, "..")?, Vec::new());
    loop {
        dirs.push((below.uid(), below.mode()));
        let found = above.metadata()?;
        if found.dev() != below.dev() || found.ino() == below.ino() {
            return Ok(is_roots_symlink(link.metadata()?.uid(), dirs));
        }
        (below, above) = (found, entry(&above, "..")?);
    }
}

/// Whether Linux's `fs.protected_symlinks` refuses a symlink, as that of another user in `/tmp`.
fn is_protected(dir: &File, link: &File) -> io::Result<bool> {
    let (dir, owner, public) = (dir.metadata()?, link.metadata()?.uid(), STICKY | 0o002);
    Ok(dir.mode() & public == public && ![dir.uid(), geteuid().as_raw()].contains(&owner))
}

fn entry(dir: impl AsFd, name: impl AsRef<OsStr>) -> rustix::io::Result<File> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let open = |flags| fs::openat(&dir, name.as_ref(), flags, Mode::empty()).map(File::from);
    // Only this flag triggers an automount.
    match open(flags | OFlags::DIRECTORY) {
        Err(Errno::NOTDIR) => open(flags),
        result => result,
    }
}

/// A thread of a mount may have descriptors of its own, which `/proc/self` does not show.
fn link_to(file: &File) -> PathBuf {
    format!("/proc/thread-self/fd/{}", file.as_raw_fd()).into()
}

/// The attributes that never change, without a request to the file system.
fn cached_stat(file: &File) -> io::Result<Statx> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    Ok(fs::statx(file, "", flags, StatxFlags::TYPE | StatxFlags::INO)?)
}

fn type_of(file: &File) -> io::Result<FileType> {
    Ok(FileType::from_raw_mode(cached_stat(file)?.stx_mode.into()))
}

/// Other file systems have large inode numbers too.
fn kind_of(dir: &File) -> io::Result<InoKind> {
    let kind = InoKind::of(Ino(cached_stat(dir)?.stx_ino));
    Ok(if kind == InoKind::Live || is_in_volume(dir)? { kind } else { InoKind::Live })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_outside_volumes_resolve_as_in_linux() {
        let (pipe, _writer) = io::pipe().unwrap();
        let pipe = format!("/dev/fd/{}", pipe.as_raw_fd());
        let relative = ["", ".", "src/../..", "src/lib.rs", "src/lib.rs/", "src/lib.rs/a", "a/.."];
        for path in relative.into_iter().chain(["/..", "/bin/sh", "/proc/self/cwd/src", &pipe]) {
            let own = open(path.as_ref()).and_then(|file| file.metadata());
            let [own, linux] = [own, std::fs::metadata(path)]
                .map(|it| it.map(|it| (it.dev(), it.ino())).map_err(|it| it.raw_os_error()));
            assert_eq!(own, linux, "{path}");
        }
    }
}
