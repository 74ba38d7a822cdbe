//! Guards against a process waiting in the kernel for a reply that only it could send.
//!
//! The thread that drops the last reference to a `fuseblk` mount waits for the reply to DESTROY,
//! and no signal ends that wait. The kernel aborts the connection when the last descriptor of
//! `/dev/fuse` is released. If the waiting thread's own exit is needed for that, a killed process
//! stays for ever, and every sync(2) on the host blocks behind it.
#![expect(unsafe_code, reason = "close_range(2) and signal masks have no safe wrappers here")]

use nix::libc;
use std::fs::File;
use std::io;
use std::mem::MaybeUninit;

/// A descriptor of this process's mount namespace. Every process that has `/dev/fuse` open keeps
/// one for as long.
///
/// The exit of the last process in a namespace unmounts everything in it. Normally the kernel does
/// that before it releases the process's descriptors. With this descriptor the namespace lives
/// until they are released, so the connection is aborted first.
#[derive(Debug)]
pub(in crate::fuse) struct NamespacePin {
    _namespace: File,
}

impl NamespacePin {
    pub(in crate::fuse) fn new() -> io::Result<NamespacePin> {
        File::open("/proc/self/ns/mnt").map(|_namespace| NamespacePin { _namespace })
    }
}

/// Makes system calls on the daemon's own mount, in a thread that does not share the process's
/// descriptors. If the process is killed meanwhile, `/dev/fuse` is released without that thread.
///
/// `call` must use only descriptors that it opens itself, and must return none.
pub(super) fn without_descriptors(
    call: impl FnOnce() -> rustix::io::Result<()> + Send,
) -> io::Result<()> {
    let isolated = || {
        shed_descriptors();
        call()
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, isolated)?;
        Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?)
    })
}

/// Gives a new thread, which owns no descriptor, a table without those of the process, except for
/// the standard streams. Returns whether it could.
pub(in crate::fuse) fn shed_descriptors() -> bool {
    let mut all = MaybeUninit::uninit();
    // SAFETY: `sigfillset` initializes the set. Signal handlers use the process's descriptors,
    // so none may run in this thread. Only this thread's copy of the table is closed, and the
    // thread owns nothing in it. If a seccomp filter refuses `close_range`, the table stays
    // shared, and only the watchdog can end the wait.
    unsafe {
        libc::sigfillset(all.as_mut_ptr());
        libc::pthread_sigmask(libc::SIG_BLOCK, all.as_ptr(), std::ptr::null_mut());
        libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_UNSHARE) == 0
    }
}
