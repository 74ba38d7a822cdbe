//! Mounts of one directory of a volume.
//!
//! The whole volume is mounted in a private directory, the subdirectory is bind-mounted at the
//! mount point, and the first mount is detached. Inode numbers are the same as in any other mount.
//!
//! # Invariants
//!
//! * The mount point never shows anything but the subdirectory.
//! * The path is resolved inside the volume: neither `..` nor a symbolic link leads out of it.
//!   It has only symbolic links that [root follows](resolve::open).

use crate::sys::host::runtime_dir;
use crate::sys::mountinfo::SNAPSHOT_ROOT;
use outrider_api::resolve;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, fstat, open, openat2};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// How often a path with `..` is resolved again because any directory of the host was renamed.
const ATTEMPTS: u32 = 100;

/// The temporary mount point of the whole volume, in a directory that only its owner can enter.
#[derive(Debug)]
pub(in crate::fuse) struct Staging(PathBuf);

impl Staging {
    pub(in crate::fuse) fn new() -> io::Result<Staging> {
        if !rustix::process::geteuid().is_root() {
            return Err(io::Error::new(ErrorKind::PermissionDenied, "-o subdir needs root"));
        }
        let parent = runtime_dir().map_or_else(|_| std::env::temp_dir(), Path::to_owned);
        let mut builder = tempfile::Builder::new();
        builder.prefix("outrider-subdir-").permissions(fs::Permissions::from_mode(0o700));
        // A recursive removal could reach into the volume.
        let staging = Staging(builder.tempdir_in(parent)?.keep());
        fs::create_dir(staging.mount_point())?;
        Ok(staging)
    }

    pub(in crate::fuse) fn mount_point(&self) -> PathBuf {
        self.0.join("volume")
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // At worst an empty directory is left.
        let _ = fs::remove_dir(self.mount_point());
        let _ = fs::remove_dir(&self.0);
    }
}

/// Bind-mounts the directory `subdir` of the volume that is mounted at `volume` at `target`.
pub(super) fn bind(volume: &Path, subdir: &Path, target: &Path) -> rustix::io::Result<()> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let root = open(volume, flags, Mode::empty())?;
    let relative = Path::new(".").join(subdir.strip_prefix("/").unwrap_or(subdir));
    let mut beneath = ResolveFlags::BENEATH | ResolveFlags::NO_XDEV;
    // A user's link may have been in the place of today's directory.
    beneath.set(ResolveFlags::NO_SYMLINKS, subdir.starts_with(SNAPSHOT_ROOT));
    let resolve = |_| openat2(&root, &relative, flags, Mode::empty(), beneath);
    let dir = (0..ATTEMPTS).map(resolve).find(|dir| !matches!(dir, Err(Errno::AGAIN)));
    let dir = dir.unwrap_or(Err(Errno::AGAIN))?;
    let trusted = resolve::open_at(&root, &relative);
    let trusted = trusted.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::LOOP))?;
    if fstat(&dir)?.st_ino != fstat(trusted)?.st_ino {
        return Err(Errno::AGAIN);
    }
    let clone = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_EMPTY_PATH;
    let tree = open_tree(dir, "", clone)?;
    move_mount(tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
}

/// Explains an error of [`bind`].
pub(super) fn explain(subdir: &Path, error: &io::Error) -> io::Error {
    if let Ok(below) = subdir.strip_prefix(SNAPSHOT_ROOT) {
        let what = format!(
            "the snapshot was deleted, or its directory /{} cannot be opened: {error}; see \
             outrider snapshot list",
            below.display()
        );
        return io::Error::new(error.kind(), what);
    }
    let what = match Errno::from_io_error(error) {
        Some(Errno::NOENT) => "does not exist in the volume; create it through another mount",
        Some(Errno::NOTDIR) => "is not a directory; name a directory of the volume",
        Some(Errno::XDEV) => {
            "leads out of the volume, by .. or a symbolic link; name a directory inside it"
        }
        Some(Errno::LOOP) => {
            "has a symlink that a user may have made, or that loops or leaves a snapshot; name the \
             directory's own path"
        }
        Some(_) | None => &format!("cannot be mounted: {error}"),
    };
    io::Error::new(error.kind(), format!("subdir {} {what}", subdir.display()))
}
