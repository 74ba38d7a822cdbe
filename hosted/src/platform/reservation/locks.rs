//! The [locks](Lock) among the processes of one host, as open file description locks.
//!
//! Each is taken in two files. The one in [`runtime_dir`] covers root's processes whichever path
//! they use. The device node covers other users, and containers that share only `/dev`.
//!
//! # Invariants
//!
//! * The kernel releases a lock only when the holder's I/O has ended: its last thread has
//!   exited, and so have its rings, which keep the files open.
//! * A lock is held in all the files, or in none.

use crate::sys::host::runtime_dir;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use outrider_core::reservation::Lock;
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The first byte that is locked. The slot locks lie below it.
const FIRST_BYTE: i64 = (1 << 62) + 64;

/// The files in which a process takes its locks.
pub(super) struct Locks(pub(super) Vec<File>);

impl Locks {
    /// Opens the files. Fails only if there is none.
    pub(super) fn open(device: &Path, fsid: u64) -> io::Result<Locks> {
        let mut options = File::options();
        options.read(true).write(true);
        let node = options.open(device);
        // Named after the volume, because two nodes of one host may use different paths.
        let name = format!("reservation-{fsid:016x}.lock");
        let shared = runtime_dir()
            .and_then(|dir| options.create(true).truncate(false).mode(0o600).open(dir.join(name)));
        match (node, shared) {
            (Err(error), Err(_)) => Err(error),
            (node, shared) => Ok(Locks(node.into_iter().chain(shared).collect())),
        }
    }

    pub(super) fn lock(&self, lock: Lock) -> bool {
        let kind = match lock {
            Lock::Writer | Lock::Hold => libc::F_RDLCK,
            Lock::Exclusive | Lock::Registrar | Lock::Yield => libc::F_WRLCK,
        };
        let take = |file: &File| fcntl(file, FcntlArg::F_OFD_SETLK(&range(lock, kind))).is_ok();
        let is_taken = self.0.iter().all(take);
        if !is_taken {
            self.unlock(lock);
        }
        is_taken
    }

    pub(super) fn unlock(&self, lock: Lock) {
        for file in &self.0 {
            // This cannot fail: it splits no range, so it needs no memory.
            let _ = fcntl(file, FcntlArg::F_OFD_SETLK(&range(lock, libc::F_UNLCK)));
        }
    }

    pub(super) fn is_locked(&self, lock: Lock) -> bool {
        self.0.iter().any(|file| {
            let mut range = range(lock, libc::F_WRLCK);
            fcntl(file, FcntlArg::F_OFD_GETLK(&mut range)).is_ok()
                && range.l_type != libc::F_UNLCK as libc::c_short
        })
    }
}

/// The lock's byte. No two are adjacent, so the kernel never merges them.
fn range(lock: Lock, kind: libc::c_int) -> libc::flock {
    let nth = match lock {
        Lock::Writer | Lock::Exclusive => 0,
        Lock::Registrar => 1,
        Lock::Yield => 2,
        Lock::Hold => 3,
    };
    libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: FIRST_BYTE + 2 * nth,
        l_len: 1,
        l_pid: 0,
    }
}
