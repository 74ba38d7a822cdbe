//! The size of a device, and the unit in which it frees space.
//!
//! # Invariants
//!
//! * Measuring takes no lock of the device's inode, because a server measures before it renews its
//!   lease. A seek to the end takes that lock, which a discard holds until it has completed.
#![expect(unsafe_code, reason = "no library wraps this ioctl")]

use outrider_core::client::node::DiscardUnit;
use outrider_hal::BLOCK_BYTES;
use rustix::fs::{major, minor};
use rustix::ioctl::{Getter, Opcode, ioctl, opcode};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

const BLKGETSIZE64: Opcode = opcode::read::<usize>(0x12, 114);

/// Size of an open file or block device in whole blocks.
pub fn count_blocks(file: &File) -> io::Result<u64> {
    let found = file.metadata()?;
    let bytes = match found.file_type().is_block_device() {
        // SAFETY: the request writes one 64-bit number, whatever size its opcode names.
        true => unsafe { ioctl(file, Getter::<BLKGETSIZE64, u64>::new()) }?,
        false => found.len(),
    };
    Ok(bytes / BLOCK_BYTES as u64)
}

/// The discard unit of a block device, as sysfs shows it. A file, and a device that sysfs does not
/// show, count as freeing single blocks.
#[must_use]
pub fn discard_unit(path: &Path) -> DiscardUnit {
    let shown = || {
        let device = path.metadata().ok().filter(|it| it.file_type().is_block_device())?.rdev();
        let dir = format!("/sys/dev/block/{}:{}", major(device), minor(device));
        let number = |name| fs::read_to_string(format!("{dir}/{name}")).ok()?.trim().parse().ok();
        // A partition has the queue of its disk.
        let granularity =
            number("queue/discard_granularity").or_else(|| number("../queue/discard_granularity"));
        Some(DiscardUnit::of_bytes(granularity?, number("discard_alignment")?))
    };
    shown().unwrap_or(DiscardUnit::BLOCK)
}
