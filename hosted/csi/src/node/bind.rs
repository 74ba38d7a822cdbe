//! A bind mount that has its flags before it is attached.
//!
//! A remount would change them only in this namespace, and a process that is killed before it
//! would leave a writable target.
#![expect(unsafe_code, reason = "mount_setattr(2) has no safe wrapper")]

use crate::grpc::access::Access;
use nix::libc;
use rustix::fs::CWD;
use rustix::mount::{MountAttrFlags, MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;

/// Mounts a directory or file at `target`. Needs Linux 5.12.
pub(super) fn bind(source: impl AsFd, target: &Path, access: Access) -> io::Result<()> {
    let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let tree = open_tree(source, "", how | OpenTreeFlags::AT_EMPTY_PATH)?;
    let mut flags = MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOSUID;
    flags.set(MountAttrFlags::MOUNT_ATTR_RDONLY, access.is_read_only);
    flags.set(MountAttrFlags::MOUNT_ATTR_NOEXEC, access.is_noexec);
    let attributes = libc::mount_attr {
        attr_set: flags.bits().into(),
        attr_clr: 0,
        // What one pod mounts in its claim must not appear in the volume's mount.
        propagation: libc::MS_PRIVATE,
        userns_fd: 0,
    };
    // SAFETY: the call only reads the string and the structure, whose size it is given.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attributes,
            size_of_val(&attributes),
        )
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(move_mount(tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}
