//! The marker in block 0, which shows other programs that the device is in use.
//!
//! It is a protective MBR like the one that precedes a GPT: a single partition of type 0xee that
//! spans the device, for which no operating system creates a partition device. blkid and wipefs
//! report it, other file systems' mkfs programs ask before overwriting it, and no tool mistakes it
//! for a file system. A volume without the marker is equally valid.
//!
//! A BIOS runs any sector that has the MBR signature, so the marker begins with [`BOOT_CODE`]. A
//! volume that was made before version 0.4 has zeros there.

use super::Block;

/// The instruction `INT 18h`, which makes a BIOS try its next boot device.
pub const BOOT_CODE: [u8; 2] = [0xcd, 0x18];
/// Offset of the first partition entry.
pub const ENTRY: usize = 446;
/// The partition entry: not bootable; CHS start at the second sector; type 0xee; CHS end saturated;
/// LBA start 1; sector count saturated.
pub const WHOLE_DEVICE: [u8; 16] =
    [0, 0, 2, 0, 0xee, 0xff, 0xff, 0xff, 1, 0, 0, 0, 0xff, 0xff, 0xff, 0xff];
/// Offset of the MBR signature.
const SIGNATURE: usize = 510;

/// The complete marker sector.
pub const SECTOR: [u8; 512] = {
    let mut sector = [0; 512];
    let (_, table) = sector.split_at_mut(ENTRY);
    table.split_at_mut(WHOLE_DEVICE.len()).0.copy_from_slice(&WHOLE_DEVICE);
    [sector[0], sector[1]] = BOOT_CODE;
    (sector[SIGNATURE], sector[SIGNATURE + 1]) = (0x55, 0xaa);
    sector
};

/// Writes the marker into a zeroed block.
pub fn emit(block: &mut Block) {
    block.0[..SECTOR.len()].copy_from_slice(&SECTOR);
}

/// Whether a block begins with the marker, with or without its boot code.
#[must_use]
pub fn is_in(block: &Block) -> bool {
    let (code, rest) = block.0.split_at(BOOT_CODE.len());
    (code == BOOT_CODE || code == [0; 2]) && rest.starts_with(&SECTOR[BOOT_CODE.len()..])
}

/// Whether `start`, the beginning of a device, has an MBR with a real partition: one whose type and
/// size are both nonzero and both differ from the marker's.
#[must_use]
pub fn has_partitions(start: &[u8]) -> bool {
    let is_real = |entry: &[u8]| {
        let (kind, size) = (entry[4], &entry[12..]);
        kind != 0 && kind != WHOLE_DEVICE[4] && size != [0; 4] && size != &WHOLE_DEVICE[12..]
    };
    start.get(SIGNATURE..SECTOR.len()) == Some(&SECTOR[SIGNATURE..])
        && start[ENTRY..SIGNATURE].chunks(WHOLE_DEVICE.len()).any(is_real)
}
