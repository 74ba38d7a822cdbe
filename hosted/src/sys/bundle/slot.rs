//! A socket that keeps the latest of a series of bundles, for a process that takes over after a
//! crash.
//!
//! # Invariants
//!
//! * A new bundle is sent before the old one is removed, so a kill never leaves the slot empty.

use super::{Bundle, Fd};
use rustix::process::{Uid, geteuid, getuid};
use rustix::thread::set_thread_res_uid;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::net::UnixStream;

/// Linux counts the descriptors in sockets for their sender's real uid, and lets no unprivileged
/// process of that user pass one if the count exceeds its limit of open files. So root's slots are
/// charged to a uid under which nothing runs.
const ACCOUNTED_UID: u32 = u32::MAX - 2;

/// The two ends of such a socket. A slot can be part of another bundle.
#[derive(Debug, Serialize, Deserialize)]
pub struct Slot {
    sender: Fd,
    receiver: Fd,
}

impl Slot {
    /// An empty slot.
    pub fn new() -> io::Result<Slot> {
        let (sender, receiver) = UnixStream::pair()?;
        Ok(Slot { sender: Fd(sender.into()), receiver: Fd(receiver.into()) })
    }

    /// Another handle of the same slot.
    pub fn try_clone(&self) -> io::Result<Slot> {
        Ok(Slot { sender: Fd::copy(&self.sender.0)?, receiver: Fd::copy(&self.receiver.0)? })
    }

    /// Replaces the bundle, and closes the files of the old one.
    pub fn replace(&self, bundle: &Bundle) -> io::Result<()> {
        // Without root, or in a user namespace, this fails, and the user's own count rises.
        let (own, other) = (getuid(), Uid::from_raw(ACCOUNTED_UID));
        let has_switched = geteuid().is_root() && set_thread_res_uid(other, None, None).is_ok();
        let sent = bundle.send(&self.sender.0);
        if has_switched {
            set_thread_res_uid(own, None, None)?;
        }
        sent?;
        self.keep(1)
    }

    /// Removes the bundle.
    pub fn clear(&self) -> io::Result<()> {
        self.keep(0)
    }

    /// A copy of the bundle.
    pub fn read(&self) -> io::Result<Bundle> {
        self.keep(1)?;
        Bundle::peek(&self.receiver.0)
    }

    fn keep(&self, count: u64) -> io::Result<()> {
        while rustix::io::ioctl_fionread(&self.receiver.0)? > count {
            rustix::io::read(&self.receiver.0, &mut [0])?;
        }
        Ok(())
    }
}
