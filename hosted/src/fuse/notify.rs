//! Invalidation of the kernel's caches. A call can block in the kernel on requests in flight;
//! `docs/internals/mount/fuse.md` lists which.

use super::device::{Device, Mount, Replies};
use super::wire::{self, OutHeader, notify};
use outrider_core::format::Ino;
use rustix::io::Errno;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use zerocopy::IntoBytes;

/// A handle for sending notifications. Must not be used on a reader thread.
#[derive(Debug, Clone)]
pub struct Notifier(Arc<Device>);

/// The outcome of a notification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Notified {
    /// The kernel has invalidated the target.
    Invalidated,
    /// The kernel has not cached the inode or name. A reply that creates it may still be unapplied.
    Unknown,
}

impl Mount {
    /// A handle for invalidating the kernel's caches.
    #[must_use]
    pub fn notifier(&self) -> Notifier {
        Notifier(Arc::clone(&self.device))
    }
}

impl Replies {
    /// A handle for invalidating the kernel's caches.
    #[must_use]
    pub fn notifier(&self) -> Notifier {
        Notifier(Arc::clone(&self.0))
    }
}

impl Notifier {
    /// Whether the kernel supports expire-only invalidation (Linux 6.2). Older kernels would
    /// unmount what is mounted on the name.
    #[must_use]
    pub fn can_expire(&self) -> bool {
        self.0.can_expire.load(Ordering::Relaxed)
    }

    /// Invalidates an inode's attributes.
    pub fn invalidate_attributes(&self, ino: Ino) -> io::Result<Notified> {
        let args = wire::InvalInodeOut { ino: ino.0, off: -1, len: 0 };
        self.send(notify::INVAL_INODE, &[args.as_bytes()])
    }

    /// Invalidates an inode's attributes, and the pages of a byte range. Dirty pages are written
    /// back first.
    pub fn invalidate_pages(&self, ino: Ino, bytes: Range<u64>) -> io::Result<Notified> {
        let Ok(off) = i64::try_from(bytes.start) else { return self.invalidate_attributes(ino) };
        // Length 0 means up to EOF.
        let len = i64::try_from(bytes.end).map_or(0, |end| end - off);
        let args = wire::InvalInodeOut { ino: ino.0, off, len };
        self.send(notify::INVAL_INODE, &[args.as_bytes()])
    }

    /// Expires a directory entry, so that it is looked up before its next use.
    pub fn expire_entry(&self, dir: Ino, name: &[u8]) -> io::Result<Notified> {
        self.invalidate_entry(dir, name, notify::EXPIRE_ONLY)
    }

    /// Drops a directory entry, and unmounts what is mounted on or below it.
    pub fn drop_entry(&self, dir: Ino, name: &[u8]) -> io::Result<Notified> {
        self.invalidate_entry(dir, name, 0)
    }

    fn invalidate_entry(&self, dir: Ino, name: &[u8], flags: u32) -> io::Result<Notified> {
        let args = wire::InvalEntryOut { parent: dir.0, namelen: name.len() as u32, flags };
        self.send(notify::INVAL_ENTRY, &[args.as_bytes(), name, b"\0"])
    }

    fn send(&self, code: i32, parts: &[&[u8]]) -> io::Result<Notified> {
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        let len = (size_of::<OutHeader>() + bytes) as u32;
        let header = OutHeader { len, error: code, unique: 0 };
        let mut slices = vec![IoSlice::new(header.as_bytes())];
        slices.extend(parts.iter().map(|part| IoSlice::new(part)));
        match self.0.write(&slices) {
            Ok(()) => Ok(Notified::Invalidated),
            Err(Errno::NOENT) => Ok(Notified::Unknown),
            Err(error) => Err(error.into()),
        }
    }
}
