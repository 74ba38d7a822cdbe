//! A model of the mount's data cache. It keeps every block in the mount's real reclaimable area,
//! whose pages are discarded at random.

use super::running::BlockIo;
use crate::check::bad_disk::FlawId;
use crate::sim::rng::Rng;
use outrider_core::lock::client::epochs::{Epoch, Epochs};
use outrider_hal::{BLOCK_BYTES, Block, BlockNo};
use outrider_hosted::mount::{ReclaimableArea, ReclaimablePages};
use std::collections::BTreeMap;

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
    /// The copies that count as having a wrong byte.
    flaws: BTreeMap<BlockNo, FlawId>,
    /// The newest epoch of any transfer.
    epoch: Epoch,
    /// The reads that a copy has served.
    pub hits: u64,
    /// Those whose copy differed from the disk.
    pub differences: u64,
}

impl Default for BlockCache {
    fn default() -> BlockCache {
        let area = ReclaimableArea::new(Pages { bytes: Vec::new(), rng: Rng::new(1) }, u32::MAX);
        BlockCache { area, flaws: BTreeMap::new(), epoch: Epoch(0), hits: 0, differences: 0 }
    }
}

impl BlockCache {
    pub(super) fn keep(
        &mut self,
        blkno: BlockNo,
        epoch: Epoch,
        block: &Block,
        flaw: Option<FlawId>,
    ) {
        self.epoch = self.epoch.max(epoch);
        self.area.reserve(blkno.0);
        self.area.store(blkno.0, epoch, &block.0);
        match flaw {
            Some(flaw) => self.flaws.insert(blkno, flaw),
            None => self.flaws.remove(&blkno),
        };
    }

    /// Caches a copy, as if it had been read ahead just now.
    pub fn read_ahead(&mut self, blkno: BlockNo, block: &Block, flaw: Option<FlawId>) {
        self.keep(blkno, self.epoch, block, flaw);
    }

    pub(crate) fn invalidate(&mut self, blkno: BlockNo) {
        self.area.invalidate(blkno.0);
    }

    /// A valid copy of a block, and its flaw. `stored` is what the disk has.
    pub(super) fn find(
        &mut self,
        blkno: BlockNo,
        epochs: Option<Epochs>,
        stored: &Block,
    ) -> Option<(Block, Option<FlawId>)> {
        let mut copy = Block::ZERO;
        if !self.area.copy(blkno.0, epochs?.since, &mut copy.0) {
            return None;
        }

        self.hits += 1;
        self.differences += u64::from(copy.0 != stored.0);
        Some((copy, self.flaws.get(&blkno).copied()))
    }

    /// A write has ended. `block` is `None` if it has failed.
    pub(super) fn on_written(&mut self, io: &BlockIo, block: Option<&Block>) {
        let blkno = io.blkno.expect("a write has a block");
        match block.zip(io.epochs) {
            Some((block, epochs)) => self.keep(blkno, epochs.now, block, None),
            None => self.invalidate(blkno),
        }
    }
}
