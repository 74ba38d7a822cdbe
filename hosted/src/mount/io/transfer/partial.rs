//! The old contents of the blocks that a write changes in part.
//!
//! # Invariants
//!
//! * They stay current until the write's transfer ends, since no other may write those blocks.
//! * An unreadable block does not fail a write that replaces all of it.
//! * A copy from the cache or from the device is used only if its transfer
//!   [accepts](Transfer::accepts_old) it. A pending image was made from such a copy.

use super::{BLOCK, DataDevice, SMALL_BYTES};
use crate::fuse::Buffer;
use outrider_core::client::op::{IoRange, Place, Transfer};
use outrider_hal::{BlockNo, IoError};
use std::collections::BTreeMap;

/// The reads of a block whose contents are refused, after which its write fails.
const READS_MAX: usize = 2;

/// Contents by device block.
pub(in crate::mount) type OldBlocks = BTreeMap<u64, Buffer>;

/// The written blocks that a range covers in part: at most its first and its last.
pub(in crate::mount) fn partial_blocks(range: &IoRange) -> Vec<u64> {
    let Place::Blocks(BlockNo(first)) = range.place else { return Vec::new() };
    let last = first.saturating_add(range.blocks() - 1);
    let ends = [(first, range.at), (last, range.at + u64::from(range.len))].into_iter();
    let mut blocks: Vec<u64> =
        ends.filter(|(_, at)| !at.is_multiple_of(BLOCK as u64)).map(|(block, _)| block).collect();
    blocks.dedup();
    blocks
}

impl DataDevice {
    /// The cached contents of a block, unless they are wrong. If `waits`, that includes one that is
    /// being read ahead.
    pub(in crate::mount) fn cached_block(
        &self,
        transfer: &Transfer,
        blkno: u64,
        waits: bool,
    ) -> Option<Buffer> {
        let since = transfer.epochs?.since;
        let mut block = Buffer::new(BLOCK);
        if self.cache.copy(BlockNo(blkno), &mut block, since, waits) == 0 {
            return None;
        }

        if !transfer.accepts_old(BlockNo(blkno), &block) {
            self.cache.invalidate(BlockNo(blkno), BLOCK);
            return None;
        }
        Some(block)
    }

    /// Reads the [partial blocks](partial_blocks) of a write. An error comes with its block.
    pub(in crate::mount) fn old_blocks(
        &self,
        transfer: &Transfer,
    ) -> Result<OldBlocks, (u64, IoError)> {
        let mut old = OldBlocks::new();
        for range in &transfer.ranges {
            self.add_old_blocks(transfer, range, &mut old)?;
        }
        Ok(old)
    }

    /// Does that for one range.
    pub(super) fn add_old_blocks(
        &self,
        transfer: &Transfer,
        range: &IoRange,
        old: &mut OldBlocks,
    ) -> Result<(), (u64, IoError)> {
        let mut missing = Vec::new();
        for blkno in partial_blocks(range) {
            self.offset(BlockNo(blkno), BLOCK).map_err(|error| (blkno, error))?;
            let pending = self.write_behind.images(blkno..blkno + 1).pop();
            let pending = pending.map(|(_, image)| Buffer::copy(image.bytes()));
            match pending.or_else(|| self.cached_block(transfer, blkno, true)) {
                Some(block) => old.extend([(blkno, block)]),
                None => missing.push(blkno),
            }
        }

        // Reading across a few replaced blocks costs less than a second read.
        if let [first, last] = missing[..]
            && range.len <= SMALL_BYTES
            && let Ok(all) = self.read_new(first, range.blocks())
        {
            for (blkno, block) in [(first, &all[..BLOCK]), (last, &all[all.len() - BLOCK..])] {
                if transfer.accepts_old(BlockNo(blkno), block) {
                    old.insert(blkno, Buffer::copy(block));
                    missing.retain(|other| *other != blkno);
                }
            }
        }

        for blkno in missing {
            old.insert(blkno, self.read_old(transfer, blkno).map_err(|error| (blkno, error))?);
        }
        Ok(())
    }

    /// Reads a block from the device until the transfer accepts it.
    fn read_old(&self, transfer: &Transfer, blkno: u64) -> Result<Buffer, IoError> {
        for _ in 0..READS_MAX {
            let block = self.read_new(blkno, 1)?;
            if transfer.accepts_old(BlockNo(blkno), &block) {
                return Ok(block);
            }
        }
        Err(transfer.refusal())
    }

    /// Reads blocks from the device into a new buffer.
    fn read_new(&self, first: u64, blocks: u64) -> Result<Buffer, IoError> {
        let mut bytes = Buffer::new(blocks as usize * BLOCK);
        self.read_blocks(BlockNo(first), &mut bytes).map(|()| bytes)
    }
}
