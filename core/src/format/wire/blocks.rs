//! Block frames: copies of metadata blocks that the leader sends ahead of a grant.
//!
//! ```text
//!   block frame := FrameHeader with only FLAG_BLOCKS, then one or more blocks
//!   block       := PackedHeader, then the block's nonzero 8-byte words
//! ```
//!
//! Such a frame is not a message. It has no sequence number, and is neither acknowledged nor
//! resent.

use super::{FrameHeader, Malformed, take};
use crate::format::{BLOCK_BYTES, Block, BlockNo};
use crate::record;
use zerocopy::IntoBytes;
use zerocopy::little_endian::U64;

/// In [`FrameHeader::flags`]: the frame holds blocks. All other fields are zero.
pub const FLAG_BLOCKS: u8 = 2;

/// The header of every block frame.
pub const HEADER: FrameHeader = FrameHeader { flags: FLAG_BLOCKS, ..FrameHeader::IDLE };

const WORD_BYTES: usize = 8;
const _: () = assert!(BLOCK_BYTES == 64 * 8 * WORD_BYTES);

record! {
    /// Precedes each block of a block frame.
    pub struct PackedHeader [72] {
        /// The address that references to the block name. The block may be the mirror of that.
        blkno: U64,
        /// Bit n of byte m is set if the block's 8-byte word 8m + n follows. The others are zero.
        words: [u8; 64],
    }
}

/// Writes a block to the start of `space`. Returns its length there, or `None` if it does not fit.
#[must_use]
pub fn pack(blkno: BlockNo, block: &Block, space: &mut [u8]) -> Option<usize> {
    let mut header = PackedHeader { blkno: blkno.0.into(), words: [0; 64] };
    let mut len = size_of::<PackedHeader>();
    for (index, word) in block.0.as_chunks::<WORD_BYTES>().0.iter().enumerate() {
        if *word != [0; WORD_BYTES] {
            header.words[index / 8] |= 1 << (index % 8);
            space.get_mut(len..len + WORD_BYTES)?.copy_from_slice(word);
            len += WORD_BYTES;
        }
    }
    header.write_to_prefix(space).ok()?;
    Some(len)
}

/// One block of a frame. Its contents are not verified.
#[derive(Debug, Clone, Copy)]
pub struct PackedBlock<'p> {
    header: &'p PackedHeader,
    words: &'p [u8],
}

impl<'p> PackedBlock<'p> {
    fn parse(bytes: &'p [u8]) -> Result<(PackedBlock<'p>, &'p [u8]), Malformed> {
        let (header, rest) = take::<PackedHeader>(bytes)?;
        let count: u32 = header.words.iter().map(|bits| bits.count_ones()).sum();
        let (words, rest) =
            rest.split_at_checked(count as usize * WORD_BYTES).ok_or(Malformed::Length)?;
        Ok((PackedBlock { header, words }, rest))
    }

    /// The address that references to the block name.
    #[must_use]
    pub fn blkno(&self) -> BlockNo {
        BlockNo(self.header.blkno.get())
    }

    /// Overwrites `block` with the contents.
    pub fn unpack(&self, block: &mut Block) {
        block.0.fill(0);
        let is_sent = |index: &usize| self.header.words[index / 8] >> (index % 8) & 1 != 0;
        let indices = (0..BLOCK_BYTES / WORD_BYTES).filter(is_sent);
        for (index, word) in indices.zip(self.words.as_chunks::<WORD_BYTES>().0) {
            block.0[index * WORD_BYTES..][..WORD_BYTES].copy_from_slice(word);
        }
    }
}

/// The blocks of a frame, whose lengths have been checked.
#[derive(Debug, Clone)]
pub struct PackedBlocks<'p>(&'p [u8]);

impl<'p> PackedBlocks<'p> {
    /// Parses the body of a record. `None` if it is not a block frame.
    pub fn parse(body: &'p [u8]) -> Result<Option<PackedBlocks<'p>>, Malformed> {
        let Some(payload) = body.strip_prefix(HEADER.as_bytes()) else { return Ok(None) };
        let mut rest = PackedBlock::parse(payload)?.1;
        while !rest.is_empty() {
            rest = PackedBlock::parse(rest)?.1;
        }
        Ok(Some(PackedBlocks(payload)))
    }
}

impl<'p> Iterator for PackedBlocks<'p> {
    type Item = PackedBlock<'p>;

    fn next(&mut self) -> Option<PackedBlock<'p>> {
        let (block, rest) = PackedBlock::parse(self.0).ok()?;
        self.0 = rest;
        Some(block)
    }
}

#[cfg(test)]
mod tests {
    use super::{Block, BlockNo, HEADER, IntoBytes, Malformed, PackedBlocks, pack};

    fn sparse() -> Block {
        let mut block = Block::ZERO;
        (block.0[0], block.0[79], block.0[4095]) = (1, 2, 3);
        block
    }

    #[test]
    fn packed_block_has_a_bitmap_and_its_nonzero_words() {
        let mut space = [0xff; 96];
        assert_eq!(pack(BlockNo(0x105), &sparse(), &mut space[..95]), None);
        assert_eq!(pack(BlockNo(0), &Block::ZERO, &mut space[..71]), None);
        assert_eq!(pack(BlockNo(0x105), &sparse(), &mut space), Some(96));
        let mut wanted = [0; 96];
        for (at, byte) in [(0, 5), (1, 1), (8, 1), (9, 2), (71, 0x80), (72, 1), (87, 2), (95, 3)] {
            wanted[at] = byte;
        }
        assert_eq!(space, wanted);
    }

    #[test]
    fn frame_yields_its_blocks_and_any_other_length_is_malformed() {
        let blocks = [sparse(), Block([7; 4096]), Block::ZERO];
        let (mut body, mut ends) = ([0; 8224], [0; 3]);
        body[..32].copy_from_slice(HEADER.as_bytes());
        let mut len = 32;
        for (index, block) in blocks.iter().enumerate() {
            len += pack(BlockNo(index as u64), block, &mut body[len..]).unwrap();
            ends[index] = len;
        }
        let parsed = PackedBlocks::parse(&body[..len]).unwrap().unwrap();
        assert_eq!(parsed.clone().count(), 3);
        for (index, packed) in parsed.enumerate() {
            let mut block = Block([0xee; 4096]);
            packed.unpack(&mut block);
            assert_eq!((packed.blkno(), block.0), (BlockNo(index as u64), blocks[index].0));
        }
        for cut in (32..len + 72).filter(|cut| !ends.contains(cut)) {
            assert_eq!(PackedBlocks::parse(&body[..cut]).err(), Some(Malformed::Length), "{cut}");
        }
        body[0] = 1;
        assert!(PackedBlocks::parse(&body[..len]).unwrap().is_none());
    }
}
