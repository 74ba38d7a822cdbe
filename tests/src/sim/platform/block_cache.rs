//! A model of the mount's data cache, which never evicts.

use super::BlockIo;
use outrider_core::lock::client::epochs::{Epoch, Epochs};
use outrider_hal::{Block, BlockNo};
use std::collections::BTreeMap;

/// The last copy of each block that was read or written.
#[derive(Default)]
pub struct BlockCache {
    all: BTreeMap<BlockNo, (Epoch, Vec<u8>)>,
    /// The reads that a copy has served.
    pub hits: u64,
    /// Those whose copy differed from the disk.
    pub differences: u64,
}

impl BlockCache {
    /// Replaces what the disk has returned by a valid copy, or else keeps it.
    pub(super) fn on_read(&mut self, io: &BlockIo, block: &mut Block) {
        let Some((blkno, Epochs { since, now })) = io.blkno.zip(io.epochs) else { return };
        match self.all.get(&blkno).filter(|(epoch, _)| *epoch >= since) {
            Some((_, bytes)) => {
                self.hits += 1;
                self.differences += u64::from(*bytes != block.0);
                block.0.copy_from_slice(bytes);
            }
            None => drop(self.all.insert(blkno, (now, block.0.to_vec()))),
        }
    }

    /// Changes a block that was read in order to be written. A change that `is_lost` only reaches
    /// the cache.
    pub(super) fn modify(
        &mut self,
        io: &BlockIo,
        block: &mut Block,
        is_lost: bool,
        change: impl FnOnce(&mut Block),
    ) {
        self.on_read(io, block);
        let before = block.0;
        change(block);
        if is_lost {
            self.on_written(io, Some(block));
            block.0 = before;
        }
    }

    /// A write has ended. `block` is `None` if it has failed.
    pub(super) fn on_written(&mut self, io: &BlockIo, block: Option<&Block>) {
        let blkno = io.blkno.expect("a write has a block");
        match block.zip(io.epochs) {
            Some((block, epochs)) => drop(self.all.insert(blkno, (epochs.now, block.0.to_vec()))),
            None => drop(self.all.remove(&blkno)),
        }
    }
}
