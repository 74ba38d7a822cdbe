//! The blocks that were read recently, without their data. It tells a second use from a first.

use super::slots::CHUNK_BLOCKS;
use outrider_core::lock::client::epochs::Epoch;
use std::collections::{BTreeMap, VecDeque};

/// The reads of a bounded number of chunks.
#[derive(Debug)]
pub(super) struct History {
    /// One bit for each block that was read, and the epoch of the newest.
    chunks: BTreeMap<u64, (u32, Epoch)>,
    /// Their numbers, oldest first.
    order: VecDeque<u64>,
    capacity: usize,
}

fn bit(blkno: u64) -> u32 {
    1 << (blkno % CHUNK_BLOCKS)
}

impl History {
    /// It remembers this many blocks, if they fill their chunks.
    pub(super) fn new(blocks: u32) -> History {
        let capacity = blocks.div_ceil(CHUNK_BLOCKS as u32) as usize;
        History { chunks: BTreeMap::new(), order: VecDeque::new(), capacity }
    }

    /// Whether a block was read `since` this epoch, and has not been written.
    pub(super) fn contains(&self, blkno: u64, since: Epoch) -> bool {
        let chunk = self.chunks.get(&(blkno / CHUNK_BLOCKS));
        chunk.is_some_and(|(bits, epoch)| bits & bit(blkno) != 0 && *epoch >= since)
    }

    /// Records a read of a copy from this epoch. Returns what [`contains`](Self::contains) did.
    pub(super) fn insert(&mut self, blkno: u64, epoch: Epoch, since: Epoch) -> bool {
        let (bits, newest) = self.chunks.entry(blkno / CHUNK_BLOCKS).or_insert_with(|| {
            self.order.push_back(blkno / CHUNK_BLOCKS);
            (0, epoch)
        });
        let before = if *newest >= since { *bits } else { 0 };
        (*bits, *newest) = (before | bit(blkno), epoch.max(*newest));
        if self.order.len() > self.capacity
            && let Some(oldest) = self.order.pop_front()
        {
            self.chunks.remove(&oldest);
        }
        before & bit(blkno) != 0
    }

    /// Forgets a block that was written.
    pub(super) fn remove(&mut self, blkno: u64) {
        if let Some((bits, _)) = self.chunks.get_mut(&(blkno / CHUNK_BLOCKS)) {
            *bits &= !bit(blkno);
        }
    }
}
