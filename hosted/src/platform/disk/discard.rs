//! Discards: `BLKDISCARD` on a block device, and a punched hole in a file.
//!
//! # Invariants
//!
//! * The call blocks until the device has completed the discard, as a write does.
#![expect(unsafe_code, reason = "no library wraps this ioctl")]

use outrider_hal::{BLOCK_BYTES, BlockNo};
use rustix::fs::{FallocateFlags, FileType, fallocate, fstat};
use rustix::io::{Errno, retry_on_intr};
use rustix::ioctl::{Opcode, Setter, ioctl, opcode};
use std::fs::File;
use std::io;

const BLKDISCARD: Opcode = opcode::none(0x12, 119);

/// Discards `count` blocks, from `first` on.
///
/// # Errors
///
/// [`io::ErrorKind::Unsupported`] if the device cannot discard, or the error of the request.
pub fn discard(file: &File, first: BlockNo, count: u64) -> io::Result<()> {
    let [at, len] = [first.0, count].map(|blocks| blocks * BLOCK_BYTES as u64);
    let done = retry_on_intr(|| match FileType::from_raw_mode(fstat(file)?.st_mode) {
        // SAFETY: the request reads two 64-bit numbers, an offset and a length.
        FileType::BlockDevice => unsafe {
            ioctl(file, Setter::<BLKDISCARD, [u64; 2]>::new([at, len]))
        },
        _ => fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at, len),
    });
    done.map_err(|errno| match errno {
        Errno::OPNOTSUPP | Errno::NOTTY => io::ErrorKind::Unsupported.into(),
        _ => errno.into(),
    })
}
