//! The system calls that no library wraps.
#![expect(unsafe_code, reason = "no library wraps these calls")]

use crate::call::{IOCTL, IOCTL_BYTES};
use nix::libc;
use outrider_core::format::Ino;
use rustix::fs::OFlags;
use rustix::io::{Errno, Result};
use rustix::ioctl::{Updater, ioctl};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

/// `FILEID_INO64_GEN`, the type of FUSE's file handles.
const HANDLE_TYPE: u32 = 0x81;

/// Makes a call. The reply replaces the start of the argument.
pub(crate) fn call(fd: BorrowedFd<'_>, argument: &mut [u8; IOCTL_BYTES]) -> Result<()> {
    // SAFETY: the number declares an argument of this size, which holds no pointers.
    unsafe { ioctl(fd, Updater::<IOCTL, [u8; IOCTL_BYTES]>::new(argument)) }
}

/// Opens an inode of the file system that `mount` is in.
pub(crate) fn open_by_number(mount: BorrowedFd<'_>, ino: Ino, flags: OFlags) -> Result<OwnedFd> {
    // `struct file_handle`: the length and type, and then the inode and its generation.
    let mut handle = [12, HANDLE_TYPE, (ino.0 >> 32) as u32, ino.0 as u32, 0];
    let flags = (flags | OFlags::CLOEXEC).bits();
    // SAFETY: `handle` is a `struct file_handle` with the 12 bytes that it declares.
    let fd = unsafe {
        libc::syscall(libc::SYS_open_by_handle_at, mount.as_raw_fd(), handle.as_mut_ptr(), flags)
    };
    if fd < 0 {
        return Err(Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO));
    }
    // SAFETY: the call has returned a new descriptor, which nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}
