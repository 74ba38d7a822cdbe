//! The requests of the kernel's NFS server, which expects two things of a file system that FUSE
//! does not give it.
//!
//! * On a disk's file system it commits changes of names and attributes before it acknowledges
//!   them. On FUSE that step does nothing, so the client makes those changes durable by itself.
//! * It grants delegations by taking leases, and relies on a conflicting open to break them. Linux
//!   tells the mount of no lease, and another host's open breaks none. An NFS client would keep
//!   stale data without a limit. So the server is refused while leases are enabled.
//!
//! A mount in another pid namespace than the host's cannot recognize the server's threads.

use super::wire::{InHeader, opcode};
use crate::sys::fault::{self, IncidentKind};
use crate::sys::procfs::Process;
use nix::unistd::{Pid, getpgid};
use std::fs;

const LEASES_ENABLE: &str = "/proc/sys/fs/leases-enable";

/// Whether this thread belongs to the kernel's NFS server.
pub(super) fn has_thread(thread: u32) -> bool {
    // Kernel threads are in no process group. That call spares nearly all others a look at /proc.
    let has_no_group =
        || getpgid(Some(Pid::from_raw(thread.cast_signed()))) == Ok(Pid::from_raw(0));
    thread != 0 && has_no_group() && Process::thread(thread).is_some_and(|found| is_nfsd(&found))
}

/// Any program can take the name, but it has an address space.
fn is_nfsd(thread: &Process) -> bool {
    thread.name().is_some_and(|name| name == "nfsd")
        && thread.status().is_ok_and(|status| !status.has_address_space())
}

/// Whether a request must be refused, because it is the server's and leases are enabled. Reports
/// that.
pub(super) fn refuses(header: &InHeader) -> bool {
    // The server opens a file before it can use a descriptor, or take a lease.
    let needs_no_descriptor = !matches!(
        header.opcode,
        opcode::READ
            | opcode::WRITE
            | opcode::FSYNC
            | opcode::FSYNCDIR
            | opcode::FLUSH
            | opcode::RELEASE
            | opcode::RELEASEDIR
            | opcode::SETLK
            | opcode::FORGET
            | opcode::BATCH_FORGET
            | opcode::INTERRUPT
            | opcode::SYNCFS
            | opcode::DESTROY
    );
    let is_refused = needs_no_descriptor && has_thread(header.pid) && are_leases_enabled();

    if is_refused {
        let message = "the NFS server needs `sysctl fs.leases-enable=0`, and is refused until \
                       then: no other host would recall its delegations";
        fault::report_repeated(IncidentKind::FailedCall, &[], message);
    }
    is_refused
}

/// Leases count as enabled if the setting cannot be read.
fn are_leases_enabled() -> bool {
    !fs::read_to_string(LEASES_ENABLE).is_ok_and(|value| value.trim() == "0")
}

#[cfg(test)]
mod tests {
    use super::{Process, fs, has_thread, is_nfsd};

    #[test]
    fn only_a_kernel_thread_of_that_name_is_the_nfs_server() {
        let is_server = |name: &str, status: &str| {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join("comm"), name).unwrap();
            fs::write(dir.path().join("status"), status).unwrap();
            is_nfsd(&Process::at(dir.path().into()))
        };

        assert!(is_server("nfsd\n", "Tgid:\t77\n"));
        assert!(!is_server("nfsd\n", "Tgid:\t77\nVmSize:\t2400 kB\n"));
        assert!(!is_server("kworker/u8:1\n", "Tgid:\t77\n"));
        assert!(!has_thread(0) && !has_thread(std::process::id()));
    }
}
