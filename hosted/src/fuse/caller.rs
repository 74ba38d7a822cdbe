//! The identity and state of the thread that waits for a request.
//!
//! A request carries the thread's id in the mount's pid namespace, or 0 if the thread is outside
//! it. Nothing can be learned about such a thread beyond the user and group in the request.

use super::wire::InHeader;
use crate::sys::procfs::{self, Process, Status};
use nix::libc::SYS_ftruncate;
use outrider_core::client::op::{Caller, Op};
use std::thread::sleep;
use std::time::Duration;

/// The id under which the requesting thread appears in `/proc`, or 0 if it does not.
pub(super) fn visible_pid(header: &InHeader) -> u32 {
    if procfs::is_own_namespace() { header.pid } else { 0 }
}

fn status(pid: u32) -> Option<Status> {
    Process::thread(pid)?.status().ok()
}

/// User and group in requests to a mount that can be id-mapped, but for those that make something.
const UNSAID: u32 = u32::MAX;

/// Who asks. Where the kernel doesn't say and it matters, it is who the thread is on this host.
pub(super) fn identify(header: &InHeader, op: &Op) -> Caller {
    if header.uid != UNSAID {
        return Caller::checked(header.uid, header.gid, header.pid);
    }
    let matters = match op {
        Op::Setattr { .. } | Op::Setxattr { .. } | Op::Listxattr { .. } | Op::Fallocate { .. } => {
            true
        }
        Op::Getxattr { name, .. } => {
            str::from_utf8(name.bytes()).is_ok_and(|name| name.contains("outrider."))
        }
        _ => false,
    };
    let status = matters.then(|| status(header.pid)).flatten();
    let (uid, gid) = status.and_then(|status| status.fs_ids()).unwrap_or((UNSAID, UNSAID));
    Caller { mapped: true, ..Caller::checked(uid, gid, header.pid) }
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

/// Numbers of ftruncate(2): this program's, and that of 32-bit programs on x86-64 and ARM64, where
/// those calls of 64-bit programs that bear them change no file's size.
const FTRUNCATE: [i64; 3] = [SYS_ftruncate, 93, 194];

/// How often, and for how long each time, a thread is waited for that has not come to rest yet
/// after its request was sent.
const LOOKS: u32 = 20;
const REST: Duration = Duration::from_micros(100);

/// Whether the thread, which waits for an answer, is in ftruncate(2). Of one that can't be seen
/// that is not believed.
#[must_use]
pub fn is_truncating(pid: u32) -> bool {
    let Some(thread) = Process::thread(pid) else { return false };
    for _ in 0..LOOKS {
        match thread.read("syscall") {
            Ok(call) if call.starts_with("running") => sleep(REST),
            Ok(call) => {
                let number = call.split_ascii_whitespace().next();
                return number.is_some_and(|number| {
                    number.parse().is_ok_and(|number| FTRUNCATE.contains(&number))
                });
            }
            Err(_) => return false,
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::{has_fatal_signal, is_truncating};

    #[test]
    fn what_the_process_says_of_itself_is_found() {
        assert_eq!([std::process::id(), 0].map(has_fatal_signal), [Some(false), None]);
        assert!(!is_truncating(std::process::id()) && !is_truncating(0));
    }
}
