//! The old contents of the blocks that a write changes in part.
//!
//! # Invariants
//!
//! * They stay current until the write's transfer ends, since no other may write those blocks.
//! * An unreadable block does not fail a write that replaces all of it.

use super::{BLOCK, DataDevice, SMALL_BYTES};
use crate::fuse::Buffer;
use outrider_core::client::op::{IoRange, Place};
use outrider_core::lock::client::epochs::Epochs;
use outrider_hal::{BlockNo, IoError};
use std::collections::BTreeMap;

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
    /// The cached contents of a block. If `waits`, that includes one that is being read ahead.
    pub(in crate::mount) fn cached_block(
        &self,
        blkno: u64,
        epochs: Option<Epochs>,
        waits: bool,
    ) -> Option<Buffer> {
        let (since, mut block) = (epochs?.since, Buffer::new(BLOCK));
        (self.cache.copy(BlockNo(blkno), &mut block, since, waits) > 0).then_some(block)
    }

    /// Reads the [partial blocks](partial_blocks) of a write. An error comes with its block.
    pub(in crate::mount) fn old_blocks(
        &self,
        ranges: &[IoRange],
        epochs: Option<Epochs>,
    ) -> Result<OldBlocks, (u64, IoError)> {
        let mut old = OldBlocks::new();
        for range in ranges {
            let mut missing = Vec::new();
            for blkno in partial_blocks(range) {
                self.offset(BlockNo(blkno), BLOCK).map_err(|error| (blkno, error))?;
                let pending = self.write_behind.images(blkno..blkno + 1).pop();
                let pending = pending.map(|(_, image)| Buffer::copy(image.bytes()));
                match pending.or_else(|| self.cached_block(blkno, epochs, true)) {
                    Some(block) => old.extend([(blkno, block)]),
                    None => missing.push(blkno),
                }
            }
            // Reading across a few replaced blocks costs less than a second read.
            if let [first, last] = missing[..]
                && range.len <= SMALL_BYTES
                && let Ok(all) = self.read_new(first, range.blocks())
            {
                old.insert(first, Buffer::copy(&all[..BLOCK]));
                old.insert(last, Buffer::copy(&all[all.len() - BLOCK..]));
                continue;
            }
            for blkno in missing {
                old.insert(blkno, self.read_new(blkno, 1).map_err(|error| (blkno, error))?);
            }
        }
        Ok(old)
    }

    /// Reads blocks from the device into a new buffer.
    fn read_new(&self, first: u64, blocks: u64) -> Result<Buffer, IoError> {
        let mut bytes = Buffer::new(blocks as usize * BLOCK);
        self.read_blocks(BlockNo(first), &mut bytes).map(|()| bytes)
    }
}
