//! The path that an export names.
//!
//! An image can be replaced under its name, so an export keeps the path as well as the file. See
//! `docs/internals/mount/disks.md`.
//!
//! The command resolves the part outside the mount, once. The mount resolves the rest with its
//! client: a thread that waited for its own mount in the kernel would block a reload, and the exit
//! of a killed process.

mod lookups;
mod walk;

use super::calls::{READER, Requests, await_result, request};
use crate::fuse::Filesystem;
use crate::mount::Client;
use crate::mount::continuity::NO_FILE;
use crate::mount::inbox::Inbox;
use crate::sys::bundle::Fd;
use crate::sys::mountinfo::{MountEntry, containing_mount};
use crate::sys::procfs::Process;
use blake2::{Blake2s256, Digest};
pub(super) use lookups::Lookups;
use outrider_core::format::Ino;
use outrider_core::format::snapshots::LIVE_INOS;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, Statx, StatxFlags};
use serde::{Deserialize, Serialize};
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
pub(super) use walk::Walk;

/// An image's path. Its keys cross releases.
#[derive(Debug, Serialize, Deserialize)]
pub struct ImagePath {
    /// An `O_PATH` descriptor of the mount point, and its inode.
    top: Fd,
    top_ino: u64,
    /// The paths of that directory on the host and in the volume.
    mount_point: OsString,
    top_in_volume: OsString,
    /// The names below it.
    names: OsString,
    /// Root has given it, so only root's symlinks are followed.
    is_roots: bool,
}

impl ImagePath {
    /// An absolute path that has no symlink outside its mount. `None` unless `file` is in that
    /// mount. This sends no request to it.
    #[must_use]
    pub fn new(path: &Path, file: BorrowedFd<'_>, mounts: &[MountEntry]) -> Option<ImagePath> {
        let mount = containing_mount(mounts, path)?;
        let is_in_mount = |stat: &Statx| stat.stx_mnt_id == u64::from(mount.id);
        if !is_in_mount(&cached_stat(file)?) {
            return None;
        }

        let top =
            rustix::fs::open(&mount.path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
        Some(ImagePath {
            top_ino: cached_stat(&top).filter(is_in_mount)?.stx_ino,
            top: Fd(top),
            mount_point: mount.path.clone().into(),
            top_in_volume: mount.root.clone().into(),
            names: path.strip_prefix(&mount.path).ok()?.into(),
            is_roots: rustix::process::geteuid().is_root(),
        })
    }

    /// The path without symlinks under which the kernel has last known an open regular file.
    #[must_use]
    pub fn of_file(file: BorrowedFd<'_>, mounts: &[MountEntry]) -> Option<ImagePath> {
        let stat = cached_stat(file)?;
        if !FileType::from_raw_mode(stat.stx_mode.into()).is_file() {
            return None;
        }

        let name = name_of(file).ok()?;
        let name = name.as_os_str().as_bytes();
        let name = name.trim_suffix(b" (deleted)");
        ImagePath::new(OsStr::from_bytes(name).as_ref(), file, mounts)
    }

    /// The whole path, as a report has it.
    #[must_use]
    pub fn text(&self) -> String {
        self.below(&self.mount_point).to_string_lossy().into_owned()
    }

    fn below(&self, top: &OsStr) -> PathBuf {
        Path::new(top).join(&self.names).iter().collect()
    }

    /// A descriptor that keeps the mount busy, but no file.
    pub(super) fn top(&self) -> io::Result<Fd> {
        Fd::copy(&self.top.0)
    }

    /// An inode number that no volume reaches, and that all hosts and releases derive from the path
    /// in the volume and from `qualifier`.
    pub(super) fn id(&self, qualifier: &str) -> u64 {
        let path = self.below(&self.top_in_volume);
        let bytes = [path.as_os_str().as_bytes(), qualifier.as_bytes()].join(&0);
        LIVE_INOS / 2 + hash(&bytes) % (LIVE_INOS / 2)
    }

    /// Begins to resolve it. The file `known` need not be examined.
    pub(super) fn walk(&self, known: Ino) -> Walk {
        let top = (Ino(self.top_ino), self.mount_point.as_ref());
        Walk::new(top, self.names.as_ref(), self.is_roots, known)
    }

    /// Whether it leads to this file. Waits for the client.
    pub(super) fn leads_to(&self, ino: Ino, requests: &Requests) -> io::Result<bool> {
        let mut walk = self.walk(ino);
        let inbox = Arc::new(Inbox::new()?);
        loop {
            let (op, payload) = walk.call();
            let id = requests.submit_internal(&inbox, request(READER, op, payload));
            let (result, bytes) = await_result(requests, (&inbox, id), || false);
            if let Some(found) = walk.handle_answer(result, &bytes).transpose() {
                return Ok(found == Ok(ino));
            }
        }
    }
}

/// Ends the locks that an export has on paths.
pub(super) fn unlock_paths(requests: &Requests, export_id: u64) {
    let locks = requests.client().with(|node, _| Client::file_locks(node));
    for lock in locks.iter().filter(|lock| lock.handle == NO_FILE.0 && lock.owner.id == export_id) {
        requests.handle_close(lock.file.ino, lock.owner.id);
    }
}

/// The kernel's name for an open file.
pub(super) fn name_of(file: BorrowedFd<'_>) -> io::Result<PathBuf> {
    Process::current().path(&format!("fd/{}", file.as_raw_fd())).read_link()
}

/// A hash that is the same in all releases.
pub(super) fn hash(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(*Blake2s256::digest(bytes).first_chunk().expect("it has 32 bytes"))
}

/// What the kernel has cached of a file. This sends no request to its mount.
fn cached_stat(file: impl AsFd) -> Option<Statx> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    rustix::fs::statx(file, "", flags, StatxFlags::TYPE | StatxFlags::INO | StatxFlags::MNT_ID).ok()
}

#[cfg(test)]
mod tests {
    /// The value was computed with `blake2` 0.10.
    #[test]
    fn hash_has_a_fixed_value() {
        assert_eq!(super::hash(b"outrider"), 0x9682de4bfed200d7);
    }
}
