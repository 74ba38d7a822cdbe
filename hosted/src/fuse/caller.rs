//! The identity and state of the thread that waits for a request.
//!
//! A request carries the thread's id in the mount's pid namespace, or 0 if the thread is outside
//! it. Nothing can be learned about such a thread beyond the user and group in the request.

use super::nfs_server;
use super::wire::InHeader;
use crate::sys::calls::awaited_call;
use crate::sys::procfs::{self, Process, Status};
use nix::libc::SYS_ftruncate;
use outrider_core::client::op::{Caller, Op};
use outrider_core::format::tags;
use std::time::Duration;

/// The id under which the requesting thread appears in `/proc`, or 0 if it does not.
pub(super) fn visible_pid(header: &InHeader) -> u32 {
    if procfs::is_own_namespace() { header.pid } else { 0 }
}

fn status(pid: u32) -> Option<Status> {
    Process::thread(pid)?.status().ok()
}

/// `FUSE_INVALID_UIDGID`: the user and group in requests to a mount that allows id-mapping, except
/// in requests that create an inode.
const INVALID_ID: u32 = u32::MAX;

/// The caller of a request. If the kernel omits ids that the operation needs, they are read from
/// `/proc`.
pub(super) fn identify(header: &InHeader, op: &Op) -> Caller {
    // The server asks for the sync of a write by itself.
    let changes_metadata = op.writes() && !matches!(op, Op::Write { .. });
    let is_nfs_server = changes_metadata && nfs_server::has_thread(header.pid);
    Caller { is_nfs_server, ..credentials(header, op) }
}

fn credentials(header: &InHeader, op: &Op) -> Caller {
    if header.uid != INVALID_ID {
        return Caller::checked(header.uid, header.gid, header.pid);
    }
    let needs_ids = match op {
        Op::Setattr { .. } | Op::Setxattr { .. } | Op::Listxattr { .. } | Op::Fallocate { .. } => {
            true
        }
        Op::Getxattr { name, .. } | Op::Removexattr { name, .. }
            if name.bytes().starts_with(tags::PREFIX) =>
        {
            true
        }
        Op::Getxattr { name, .. } => {
            str::from_utf8(name.bytes()).is_ok_and(|name| name.contains("outrider."))
        }
        _ => false,
    };
    mapped_caller(header, needs_ids.then(|| status(header.pid)).flatten())
}

/// The caller of a request that is no file operation, and always needs the ids.
pub(super) fn identify_fully(header: &InHeader) -> Caller {
    let caller = match header.uid {
        INVALID_ID => mapped_caller(header, status(header.pid)),
        uid => Caller::checked(uid, header.gid, header.pid),
    };
    Caller { is_nfs_server: nfs_server::has_thread(header.pid), ..caller }
}

fn mapped_caller(header: &InHeader, status: Option<Status>) -> Caller {
    let (uid, gid) = status.and_then(|status| status.fs_ids()).unwrap_or((INVALID_ID, INVALID_ID));
    Caller { mapped: true, ..Caller::checked(uid, gid, header.pid) }
}

/// Whether the thread is known to belong to a program, and not to the kernel.
pub(super) fn is_user_thread(pid: u32) -> bool {
    status(pid).is_some_and(|status| status.has_address_space())
}

/// Whether a signal will end the thread once its request is answered. `None` if the thread is not
/// visible in `/proc`.
#[must_use]
pub fn has_fatal_signal(pid: u32) -> Option<bool> {
    status(pid).map(|status| status.has_fatal_signal())
}

/// Whether the thread is known to have a fatal signal pending.
#[must_use]
pub fn is_dying(pid: u32) -> bool {
    has_fatal_signal(pid) == Some(true)
}

/// System call numbers of ftruncate(2): the native one, and those of 32-bit programs on x86-64 and
/// ARM64. The 64-bit calls with the latter numbers change no file's size.
const FTRUNCATE: [i64; 3] = [SYS_ftruncate, 93, 194];

/// How long to wait for a thread that has sent its request but is not yet asleep.
const SLEEP_TIMEOUT: Duration = Duration::from_millis(2);

/// Whether a thread that waits for a reply is in ftruncate(2). False if it cannot be observed.
#[must_use]
pub fn is_truncating(pid: u32) -> bool {
    awaited_call(pid, SLEEP_TIMEOUT).is_some_and(|call| FTRUNCATE.contains(&call.number))
}

#[cfg(test)]
mod tests {
    use super::{has_fatal_signal, is_truncating};

    #[test]
    fn thread_state_is_read_from_proc() {
        assert_eq!([std::process::id(), 0].map(has_fatal_signal), [Some(false), None]);
        assert!(!is_truncating(std::process::id()) && !is_truncating(0));
    }
}
