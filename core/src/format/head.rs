//! The first blocks of the device, which no node writes. LVM, md, swap and partition tables put
//! their labels there, and leave the super block as it is.
//!
//! # Invariants
//!
//! * A device is another's if its head bears a [`label`] that is known here. So a node that is
//!   started again doesn't take it back.
//! * It is another's too if a block of its head that a node has seen blank is written, whatever
//!   with. What stood there before, and is no label, means nothing: boot code, for instance.
//! * Neither the [marker], nor its loss, nor a few bits that rot take it away.
//!
//! What this module deliberately doesn't know: any format beyond its magic number. The places are
//! those of the formats' own documents, and of blkid.

use super::{BLOCK_BYTES, Block, BlockNo, marker};
use crate::mutant::{Mutant, is_active};

/// The blocks of the head.
pub const HEAD_BLKNOS: [BlockNo; 2] = [BlockNo(0), BlockNo(1)];

/// Bytes that aren't zero in a block that still counts as blank.
const ROT_BYTES_MAX: usize = 4;

/// What has which magic number at which byte of the device. Each is one that wipefs(8) erases.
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

/// What this block of the head says that the device holds, if it bears another's label.
#[must_use]
pub fn label(blkno: BlockNo, block: &[u8]) -> Option<&'static str> {
    let stands = |offset: usize, magic: &[u8]| {
        let rest =
            offset.checked_sub(blkno.0 as usize * BLOCK_BYTES).and_then(|at| block.get(at..));
        rest.is_some_and(|rest| rest.starts_with(magic))
    };
    let known = LABELS.iter().find(|(_, offset, magic)| stands(*offset, magic));
    let is_table = blkno == HEAD_BLKNOS[0] && marker::has_partitions(block);
    known.map(|(name, ..)| *name).or(is_table.then_some("an MBR partition table"))
}

/// What a node has seen of the head.
#[derive(Debug, Clone, Copy, Default)]
pub struct Head {
    was_blank: [bool; HEAD_BLKNOS.len()],
}

impl Head {
    /// Whether this reading of one of the [`HEAD_BLKNOS`] shows that the device is another's.
    pub fn shows_taken(&mut self, blkno: BlockNo, block: &Block) -> bool {
        let (sector, rest) = block.0.split_at(marker::SECTOR.len());
        let strange =
            sector.iter().zip(marker::SECTOR).filter(|(is, ours)| ![0, *ours].contains(is));
        // Compared as a whole first: it is read all the time, and zero.
        let rest = if rest == &Block::ZERO.0[sector.len()..] { &[] } else { rest };
        let is_blank =
            strange.count() + rest.iter().filter(|is| **is != 0).count() <= ROT_BYTES_MAX;
        let was_blank = &mut self.was_blank[blkno.0 as usize];
        *was_blank |= is_blank;
        let is_taken = *was_blank && !is_blank || label(blkno, &block.0).is_some();
        is_taken && !is_active(Mutant::HeadIgnored)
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
    fn a_label_takes_the_device_also_from_who_has_never_seen_it_blank() {
        for (name, offset, magic) in LABELS {
            let (blkno, mut block) = (HEAD_BLKNOS[offset / BLOCK_BYTES], Block::ZERO);
            block.0[offset % BLOCK_BYTES..][..magic.len()].copy_from_slice(magic);
            assert_eq!(label(blkno, &block.0), Some(*name));
            assert!(Head::default().shows_taken(blkno, &block));
        }
    }

    #[test]
    fn what_is_unknown_takes_it_only_if_it_is_new() {
        let (mut head, unknown) = (Head::default(), Block([0x5a; BLOCK_BYTES]));
        let seen = [&unknown, &marked(), &Block::ZERO, &unknown, &unknown];
        let taken = seen.map(|block| head.shows_taken(BlockNo(0), block));
        assert_eq!(taken, [false, false, false, true, true]);
    }

    #[test]
    fn no_bit_that_rots_takes_it() {
        let mut head = Head::default();
        for bit in 0..8 * 600 {
            let mut block = marked();
            block.0[bit / 8] ^= 1 << (bit % 8);
            assert!(!head.shows_taken(BlockNo(0), &block), "bit {bit}");
        }
    }
}
