//! The blocks that were read recently, without their data. It tells a second use from a first.
//!
//! A data set that is read in cycles may be many times larger than the cache. A plain queue would
//! forget each chunk just before its next read, so older chunks are thinned out instead:
//!
//! | level | remembers | of the reads of, in sizes of the cache |
//! |---|---|---|
//! | 0 | all chunks | the last 2 |
//! | 1 | a quarter | the 4 before those |
//! | 2 | a sixteenth | the 16 before those |
//!
//! See `docs/internals/mount/data-cache.md`.
//!
//! # Invariants
//!
//! * Each of `chunks` is in one level's `order`, and no level exceeds its `capacity`.

use super::reclaimable::Tick;
use super::slots::CHUNK_BLOCKS;
use outrider_core::lock::client::epochs::Epoch;
use std::collections::{BTreeMap, VecDeque};

/// The capacity of each level, in sizes of the cache.
const LEVELS: [usize; 3] = [2, 1, 1];
/// A level passes on one of this many runs of chunks.
const THINNING: usize = 4;
/// The chunks of such a run: 4 MiB, so that what is not cached is still read in large pieces.
const RUN_CHUNKS: usize = 32;

/// Reads of some blocks of a chunk.
#[derive(Debug, Clone, Copy, Default)]
struct Visit {
    /// One bit for each block.
    blocks: u32,
    /// The time of the last read.
    at: Tick,
}

#[derive(Debug, Default)]
struct Chunk {
    /// A new visit begins when a block of the latest is read again.
    latest: Visit,
    earlier: Visit,
    /// The newest epoch of a copy that was read.
    epoch: Epoch,
}

impl Chunk {
    fn last_read(&self, blkno: u64, since: Epoch) -> Option<Tick> {
        let mut visits = [self.latest, self.earlier].into_iter();
        let visit = visits.find(|visit| visit.blocks & bit(blkno) != 0)?;
        (self.epoch >= since).then_some(visit.at)
    }
}

#[derive(Debug)]
struct Level {
    /// The numbers of its chunks, oldest first.
    order: VecDeque<u64>,
    capacity: usize,
    /// The number of chunks that have left it.
    departures: usize,
}

/// The reads of a bounded number of chunks.
#[derive(Debug)]
pub(super) struct History {
    chunks: BTreeMap<u64, Chunk>,
    levels: [Level; LEVELS.len()],
}

/// The bit of a block in `Visit::blocks`.
fn bit(blkno: u64) -> u32 {
    1 << (blkno % CHUNK_BLOCKS)
}

impl History {
    /// The history of a cache of this many blocks.
    pub(super) fn new(blocks: u32) -> History {
        let chunks = blocks.div_ceil(CHUNK_BLOCKS as u32) as usize;
        let level = |size| Level { order: VecDeque::new(), capacity: size * chunks, departures: 0 };
        History { chunks: BTreeMap::new(), levels: LEVELS.map(level) }
    }

    /// When a block was last read, if that was `since` this epoch, and it has not been written.
    pub(super) fn last_read(&self, blkno: u64, since: Epoch) -> Option<Tick> {
        self.chunks.get(&(blkno / CHUNK_BLOCKS))?.last_read(blkno, since)
    }

    /// Records a read of a copy from this epoch. Returns what [`last_read`](Self::last_read) did.
    pub(super) fn insert(
        &mut self,
        blkno: u64,
        epoch: Epoch,
        since: Epoch,
        now: Tick,
    ) -> Option<Tick> {
        let chunk = self.chunks.entry(blkno / CHUNK_BLOCKS).or_insert_with(|| {
            self.levels[0].order.push_back(blkno / CHUNK_BLOCKS);
            Chunk::default()
        });
        let before = chunk.last_read(blkno, since);

        // Another client may have changed what was read before `since`.
        if chunk.epoch < since {
            *chunk = Chunk::default();
        }
        if chunk.latest.blocks & bit(blkno) != 0 {
            let Visit { blocks, at } = std::mem::take(&mut chunk.latest);
            chunk.earlier = Visit { blocks: chunk.earlier.blocks | blocks, at };
        }
        chunk.latest = Visit { blocks: chunk.latest.blocks | bit(blkno), at: now };
        chunk.epoch = chunk.epoch.max(epoch);

        self.make_room();
        before
    }

    /// Moves the oldest chunk of each overfull level to the next, or forgets it.
    fn make_room(&mut self) {
        let mut moved = None;
        for level in &mut self.levels {
            level.order.extend(moved);
            if level.order.len() <= level.capacity {
                return;
            }

            moved = level.order.pop_front();
            level.departures += 1;
            if !(level.departures / RUN_CHUNKS).is_multiple_of(THINNING) {
                break;
            }
        }

        if let Some(oldest) = moved {
            self.chunks.remove(&oldest);
        }
    }

    /// Forgets a block that was written.
    pub(super) fn remove(&mut self, blkno: u64) {
        if let Some(chunk) = self.chunks.get_mut(&(blkno / CHUNK_BLOCKS)) {
            chunk.latest.blocks &= !bit(blkno);
            chunk.earlier.blocks &= !bit(blkno);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{CHUNK_BLOCKS, Epoch, History, Tick};

    #[test]
    fn long_scan_leaves_a_bounded_sample() {
        const CHUNKS: u64 = 512;
        let mut history = History::new((CHUNKS * CHUNK_BLOCKS) as u32);
        for chunk in 0..100 * CHUNKS {
            history.insert(chunk * CHUNK_BLOCKS, Epoch(1), Epoch(1), Tick::default());
        }

        let remembered = |size: u64| history.chunks.range(size * CHUNKS..(size + 1) * CHUNKS);
        assert_eq!(
            [99, 98, 95, 80, 70].map(|size| remembered(size).count()),
            [512, 512, 128, 32, 0]
        );
        assert_eq!(history.chunks.len() as u64, 4 * CHUNKS);
    }
}
