//! What the first block says to programs that don't know volumes: that something is here.
//!
//! It is a protective MBR, as stands before a GPT: one partition of type 0xee over the whole
//! device, of which no system makes a device. blkid and wipefs show it, mkfs of others asks because
//! of it, and nobody takes it for a file system. Volumes without it are as good.
//!
//! What this module deliberately doesn't know: the volume.

use super::Block;

/// Where the first partition's entry stands.
pub const ENTRY: usize = 446;
/// Not bootable; from the second sector on, as cylinder, head and sector; type 0xee; to a sector
/// that can't be said so; from sector 1 on, and so many sectors that they can't be said either.
pub const WHOLE_DEVICE: [u8; 16] =
    [0, 0, 2, 0, 0xee, 0xff, 0xff, 0xff, 1, 0, 0, 0, 0xff, 0xff, 0xff, 0xff];
/// Where the signature of an MBR stands.
const SIGNATURE: usize = 510;

/// The whole of it.
pub const SECTOR: [u8; 512] = {
    let mut sector = [0; 512];
    let (_, table) = sector.split_at_mut(ENTRY);
    table.split_at_mut(WHOLE_DEVICE.len()).0.copy_from_slice(&WHOLE_DEVICE);
    (sector[SIGNATURE], sector[SIGNATURE + 1]) = (0x55, 0xaa);
    sector
};

/// Writes it into a block that is zero.
pub fn emit(block: &mut Block) {
    block.0[..SECTOR.len()].copy_from_slice(&SECTOR);
}

/// Whether a device that begins so has an MBR with a partition that is not the marker's: one with
/// a type and a size, both of its own.
#[must_use]
pub fn has_partitions(start: &[u8]) -> bool {
    let is_own = |entry: &[u8]| {
        let (kind, size) = (entry[4], &entry[12..]);
        kind != 0 && kind != WHOLE_DEVICE[4] && size != [0; 4] && size != &WHOLE_DEVICE[12..]
    };
    start.get(SIGNATURE..SECTOR.len()) == Some(&SECTOR[SIGNATURE..])
        && start[ENTRY..SIGNATURE].chunks(WHOLE_DEVICE.len()).any(is_own)
}
