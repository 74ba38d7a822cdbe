//! A second channel to a FUSE connection.
//!
//! A request belongs to the open file from which it was read. When that is closed, the kernel fails
//! the request, and the connection lives on through its other open files.
#![expect(unsafe_code, reason = "FUSE_DEV_IOC_CLONE has no safe wrapper")]

use rustix::fd::{AsRawFd, OwnedFd};
use rustix::fs::{Mode, OFlags};
use rustix::ioctl::{Opcode, Setter, ioctl, opcode};
use std::io;

const FUSE_DEV_IOC_CLONE: Opcode = opcode::read::<u32>(229, 0);

/// Opens `/dev/fuse` again, for the same connection.
pub(super) fn clone_channel(connection: &OwnedFd) -> io::Result<OwnedFd> {
    let channel = rustix::fs::open("/dev/fuse", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    let number = connection.as_raw_fd().cast_unsigned();
    // SAFETY: despite its direction bits, this request only reads a `u32` from its argument.
    unsafe { ioctl(&channel, Setter::<FUSE_DEV_IOC_CLONE, u32>::new(number))? };
    Ok(channel)
}
