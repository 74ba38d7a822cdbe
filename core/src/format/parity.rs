//! The parity block of a run: the XOR of the run's item blocks, as in RAID 4.
//!
//! The *contents* of a block are the `count` of its header and all bytes after the header. The
//! other header fields follow from the block's position, so they are not covered.
//!
//! ```text
//!   to write:    zeroed block + every item block            --> seal
//!   to recover:  parity block + every other item block      --> reconstruct
//!   to check:    parity block + every item block            --> is_zero
//! ```
//!
//! # Invariants
//!
//! * The XOR of the contents of a [`Stripe`]'s item blocks and its parity block is zero.
//! * Only verified blocks may be passed to [`accumulate`]. [`reconstruct`] computes a new checksum,
//!   so it cannot detect that an input was corrupt.

use super::block::{self, BlockHeader, ExpectedHeader, Magic, Volume};
use super::run::{Items, RunBlock, RunHeader, SEGMENT_BLOCKS};
use super::{Block, BlockNo, RunId};
use crate::error::Corruption;
use crate::record;
use zerocopy::FromBytes;
use zerocopy::little_endian::{U16, U32};

/// Maximum number of item blocks in a run that has a parity block instead of an index block.
pub const UNINDEXED_BLOCKS_MAX: u16 = 8;

record! {
    /// First bytes of a parity block.
    pub struct ParityHeader [40] {
        /// `magic` is `ORrp`, `seq` the run ID.
        header: BlockHeader,
        /// Position of this block within the run.
        index: U32,
        /// The XOR of the item blocks' `count` fields.
        count: U16,
        /// Number of item blocks in the run.
        item_blocks: U16,
    }
}

const _: () = assert!(
    size_of::<ParityHeader>() == size_of::<RunHeader>()
        && core::mem::offset_of!(ParityHeader, count) == core::mem::offset_of!(RunHeader, count)
);

/// The item blocks of a run and the parity block that protects them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stripe {
    /// The run.
    pub run: RunId,
    /// The run's first block.
    pub start: BlockNo,
    /// Number of item blocks.
    pub item_blocks: u16,
    /// Position of the parity block within the run.
    pub parity_index: u16,
}

impl Stripe {
    /// An item block.
    #[must_use]
    pub fn items(&self, nth: u16) -> RunBlock {
        assert!(nth < self.item_blocks);
        self.at(nth)
    }

    /// The parity block.
    #[must_use]
    pub fn parity(&self) -> RunBlock {
        self.at(self.parity_index)
    }

    fn at(&self, index: u16) -> RunBlock {
        RunBlock { blkno: self.start.plus(index.into()), run: self.run, index: index.into() }
    }
}

fn header(block: &Block) -> &ParityHeader {
    ParityHeader::ref_from_prefix(&block.0).expect("a block is larger than its header").0
}

fn header_mut(block: &mut Block) -> &mut ParityHeader {
    ParityHeader::mut_from_prefix(&mut block.0).expect("a block is larger than its header").0
}

/// Adds the contents of a verified item or parity block to `sum` with XOR.
pub fn accumulate(sum: &mut Block, block: &Block) {
    let count = header(sum).count.get() ^ header(block).count.get();
    header_mut(sum).count = count.into();
    let (sum, _) = sum.0[size_of::<ParityHeader>()..].as_chunks_mut::<8>();
    let (block, _) = block.0[size_of::<ParityHeader>()..].as_chunks::<8>();
    for (sum, word) in sum.iter_mut().zip(block) {
        *sum = (u64::from_ne_bytes(*sum) ^ u64::from_ne_bytes(*word)).to_ne_bytes();
    }
}

/// Whether the contents of `sum` are zero.
#[must_use]
pub fn is_zero(sum: &Block) -> bool {
    header(sum).count.get() == 0 && sum.0[size_of::<ParityHeader>()..].iter().all(|byte| *byte == 0)
}

/// Turns the sum of all item blocks of `stripe` into its parity block.
pub fn seal(sum: &mut Block, volume: &Volume, stripe: &Stripe) {
    let at = stripe.parity();
    let header = header_mut(sum);
    (header.index, header.item_blocks) = (at.index.into(), stripe.item_blocks.into());
    block::seal(sum, volume, Magic::RunParity, at.blkno, at.run.0);
}

/// Verifies a parity block, and returns the stripe that it describes.
pub fn open(block: &Block, volume: &Volume, at: &RunBlock) -> Result<Stripe, Corruption> {
    let expected = ExpectedHeader { magic: Magic::RunParity, blkno: at.blkno, seq: Some(at.run.0) };
    block::open(block, volume, &expected)?;
    if header(block).index.get() != at.index {
        return Err(Corruption::Misdirected);
    }
    let (index, item_blocks) = (u64::from(at.index), header(block).item_blocks.get());
    if index >= SEGMENT_BLOCKS || index > at.blkno.0 || !(1..=index).contains(&item_blocks.into()) {
        return Err(Corruption::Bounds);
    }
    let start = BlockNo(at.blkno.0 - index);
    Ok(Stripe { run: at.run, start, item_blocks, parity_index: index as u16 })
}

/// Verifies that `block` is the parity block of `stripe`.
pub fn verify(block: &Block, volume: &Volume, stripe: &Stripe) -> Result<(), Corruption> {
    match open(block, volume, &stripe.parity())? == *stripe {
        true => Ok(()),
        false => Err(Corruption::Mismatch),
    }
}

/// Turns the sum of the parity block and all other item blocks into the item block `at`, sealed as
/// it was written. Fails if the result is not a valid item block.
pub fn reconstruct(sum: &mut Block, volume: &Volume, at: &RunBlock) -> Result<(), Corruption> {
    let (header, _) =
        RunHeader::mut_from_prefix(&mut sum.0).expect("a block is larger than its header");
    (header.index, header.reserved) = (at.index.into(), 0.into());
    block::seal(sum, volume, Magic::RunItems, at.blkno, at.run.0);
    Items::open(sum, volume, at).map(drop)
}
