//! The two ways to correct the size that the kernel knows of a file, unasked. Both set it first,
//! and may then wait for pages that are being read. Not for threads that read requests.
//!
//! What this module deliberately doesn't know: which size is right.
#![expect(unsafe_code, reason = "the kernel is given an address at which there is nothing")]

use super::device::Replies;
use super::wire::{OutHeader, StoreOut, notify};
use nix::libc::{iovec, writev};
use outrider_core::format::Ino;
use rustix::fd::AsRawFd;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::path::PathBuf;
use std::{fs, ptr};
use zerocopy::IntoBytes;

impl Replies {
    /// Has the kernel take a file to be so long at least.
    ///
    /// No notification does just that. One that stores the last byte does it before it fetches the
    /// byte, and if that fails it has changed no page.
    pub fn raise_size(&self, ino: Ino, size: u64) {
        let Some(offset) = size.checked_sub(1) else { return };
        let args = StoreOut { ino: ino.0, offset, size: 1, padding: 0 };
        let len = (size_of::<OutHeader>() + size_of::<StoreOut>() + 1) as u32;
        let header = OutHeader { len, error: notify::STORE, unique: 0 };
        let head = [header.as_bytes(), args.as_bytes()].concat();
        let parts = [
            iovec { iov_base: head.as_ptr().cast_mut().cast(), iov_len: head.len() },
            iovec { iov_base: ptr::null_mut(), iov_len: 1 },
        ];
        // SAFETY: the call only reads, and answers EFAULT where it can't.
        unsafe { writev(self.0.fd.as_raw_fd(), parts.as_ptr(), 2) };
    }

    /// A descriptor that a thread has of a file of this mount, if that can be seen.
    #[must_use]
    pub fn descriptor(&self, pid: u32, ino: Ino) -> Option<Descriptor> {
        let all = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
        let mut all = all.map(|at| Descriptor { path: at.path(), number: self.0.number, ino });
        all.find(|descriptor| descriptor.known_size().is_some())
    }
}

/// Leads to an open file whatever its name is by now, and wherever the mount can be seen.
#[derive(Debug, Clone)]
pub struct Descriptor {
    path: PathBuf,
    number: u32,
    ino: Ino,
}

impl Descriptor {
    /// The size that the kernel goes by; none if it was closed. Asks no file system.
    #[must_use]
    pub fn known_size(&self) -> Option<u64> {
        let wanted = StatxFlags::INO | StatxFlags::SIZE;
        let known = statx(CWD, &self.path, AtFlags::STATX_DONT_SYNC, wanted).ok()?;
        let file = (known.stx_dev_major, known.stx_dev_minor, known.stx_ino);
        (file == (0, self.number, self.ino.0)).then_some(known.stx_size)
    }

    /// Has the kernel ask for the size, in the name of this thread.
    pub fn ask_size(&self) {
        // What has come of it is seen by the size.
        let _ = statx(CWD, &self.path, AtFlags::STATX_FORCE_SYNC, StatxFlags::SIZE);
    }
}
