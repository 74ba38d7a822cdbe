//! Detection of other users that could be running a server on a device.
//!
//! # Invariants
//!
//! * In doubt the answer is yes: a wrong no could put two servers into one slot.

use crate::sys::procfs::{self, Process};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const CAP_DAC_OVERRIDE: u64 = 1 << 1;
/// Tags and the write permission of the entries in `system.posix_acl_access`.
const ACL_USER: u16 = 0x2;
const ACL_GROUP: u16 = 0x8;
const ACL_WRITE: u16 = 0x2;
const ACL_BYTES_MAX: usize = 64 << 10;

/// Whether a process of this user may have the device open for writing.
pub(super) fn may_write(uid: u32, device: &Path) -> bool {
    let Ok(node) = device.metadata() else { return true };
    let own = rustix::process::geteuid().as_raw();
    if [0, own, node.uid()].contains(&uid) || node.mode() & 0o002 != 0 {
        return true;
    }
    // Groups and capabilities belong to processes, so all processes must be visible.
    if !procfs::shows_whole_host() {
        return true;
    }
    let mut groups = Vec::new();
    // With an ACL these bits are its mask.
    if node.mode() & 0o020 != 0 {
        let acl = acl_writers(device);
        if acl.contains(&(ACL_USER, uid)) {
            return true;
        }
        groups.push(node.gid());
        groups.extend(acl.iter().filter(|(tag, _)| *tag == ACL_GROUP).map(|(_, gid)| gid));
    }
    let own_namespace = Process::current().namespace("user").ok();
    Process::all(Path::new("/proc")).any(|(_, process)| {
        let Ok(status) = process.status() else { return false };
        let Some((_, gid)) = status.fs_ids().filter(|(user, _)| *user == uid) else { return false };
        // Any user has all capabilities in a user namespace of its own. Only root can tell.
        let overrides = status.capabilities() & CAP_DAC_OVERRIDE != 0
            && process.namespace("user").ok().is_none_or(|its| Some(its) == own_namespace);
        overrides || status.groups().chain([gid]).any(|gid| groups.contains(&gid))
    })
}

/// The tag and id of each entry of the file's ACL that grants writing.
fn acl_writers(path: &Path) -> Vec<(u16, u32)> {
    let mut acl = vec![0; ACL_BYTES_MAX];
    let len = rustix::fs::getxattr(path, "system.posix_acl_access", &mut acl[..]).unwrap_or(0);
    // A version of four bytes comes first.
    let (entries, _) = acl.get(4..len).unwrap_or_default().as_chunks::<8>();
    let writer = |&[t0, t1, p0, p1, id @ ..]: &[u8; 8]| {
        let writes = u16::from_le_bytes([p0, p1]) & ACL_WRITE != 0;
        writes.then_some((u16::from_le_bytes([t0, t1]), u32::from_le_bytes(id)))
    };
    entries.iter().filter_map(writer).collect()
}
