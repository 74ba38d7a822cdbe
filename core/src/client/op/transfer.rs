//! Data transfers: byte ranges of a file, mapped to device blocks.

use crate::format::checksums::{Unit, block_sum};
use crate::format::extent::Extent;
use crate::format::key::FileBlock;
use crate::format::{BLOCK_BYTES, BlockNo, Ino};
use crate::lock::client::epochs::Epochs;
use crate::mutant;
use core::ops::Range;
use heapless::Vec;
use outrider_hal::IoError;

/// Maximum number of ranges in one [`Transfer`]. The rest goes into the next one.
pub const IO_RANGES_MAX: usize = 16;

/// The most bytes that the transfers of one request span: the longest read, in whole units.
pub const SUMMED_BYTES_MAX: usize = super::IO_BYTES_MAX as usize + Unit::Large.bytes() as usize;

/// One [sum](block_sum) for each block of a transfer, of the bytes that it has transferred there.
pub type BlockSums = Vec<u32, { SUMMED_BYTES_MAX / BLOCK_BYTES }>;

/// A read or write of file data for the platform to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transfer {
    /// The file whose data it is.
    pub ino: Ino,
    /// What it does.
    pub direction: Direction,
    /// Contiguous ranges, in file order.
    pub ranges: Vec<IoRange, IO_RANGES_MAX, u8>,
    /// The lock epochs by which the platform may cache the blocks and use cached ones, if any.
    pub epochs: Option<Epochs>,
    /// It is a read that no cached copy may serve or outlast. The platform reads the device, drops
    /// its copies of those blocks, and then caches the new ones if there are `epochs`.
    pub drops_copies: bool,
    /// It is a write that ends past the end of the file.
    pub extends: bool,
    /// The size of the file before the transfer.
    pub file_bytes: u64,
    /// The file's unit, if the transfer must end with [`Summed`](super::Resume::Summed). Such a
    /// read covers whole units, so it can begin before its request and end after it.
    pub sums: Option<Unit>,
    /// For a read of one unit: some of its bytes, by their offsets in it. The [sums](Self::sum)
    /// then end with the checksum of only those.
    pub singled_out: Option<Range<u32>>,
    /// For a write or a zeroing that is redirected from shared blocks: the data around its only
    /// range. Such a transfer never uses write-behind.
    pub copy: Option<BlockCopy>,
    /// For a write or a zeroing: what is known of the blocks that it changes in part. The platform
    /// merges only old contents that it [accepts](Self::accepts_old).
    pub old_sums: Vec<OldSum, 2, u8>,
    /// It overwrites listed bad data, which may fail after a crash unless a sync has followed.
    pub heals: bool,
    /// The platform sets this once it may have written a part of it.
    pub may_have_begun: bool,
}

/// The sum that the old contents of a block must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
// Without padding, like a range.
#[repr(Rust, packed(2))]
pub struct OldSum {
    /// The block that has those contents.
    pub blkno: BlockNo,
    /// The number of its bytes that belong to the file.
    pub len: u16,
    /// The [sum](block_sum) of those.
    pub sum: u32,
}

/// The new blocks of a redirected write. The transfer writes all of them, and takes each byte
/// outside its range from the old blocks, as a read would return it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockCopy {
    /// The first of the old blocks.
    pub from: BlockNo,
    /// The new blocks, which are those that the range touches.
    pub to: Extent,
}

impl Transfer {
    /// A transfer of these ranges of a file of this size, without any of the optional parts.
    #[must_use]
    pub fn new(
        ino: Ino,
        file_bytes: u64,
        direction: Direction,
        ranges: Vec<IoRange, IO_RANGES_MAX, u8>,
    ) -> Transfer {
        Transfer {
            ino,
            direction,
            ranges,
            epochs: None,
            drops_copies: false,
            extends: false,
            file_bytes,
            sums: None,
            singled_out: None,
            copy: None,
            old_sums: Vec::new(),
            heals: false,
            may_have_begun: false,
        }
    }

    /// The error with which it ends if it accepts no copy of a block's old contents.
    #[must_use]
    pub fn refusal(&self) -> IoError {
        if self.may_have_begun { IoError::Device } else { IoError::Mismatch }
    }

    /// Whether a write may merge its data into this copy of a whole block. If a cached copy is
    /// refused, the platform drops it and reads the device. If two such reads are refused, the
    /// transfer fails without writing that block.
    #[must_use]
    pub fn accepts_old(&self, blkno: BlockNo, block: &[u8]) -> bool {
        mutant!(OldBytesUnverified => return true);
        let known = self.old_sums.iter().find(|old| { old.blkno } == blkno);
        known.is_none_or(|old| block_sum(0, &block[..usize::from(old.len)]) == old.sum)
    }

    /// The sums of its data, which begins at file offset `base`. Nothing but the mount may be able
    /// to change that memory. `None` if the data is too short.
    #[must_use]
    pub fn sum(&self, base: u64, data: &[u8]) -> Option<BlockSums> {
        let bytes_at =
            |at: u64, len: u32| data.get(at.checked_sub(base)? as usize..)?.get(..len as usize);
        let mut sums = BlockSums::new();
        for range in &self.ranges {
            push_sums(&mut sums, range.at, bytes_at(range.at, range.len)?)?;
        }

        if let Some((unit, part)) = self.sums.zip(self.singled_out.as_ref()) {
            let at = self.ranges.first()?.at + u64::from(part.start);
            let mut of_part = BlockSums::new();
            push_sums(&mut of_part, at, bytes_at(at, part.end - part.start)?)?;
            let first = FileBlock(at / BLOCK_BYTES as u64);
            sums.push(unit.combine(at / unit.bytes(), first, &of_part)).ok()?;
        }
        Some(sums)
    }

    /// Whether it zeroes, copies, or writes to [unwritten](Place::Unwritten) blocks or past the end
    /// of the file. What the device held there before must never be read.
    #[must_use]
    pub fn is_initializing(&self) -> bool {
        mutant!(LostZeroingCommitted if self.direction == Direction::Zero => return false);
        mutant!(RedirectNotInitializing if self.copy.is_some() => return false);
        let is_unwritten = |range: &IoRange| matches!(range.place, Place::Unwritten(_));
        match self.direction {
            Direction::Read | Direction::Sum => false,
            Direction::Write => {
                self.extends || self.copy.is_some() || self.ranges.iter().any(is_unwritten)
            }
            Direction::Zero => true,
        }
    }
}

/// Appends the sum of each block of these bytes, which are at this offset of their file.
fn push_sums(sums: &mut BlockSums, at: u64, bytes: &[u8]) -> Option<()> {
    let within = (at % BLOCK_BYTES as u64) as usize;
    let (head, rest) = bytes.split_at(bytes.len().min(BLOCK_BYTES - within));
    sums.push(block_sum(within, head)).ok()?;
    rest.chunks(BLOCK_BYTES).try_for_each(|block| sums.push(block_sum(0, block)).ok())
}

/// The direction of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// From the device to the caller.
    Read,
    /// From the caller to the device.
    Write,
    /// A write of zeros to one range within one written block. It uses no data of the request, and
    /// any request that changes a file's size or blocks may need it.
    Zero,
    /// A read of which only the sums are wanted. It uses no buffer of the request, and any request
    /// that changes or verifies a file's data may need it.
    Sum,
}

impl Direction {
    /// Whether it only reads the device.
    #[must_use]
    pub fn reads(self) -> bool {
        matches!(self, Direction::Read | Direction::Sum)
    }
}

/// A byte range of a file with a single mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
// Without padding, because each answer has room for a transfer's ranges.
#[repr(Rust, packed(4))]
pub struct IoRange {
    /// Offset in the file, in bytes.
    pub at: u64,
    /// Length in bytes, at least 1.
    pub len: u32,
    /// The mapping.
    pub place: Place,
}

/// The mapping of a range. The block number is that of the range's first byte, which has the same
/// offset in the device block as in the file block; the rest is in the following blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// A hole, which reads as zeros. Never part of a write.
    Hole,
    /// Written blocks. A write that covers the first or last block partially does a
    /// read-modify-write.
    Blocks(BlockNo),
    /// Reserved, unwritten blocks. They read as zeros, and a write zero-fills the uncovered parts
    /// of the first and last block.
    Unwritten(BlockNo),
}

impl IoRange {
    /// Number of blocks that the range touches.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        let block = BLOCK_BYTES as u64;
        (self.at % block + u64::from(self.len)).div_ceil(block)
    }
}
