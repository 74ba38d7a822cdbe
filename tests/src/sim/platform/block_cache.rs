//! A model of the mount's data cache. It keeps every block in the mount's real reclaimable area,
//! whose pages are discarded at random.

use super::BlockIo;
use crate::sim::rng::Rng;
use outrider_core::lock::client::epochs::{Epoch, Epochs};
use outrider_hal::{BLOCK_BYTES, Block, BlockNo};
use outrider_hosted::mount::{ReclaimableArea, ReclaimablePages};

/// Memory whose pages are sometimes discarded before a read, or during it.
struct Pages {
    bytes: Vec<u8>,
    rng: Rng,
}

impl ReclaimablePages for Pages {
    fn write(&mut self, at: usize, bytes: &[u8]) {
        self.bytes.resize(self.bytes.len().max(at + bytes.len()), 0);
        self.bytes[at..][..bytes.len()].copy_from_slice(bytes);
    }

    fn read(&mut self, at: usize, bytes: &mut [u8]) {
        bytes.copy_from_slice(&self.bytes[at..][..bytes.len()]);
        if self.rng.one_in(32) {
            self.bytes[at - at % BLOCK_BYTES..][..BLOCK_BYTES].fill(0);
            // A copy may run in either direction.
            let (split, len) = (self.rng.below(bytes.len() as u64) as usize, bytes.len());
            let (from, to) = self.rng.one_of(&[(0, len), (split, len), (0, split)]);
            bytes[from..to].fill(0);
        }
    }
}

/// The last copy of each block that was read or written.
pub struct BlockCache {
    area: ReclaimableArea<Pages>,
    /// The reads that a copy has served.
    pub hits: u64,
    /// Those whose copy differed from the disk.
    pub differences: u64,
}

impl Default for BlockCache {
    fn default() -> BlockCache {
        let area = ReclaimableArea::new(Pages { bytes: Vec::new(), rng: Rng::new(1) }, u32::MAX);
        BlockCache { area, hits: 0, differences: 0 }
    }
}

impl BlockCache {
    fn keep(&mut self, blkno: BlockNo, epoch: Epoch, block: &Block) {
        self.area.reserve(blkno.0);
        self.area.store(blkno.0, epoch, &block.0);
    }

    /// Replaces what the disk has returned by a valid copy, or else keeps it.
    pub(super) fn on_read(&mut self, io: &BlockIo, block: &mut Block) {
        let Some((blkno, Epochs { since, now })) = io.blkno.zip(io.epochs) else { return };
        let mut copy = [0; BLOCK_BYTES];
        if !self.area.copy(blkno.0, since, &mut copy) {
            return self.keep(blkno, now, block);
        }
        self.hits += 1;
        self.differences += u64::from(copy != block.0);
        block.0 = copy;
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
            Some((block, epochs)) => self.keep(blkno, epochs.now, block),
            None => self.area.invalidate(blkno.0),
        }
    }
}
