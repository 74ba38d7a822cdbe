//! The marker by which `outrider umount` finds the daemon of a mount.
//!
//! While its file system is mounted anywhere, the daemon keeps a memfd open that is named after the
//! mount's device number. Finding it in `/proc` takes no request to the mount, so it works for any
//! bind mount, from an outer pid namespace, and while the daemon is paused.
//!
//! A process that will wait for the daemon by itself holds a shared flock on the marker. The daemon
//! then does not hold that process's umount(2) call, in which no signal would reach it.

use super::{MountEntry, mounts_of};
use crate::sys::control::open_memfd;
use crate::sys::procfs::{DESCRIPTORS_MAX, Process, is_own_namespace, memfd_target};
use rustix::fs::{FlockOperation, MemfdFlags, flock, memfd_create};
use rustix::process::Pid;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const PREFIX: &str = "outrider-mount-";

/// The daemon's side.
#[derive(Debug)]
pub struct Marker(OwnedFd);

impl Marker {
    /// Marks this process as the daemon of the mount with this `major:minor`.
    ///
    /// # Errors
    ///
    /// If no descriptor is left.
    pub fn new(device: &str) -> io::Result<Marker> {
        Ok(Marker(memfd_create(format!("{PREFIX}{device}"), MemfdFlags::CLOEXEC)?))
    }

    /// Removes the marker. Returns whether a process has [found](FoundMarker::find) it.
    #[must_use]
    pub fn remove(self) -> bool {
        flock(&self.0, FlockOperation::NonBlockingLockExclusive).is_err()
    }
}

/// The side of the process that unmounts.
#[derive(Debug)]
pub struct FoundMarker {
    /// The daemon, in this process's pid namespace.
    pub pid: Pid,
    link: PathBuf,
    name: String,
    _locked: File,
}

impl FoundMarker {
    /// Finds and locks the marker of a mount. `None` if the daemon has exited, or is hidden from
    /// this process.
    #[must_use]
    pub fn find(mount: &MountEntry) -> Option<FoundMarker> {
        if !is_own_namespace() {
            return None;
        }
        let name = format!("{PREFIX}{}", mount.device);
        let candidates = Process::all(Path::new("/proc")).filter_map(|(pid, process)| {
            let link = process.memfd(&name)?;
            let file = fs::metadata(&link).ok()?;
            // Any user can create a file of that name.
            let is_trusted = file.uid() == 0 || Some(file.uid()) == mount.owner;
            // A command that has found the marker has it open too, but not for writing.
            let is_daemon = fs::symlink_metadata(&link).ok()?.mode() & 0o200 != 0;
            (is_trusted && is_daemon).then_some((file.modified().ok()?, pid, link))
        });
        // Device numbers are reused, and an earlier daemon may not have noticed its unmount yet.
        let (_, pid, link) = candidates.max()?;
        let file = open_memfd(&link, &name).ok()?;
        flock(&file, FlockOperation::NonBlockingLockShared).ok()?;
        Some(FoundMarker { pid: Pid::from_raw(pid.try_into().ok()?)?, link, name, _locked: file })
    }

    /// Whether the daemon still has the marker: it has not seen its last unmount.
    #[must_use]
    pub fn is_present(&self) -> bool {
        fs::read_link(&self.link).is_ok_and(|target| target == memfd_target(&self.name))
    }
}

/// Whether the file system with this `major:minor` is mounted in its daemon's mount namespace.
#[must_use]
pub fn is_mounted_for_daemon(device: &str) -> bool {
    let name = format!("{PREFIX}{device}");
    let mut daemons = Process::all(Path::new("/proc"))
        .filter(|(_, process)| process.memfd(&name).is_some())
        .filter_map(|(pid, _)| Pid::from_raw(pid.try_into().ok()?));
    daemons.any(|pid| mounts_of(pid).is_ok_and(|all| all.iter().any(|it| it.device == device)))
}

/// Whether the process has the marker of any mount.
#[must_use]
pub fn has_marker(pid: Pid) -> bool {
    let prefix = format!("/memfd:{PREFIX}");
    Process::listed(pid.as_raw_pid().cast_unsigned())
        .descriptors()
        .take(DESCRIPTORS_MAX)
        .any(|(_, target)| target.to_string_lossy().starts_with(&prefix))
}
