//! `outrider mount -o remount`, as mount(8) asks for: what is mounted can be written or only read
//! from now on.
//!
//! # Invariants
//!
//! * A mount that was begun with `ro` is never said to be writable: its process takes no change.
//!
//! What this module deliberately doesn't know: how mounts are made.

use crate::failure::Failure;
use crate::volume::device::system;
use outrider_hosted::mount::{MountOptions, READ_ONLY_XATTR};
use outrider_hosted::sys::mountinfo::{mounts, telling_xattr};
use rustix::fs::getxattr;
use rustix::mount::{MountFlags, mount_remount};
use std::path::Path;

/// Whether the mount's process takes changes. One that is too old to say refuses them by itself.
fn takes_changes(at: &Path) -> bool {
    let mut told = [0];
    getxattr(at, telling_xattr(at, READ_ONLY_XATTR), &mut told).is_err() || told == *b"0"
}

/// Changes the flags of a mount. `nodev`, `nosuid` and `noexec` stay as they are unless the option
/// list names them.
pub(crate) fn remount(at: &Path, list: &str) -> Result<(), Failure> {
    let failed = |error: std::io::Error| system(at, "remount", &error);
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
    if !options.read_only && !takes_changes(&path) {
        return Err(Failure::new(format!(
            "{} was mounted with ro, and takes no change; unmount it, and mount it with rw",
            at.display()
        )));
    }
    mount_remount(&path, flags, "").map_err(|errno| failed(errno.into()))
}
