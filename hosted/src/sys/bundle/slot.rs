//! A socket that keeps the latest of a series of bundles, for a process that takes over after a crash.
//!
//! # Invariants
//!
//! * A new bundle is sent before the old one is removed, so a kill never leaves the slot empty.

use super::{Bundle, Fd};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::net::UnixStream;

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
        bundle.send(&self.sender.0)?;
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
