//! Detection of foreign labels in the *head*: the first blocks of the device, which no node writes.
//! LVM, md, swap and partition tables put their labels there and leave the super block intact.
//!
//! # Invariants
//!
//! * The device counts as reused if its head has a known [`label`], so even a restarted node does
//!   not use it again.
//! * It also counts as reused if a head block that this node saw blank (`was_blank`) is no longer
//!   blank. Earlier contents that are not a known label, such as boot code, are ignored.
//! * Neither the [marker], nor its removal, nor a few flipped bits count as reuse.
//!
//! Foreign formats are recognized by magic number only. The offsets come from each format's
//! documentation and from blkid.

use super::block::{Magic, header};
use super::{BLOCK_BYTES, Block, BlockNo, marker};
use crate::mutant;

/// The blocks of the head.
pub const HEAD_BLKNOS: [BlockNo; 2] = [BlockNo(0), BlockNo(1)];

/// Maximum number of unexpected nonzero bytes in a block that still counts as blank.
const ROT_BYTES_MAX: usize = 4;

/// Description, device byte offset and magic number of each foreign format. wipefs(8) erases all of
/// them.
const LABELS: &[(&str, usize, &[u8])] = &[
    ("an ext2, ext3 or ext4 file system", 0x438, &[0x53, 0xef]),
    ("an XFS file system", 0, b"XFSB"),
    ("an F2FS file system", 0x400, &[0x10, 0x20, 0xf5, 0xf2]),
    ("an OCFS2 file system", 0x1000, b"OCFSV2"),
    ("a bcachefs or bcache device", 0x1018, &[0xc6, 0x85, 0x73, 0xf6]),
    ("a Ceph device", 0, b"bluestore block device"),
    ("swap space", 4096 - 10, b"SWAPSPACE2"),
    ("swap space", 4096 - 10, b"SWAP-SPACE"),
    ("an LVM physical volume", 24, b"LVM2 001"),
    ("an LVM physical volume", 512 + 24, b"LVM2 001"),
    ("an LVM physical volume", 1024 + 24, b"LVM2 001"),
    ("an LVM physical volume", 1536 + 24, b"LVM2 001"),
    ("a LUKS volume", 0, b"LUKS\xba\xbe"),
    ("a RAID member", 0x1000, &[0xfc, 0x4e, 0x2b, 0xa9]),
    ("a RAID member", 0, &[0xfc, 0x4e, 0x2b, 0xa9]),
    ("an NTFS file system", 3, b"NTFS    "),
    ("an exFAT file system", 3, b"EXFAT   "),
    ("a FAT file system", 0x36, b"FAT1"),
    ("a FAT file system", 0x52, b"FAT32   "),
    ("a GPT partition table", 512, b"EFI PART"),
    ("a GPT partition table", 4096, b"EFI PART"),
];

/// Describes the foreign format whose label is in this head block, if there is one.
#[must_use]
pub fn label(blkno: BlockNo, block: &[u8]) -> Option<&'static str> {
    let matches_at = |offset: usize, magic: &[u8]| {
        let rest =
            offset.checked_sub(blkno.0 as usize * BLOCK_BYTES).and_then(|at| block.get(at..));
        rest.is_some_and(|rest| rest.starts_with(magic))
    };
    let known = LABELS.iter().find(|(_, offset, magic)| matches_at(*offset, magic));
    let is_table = blkno == HEAD_BLKNOS[0] && marker::has_partitions(block);
    known.map(|(name, ..)| *name).or(is_table.then_some("an MBR partition table"))
}

/// The kind of a block that has the header of a quorum block or a root with this address. Such a
/// block shows that the device held a volume, even if both super blocks are lost.
#[must_use]
pub fn remnant(blkno: BlockNo, block: &Block) -> Option<Magic> {
    let header = header(block);
    let kind = [Magic::Quorum, Magic::Root].into_iter().find(|it| *it as u32 == header.magic.get());
    kind.filter(|_| header.blkno.get() == blkno.0)
}

/// The head blocks that a node has seen blank.
#[derive(Debug, Clone, Copy, Default)]
pub struct Head {
    was_blank: [bool; HEAD_BLKNOS.len()],
}

impl Head {
    /// Records a read of one of the [`HEAD_BLKNOS`] and returns whether it shows that the device
    /// has been reused.
    pub fn shows_reuse(&mut self, blkno: BlockNo, block: &Block) -> bool {
        let (sector, rest) = block.0.split_at(marker::SECTOR.len());
        let unexpected =
            sector.iter().zip(marker::SECTOR).filter(|(is, ours)| ![0, *ours].contains(is));
        // Fast path: the block is read often and is almost always zero.
        let rest = if rest == &Block::ZERO.0[sector.len()..] { &[] } else { rest };
        let is_blank =
            unexpected.count() + rest.iter().filter(|is| **is != 0).count() <= ROT_BYTES_MAX;
        let was_blank = &mut self.was_blank[blkno.0 as usize];
        *was_blank |= is_blank;
        mutant!(HeadIgnored => return false);
        *was_blank && !is_blank || label(blkno, &block.0).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marked() -> Block {
        let mut block = Block::ZERO;
        marker::emit(&mut block);
        block
    }

    #[test]
    fn known_label_is_detected_on_first_read() {
        for (name, offset, magic) in LABELS {
            let (blkno, mut block) = (HEAD_BLKNOS[offset / BLOCK_BYTES], Block::ZERO);
            block.0[offset % BLOCK_BYTES..][..magic.len()].copy_from_slice(magic);
            assert_eq!(label(blkno, &block.0), Some(*name));
            assert!(Head::default().shows_reuse(blkno, &block));
        }
    }

    #[test]
    fn unknown_data_is_detected_only_after_blank_read() {
        let (mut head, unknown) = (Head::default(), Block([0x5a; BLOCK_BYTES]));
        let seen = [&unknown, &marked(), &Block::ZERO, &unknown, &unknown];
        let taken = seen.map(|block| head.shows_reuse(BlockNo(0), block));
        assert_eq!(taken, [false, false, false, true, true]);
    }

    #[test]
    fn flipped_bit_does_not_count_as_reuse() {
        let mut head = Head::default();
        for bit in 0..8 * 600 {
            let mut block = marked();
            block.0[bit / 8] ^= 1 << (bit % 8);
            assert!(!head.shows_reuse(BlockNo(0), &block), "bit {bit}");
        }
    }
}
