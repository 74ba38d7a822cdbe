//! Detection of existing data on a device, before mkfs overwrites it.
//!
//! Formats are recognized by their magic numbers only. The offsets come from the formats' own
//! documentation and from blkid.
//!
//! # Invariants
//!
//! * Any non-zero byte in the first MiB counts as data, whether or not its format is known.
//! * Only mkfs looks for [distant labels](find_distant). On a volume, those places may hold a
//!   user's file or what an earlier format has left.

use outrider_core::format::{BLOCK_BYTES, head, marker};
use outrider_hal::{Block, BlockNo};

/// A format's magic number and its offset.
struct Magic {
    name: &'static str,
    offset: usize,
    bytes: &'static [u8],
}

const fn magic(name: &'static str, offset: usize, bytes: &'static [u8]) -> Magic {
    Magic { name, offset, bytes }
}

const OURS: &str = "an Outrider volume";
const UNKNOWN: &str = "data (its first MiB is not zero)";
/// The description of a device that has only a volume's [`marker`] left.
pub(crate) const REST: &str = "the remains of an Outrider volume";

/// The formats that are recognized in addition to the labels of [`head`].
const MAGICS: &[Magic] = &[
    magic(OURS, 0x10020, b"Outrider volume\n"),
    magic("a btrfs file system", 0x10040, b"_BHRfS_M"),
    magic("a GFS2 file system", 0x10000, &[0x01, 0x16, 0x19, 0x70]),
    magic("an OCFS2 file system", 0x2000, b"OCFSV2"),
    magic("an LVM physical volume", 512, b"LABELONE"),
    magic("an ISO 9660 file system", 0x8001, b"CD001"),
    magic(REST, marker::ENTRY, &marker::WHOLE_DEVICE),
    magic("an MBR partition table or boot sector", 510, &[0x55, 0xaa]),
];

/// Bytes at the start that must be zero.
pub(crate) const START_BYTES: usize = 1 << 20;
/// The backup partition tables and super blocks in the last block.
const END_MAGICS: &[Magic] = &[
    magic(OURS, 32, b"Outrider volume\n"),
    magic("a GPT partition table", 4096 - 512, b"EFI PART"),
];

const RAID: &str = "a member of a RAID array";
/// The labels after the first MiB. Each begins a block.
const LATE_MAGICS: &[Magic] = &[
    magic("a VMFS volume", 1 << 20, &0xc001_d00d_u32.to_le_bytes()),
    magic("a VMFS file system", 2 << 20, &0x2fab_f15e_u32.to_le_bytes()),
    magic("a LUKS volume", 1 << 20, b"SKUL\xba\xbe"),
    magic("a LUKS volume", 2 << 20, b"SKUL\xba\xbe"),
    magic("a LUKS volume", 4 << 20, b"SKUL\xba\xbe"),
];
/// The blocks at the end that are searched for [`TAIL_MAGICS`].
const TAIL_BLOCKS: u64 = 512;
/// The labels whose sector depends on their version and the device's size, by their offset in it.
const TAIL_MAGICS: &[Magic] = &[
    magic(RAID, 0, &0xa92b_4efc_u32.to_le_bytes()), // md 0.90 and 1.0
    magic(RAID, 0, &0xa92b_4efc_u32.to_be_bytes()),
    magic(RAID, 0, &0xde11_de11_u32.to_be_bytes()), // DDF
    magic(RAID, 0, &0x5a78_16f3_u32.to_le_bytes()), // HighPoint
    magic(RAID, 0, b"Intel Raid ISM Cfg Sig. "),
    magic(RAID, 0, b"Promise Technology, Inc."),
    magic(RAID, 0, b"NVIDIA"),
    magic(RAID, 0, b"$XIDE$"), // LSI
    magic(RAID, 256, b"DPTM"), // Adaptec
    magic("a DRBD device", 60, &0x8374_026b_u32.to_be_bytes()),
    magic("a DRBD device", 60, &0x8374_026c_u32.to_be_bytes()),
    magic("a DRBD device", 60, &0x8374_026d_u32.to_be_bytes()),
    magic("a member of a ZFS pool", 0, &0x00ba_b10c_u64.to_le_bytes()),
    magic("a member of a ZFS pool", 0, &0x00ba_b10c_u64.to_be_bytes()),
];

fn named(magics: &[Magic], bytes: &[u8]) -> Option<&'static str> {
    let matches = |magic: &&Magic| {
        bytes.get(magic.offset..).is_some_and(|rest| rest.starts_with(magic.bytes))
    };
    magics.iter().find(matches).map(|magic| magic.name)
}

/// Describes the contents of a device by its first [`START_BYTES`] and its last block; `None` if it
/// is empty.
pub(crate) fn find(start: &[u8], end: &[u8]) -> Option<&'static str> {
    let mut blocks = head::HEAD_BLKNOS.into_iter().zip(start.chunks(BLOCK_BYTES));
    let label = blocks.find_map(|(blkno, block)| head::label(blkno, block));
    let has_data = start.iter().any(|byte| *byte != 0);
    label
        .or_else(|| named(MAGICS, start))
        .or(named(END_MAGICS, end))
        .or(has_data.then_some(UNKNOWN))
}

/// Describes a device of this many blocks by the labels that [`find`] does not see. `read` fills
/// blocks from a block number on.
pub(crate) fn find_distant<E>(
    blocks: u64,
    read: impl Fn(BlockNo, &mut [Block]) -> Result<(), E>,
) -> Result<Option<&'static str>, E> {
    let mut some = vec![Block::ZERO; blocks.min(TAIL_BLOCKS) as usize];
    for magic in LATE_MAGICS {
        let blkno = (magic.offset / BLOCK_BYTES) as u64;
        if blkno < blocks {
            read(BlockNo(blkno), &mut some[..1])?;
            if some[0].0.starts_with(magic.bytes) {
                return Ok(Some(magic.name));
            }
        }
    }
    read(BlockNo(blocks.saturating_sub(TAIL_BLOCKS)), &mut some)?;
    let mut sectors = some.iter().flat_map(|block| block.0.chunks(512));
    Ok(sectors.find_map(|sector| named(TAIL_MAGICS, sector)))
}

/// Whether a result of [`find`] is a volume or a part of one.
pub(crate) fn is_ours(what: &str) -> bool {
    [OURS, REST].contains(&what)
}

/// Whether a result of [`find`] is a known foreign format.
pub(crate) fn is_foreign(what: &str) -> bool {
    !is_ours(what) && what != UNKNOWN
}

#[cfg(test)]
mod tests {
    use super::{END_MAGICS, MAGICS, START_BYTES, find};

    const SIZE: u64 = 4 << 20;

    fn found(at: u64, bytes: &[u8]) -> Option<&'static str> {
        let mut device = vec![0; SIZE as usize];
        device[at as usize..][..bytes.len()].copy_from_slice(bytes);
        find(&device[..START_BYTES], &device[SIZE as usize - 4096..])
    }

    #[test]
    fn every_magic_is_detected_at_its_offset() {
        for magic in MAGICS {
            assert_eq!(found(magic.offset as u64, magic.bytes), Some(magic.name));
        }
        for magic in END_MAGICS {
            let at = SIZE - 4096 + magic.offset as u64;
            assert_eq!(found(at, magic.bytes), Some(magic.name));
        }
    }

    #[test]
    fn only_first_mib_must_be_zero() {
        assert!(found((1 << 20) - 1, b"x").unwrap().starts_with("data"));
        assert_eq!(found(1 << 20, b"x"), None);
        assert_eq!(found(0, &[0; 16]), None);
        assert_eq!(find(&[], &[]), None);
    }
}
