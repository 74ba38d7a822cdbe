//! `outrider mount -o remount`: changes the flags of an existing mount, as mount(8) requests.
//!
//! # Invariants
//!
//! * A mount that was started with `ro` never gets the `rw` flag, because its process rejects
//!   writes.

use super::unmount::exports_at;
use crate::failure::Failure;
use crate::volume::device::mount_error;
use outrider_core::client::fs::SyncPolicy;
use outrider_hosted::mount::{MountOptions, OptionError, READ_ONLY_XATTR, SYNC_POLICY_XATTR};
use outrider_hosted::sys::mountinfo::{mounts, status_xattr_name};
use rustix::fs::getxattr;
use rustix::mount::{MountFlags, mount_remount};
use std::path::Path;

/// Whether the mount's process accepts writes. One that does not answer counts as
/// writable; it rejects writes itself if it is not.
fn accepts_writes(at: &Path) -> bool {
    let mut value = [0];
    getxattr(at, status_xattr_name(at, READ_ONLY_XATTR), &mut value).is_err() || value == *b"0"
}

/// Whether a mount syncs at least these changes.
fn syncs(at: &Path, policy: SyncPolicy) -> bool {
    let mut value = [0];
    policy == SyncPolicy::None
        || getxattr(at, status_xattr_name(at, SYNC_POLICY_XATTR), &mut value).is_ok()
            && value[0] >= b'0' + policy as u8
}

/// Changes the flags of a mount. `nodev`, `nosuid` and `noexec` stay as they are unless the option
/// list names them.
pub(crate) fn remount(at: &Path, list: &str) -> Result<(), Failure> {
    let failed = |error: std::io::Error| mount_error(at, "remount", &error);
    let path = at.canonicalize().map_err(failed)?;
    let there = mounts().map_err(failed)?.into_iter().rfind(|mount| mount.path == path);
    let Some(there) = there.filter(|mount| mount.is_outrider()) else {
        return Err(Failure::new(format!("no volume is mounted at {}", at.display())));
    };
    let kept = there.flags.split(',').filter(|flag| ["nodev", "nosuid", "noexec"].contains(flag));
    let list = ["dev"].into_iter().chain(kept).chain([list]).collect::<Vec<_>>().join(",");
    let options = MountOptions::parse(&list, true);
    let options = options.map_err(|error| Failure::new(error.to_string()))?;
    let mut flags = MountFlags::empty();
    flags.set(MountFlags::RDONLY, options.read_only);
    flags.set(MountFlags::NODEV, options.nodev);
    flags.set(MountFlags::NOSUID, options.nosuid);
    flags.set(MountFlags::NOEXEC, options.noexec);
    if !options.read_only && !accepts_writes(&path) {
        return Err(Failure::new(format!(
            "{} was mounted with ro and cannot become writable; unmount it and mount it with rw",
            at.display()
        )));
    }
    if !options.verify && accepts_writes(&path) {
        return Err(Failure::new(OptionError::WritableUnverified.to_string()));
    }
    if !syncs(&path, options.sync_policy) {
        return Err(Failure::new(format!(
            "a remount cannot add dirsync or wsync to {}; unmount it and mount it with that option",
            at.display()
        )));
    }
    // The kernel does not know that these files are open for writing.
    if options.read_only && exports_at(&path).iter().any(|export| export["read_only"] == false) {
        return Err(Failure::new(format!(
            "{} has writable exports; remove them (see outrider export list)",
            at.display()
        )));
    }
    mount_remount(&path, flags, "").map_err(|errno| failed(errno.into()))
}
