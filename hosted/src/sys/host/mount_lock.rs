//! The lock that orders two commands that mount one volume at one path of one mount namespace.
//!
//! # Invariants
//!
//! * Only root can take it, so no other user can delay a mount. Without a runtime directory, as for
//!   other users, mounts are not ordered.

use super::{mount_id, runtime_dir, write_lock};
use crate::platform::clock::Polling;
use crate::sys::procfs::Process;
use crate::sys::waiting::Waiting;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use outrider_core::format::super_block::Super;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

/// How long another mount is awaited. With `noserver=wait` it may never end.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The lock. It is held from the check for an existing mount until the new one exists.
#[derive(Debug, Default)]
pub struct MountLock {
    _locked: Option<File>,
}

impl MountLock {
    /// Waits until no other process is mounting this volume at the canonical path `at`.
    ///
    /// # Errors
    ///
    /// If the kernel refuses the lock, or that takes too long.
    pub fn take(volume: &Super, at: &Path) -> io::Result<MountLock> {
        let open = |dir: &Path| File::options().append(true).create(true).open(dir.join("mounts"));
        let Ok(file) = runtime_dir().and_then(open) else { return Ok(MountLock::default()) };
        // Without `/proc`, all namespaces share one lock. Their numbers differ in the low bits.
        let namespace = Process::current().namespace("mnt").unwrap_or(0) % (1 << 30);
        let byte = write_lock(namespace.cast_signed() << 32 | i64::from(mount_id(volume, at)));
        let _waiting = Waiting::on(format!("another process that is mounting at {}", at.display()));
        let polling = Polling::start(TIMEOUT, POLL_INTERVAL);
        loop {
            match fcntl(&file, FcntlArg::F_OFD_SETLK(&byte)) {
                Ok(_) => return Ok(MountLock { _locked: Some(file) }),
                Err(Errno::EAGAIN) if polling.pause() => {}
                Err(Errno::EAGAIN) => {
                    let why = "another process is mounting this volume there, and may be waiting \
                               for a server; stop it, or start one with outrider server";
                    return Err(io::Error::other(why));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}
