//! The data cache: device blocks that were read, read ahead or written.
//!
//! # Invariants
//!
//! * A block is cached regardless of which file owns it. It serves a read only if its
//!   [epoch](outrider_core::lock::client::epochs) shows that no other client has changed that file
//!   since.
//! * A block is invalidated when a local write to it finishes, even if it is still being read.
//!   Until then, reads take it from write-behind.
//! * A transfer's blocks are [kept](DataCache::keep) before it completes, so while no other
//!   transfer of this host may write them.
//! * A thread waits for a block only while another is reading it. A block whose read failed serves
//!   nothing, and its error is not reported.
//! * Large files are read ahead into an [`Area`] of their own, so they evict no other data. There
//!   the oldest slot is reused first. The main area spares a block that has been used again since
//!   its last turn: the clock algorithm.
//! * All memory is mapped at startup.

use crate::mount::buffers::PoolBuf;
use crate::platform::memory::zeroed;
use crate::sync::{locked, unpoisoned};
use outrider_core::lock::client::epochs::{Epoch, Epochs};
use outrider_hal::{BLOCK_BYTES, BlockNo};
use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::ops::Range;
use std::slice::ChunksMut;
use std::sync::{Condvar, Mutex, MutexGuard};

/// Blocks per *chunk*, the unit of readahead and of the index. It starts at a multiple of this.
pub(in crate::mount) const CHUNK_BLOCKS: u64 = 32;
/// Chunks of [`Area::Streaming`]: 8 MiB.
pub(in crate::mount) const CHUNKS: usize = 64;
const STREAMING_BLOCKS: usize = CHUNKS * CHUNK_BLOCKS as usize;

/// A part of the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::mount) enum Area {
    /// For data that is probably read once.
    Streaming,
    /// For data that may be read again.
    Main,
}

/// What the cache has of some blocks. Each value says more than those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::mount) enum Presence {
    /// One is missing.
    Missing,
    /// One was read ahead, and has served no read yet.
    Unused,
    /// All were used before, so their neighbours need no readahead.
    Used,
}

/// The place of one block.
#[derive(Debug)]
struct Slot {
    blkno: u64,
    /// `None` while it is invalid.
    epoch: Option<Epoch>,
    is_used: bool,
    is_used_again: bool,
    /// The data. `None` while a thread is reading into it.
    bytes: Option<PoolBuf>,
}

/// The slots of one area.
#[derive(Debug, Default)]
struct Clock {
    /// Positions in `Slots::all`.
    slots: Vec<u32>,
    capacity: usize,
    hand: usize,
}

#[derive(Debug)]
struct Slots {
    all: Vec<Slot>,
    /// The positions in `all` of each chunk's blocks.
    index: BTreeMap<u64, Box<[u32; CHUNK_BLOCKS as usize]>>,
    areas: [Clock; 2],
    /// The memory of the slots that do not exist yet.
    unused: ChunksMut<'static, u8>,
}

/// The position of a block that has no slot.
const NONE: u32 = u32::MAX;

impl Slots {
    fn position(&self, blkno: u64) -> Option<usize> {
        let at = self.index.get(&(blkno / CHUNK_BLOCKS))?[(blkno % CHUNK_BLOCKS) as usize];
        (at != NONE).then_some(at as usize)
    }

    fn set_position(&mut self, blkno: u64, at: u32) {
        let chunk = self.index.entry(blkno / CHUNK_BLOCKS).or_insert_with(|| Box::new([NONE; _]));
        chunk[(blkno % CHUNK_BLOCKS) as usize] = at;
        if **chunk == [NONE; CHUNK_BLOCKS as usize] {
            self.index.remove(&(blkno / CHUNK_BLOCKS));
        }
    }

    /// The block's slot, if it is valid for a lock held `since` this epoch.
    fn find(&mut self, blkno: u64, since: Epoch) -> Option<&mut Slot> {
        self.position(blkno).map(|at| &mut self.all[at]).filter(|slot| slot.epoch >= Some(since))
    }

    /// The position of this block, for which a slot of the area is reused if necessary. `None` if
    /// no slot is idle.
    fn place(&mut self, blkno: u64, area: Area) -> Option<usize> {
        if let Some(at) = self.position(blkno) {
            return Some(at);
        }
        let empty =
            |bytes| Slot { blkno, epoch: None, is_used: false, is_used_again: false, bytes };
        let clock = &mut self.areas[area as usize];
        let at = if clock.slots.len() < clock.capacity {
            clock.slots.push(self.all.len() as u32);
            self.all.push(empty(self.unused.next()));
            self.all.len() - 1
        } else {
            let at = (0..2 * clock.capacity).find_map(|_| {
                let at = clock.slots[clock.hand] as usize;
                clock.hand = (clock.hand + 1) % clock.capacity;
                let slot = &mut self.all[at];
                let is_spared = std::mem::take(&mut slot.is_used_again) && area == Area::Main;
                (slot.bytes.is_some() && !is_spared).then_some(at)
            })?;
            self.set_position(self.all[at].blkno, NONE);
            self.all[at] = empty(self.all[at].bytes.take());
            at
        };
        self.set_position(blkno, at as u32);
        Some(at)
    }
}

/// The data cache of one mount.
#[derive(Debug)]
pub(in crate::mount) struct DataCache {
    slots: Mutex<Slots>,
    arrived: Condvar,
    main_blocks: usize,
}

fn blocks(first: BlockNo, bytes: usize) -> Range<u64> {
    first.0..first.0 + bytes.div_ceil(BLOCK_BYTES) as u64
}

impl DataCache {
    /// A cache whose [`Area::Main`] has this many bytes.
    pub(in crate::mount) fn new(bytes: usize) -> io::Result<DataCache> {
        let main_blocks = bytes / BLOCK_BYTES;
        let areas =
            [STREAMING_BLOCKS, main_blocks].map(|capacity| Clock { capacity, ..Clock::default() });
        let unused =
            zeroed((STREAMING_BLOCKS + main_blocks) * BLOCK_BYTES)?.chunks_mut(BLOCK_BYTES);
        let slots = Mutex::new(Slots { all: Vec::new(), index: BTreeMap::new(), areas, unused });
        Ok(DataCache { slots, arrived: Condvar::new(), main_blocks })
    }

    fn slots(&self) -> MutexGuard<'_, Slots> {
        locked(&self.slots)
    }

    /// Whether a file of this size may be cached whole: it takes at most half of the main area.
    pub(in crate::mount) fn admits(&self, file_bytes: u64) -> bool {
        file_bytes <= (self.main_blocks * BLOCK_BYTES / 2) as u64
    }

    /// Loads these chunks, from their first block that is not cached to their last. `read` returns
    /// whether it has filled all buffers.
    pub(in crate::mount) fn fetch(
        &self,
        chunks: Range<u64>,
        (epochs, area): (Epochs, Area),
        read: impl FnOnce(BlockNo, &mut [IoSliceMut<'_>]) -> bool,
    ) {
        // A smaller area would evict what is about to be read.
        let area = if self.main_blocks < STREAMING_BLOCKS { Area::Streaming } else { area };
        let mut slots = self.slots();
        let all = chunks.start * CHUNK_BLOCKS..chunks.end * CHUNK_BLOCKS;
        let mut missing = all.filter(|blkno| slots.find(*blkno, epochs.since).is_none());
        let Some(first) = missing.next() else { return };
        let last = missing.next_back().unwrap_or(first);
        let take = |blkno| {
            let at = slots.place(blkno, area)?;
            let slot = &mut slots.all[at];
            let bytes = slot.bytes.take()?;
            (slot.epoch, slot.is_used) = (Some(epochs.now), false);
            Some((at, bytes))
        };
        let mut taken: Vec<_> = (first..=last).map_while(take).collect();
        drop(slots);
        if taken.is_empty() {
            return;
        }
        let mut parts: Vec<_> = taken.iter_mut().map(|(_, at)| IoSliceMut::new(at)).collect();
        let is_read = read(BlockNo(first), &mut parts);
        let mut slots = self.slots();
        for (at, bytes) in taken {
            slots.all[at].bytes = Some(bytes);
            slots.all[at].epoch.take_if(|_| !is_read);
        }
        drop(slots);
        self.arrived.notify_all();
    }

    /// Copies whole blocks up to the first that is missing. Returns the number of bytes.
    pub(in crate::mount) fn copy(
        &self,
        first: BlockNo,
        buf: &mut [u8],
        since: Epoch,
        waits: bool,
    ) -> usize {
        let (mut slots, mut done) = (self.slots(), 0);
        for (blkno, block) in (first.0..).zip(buf.chunks_mut(BLOCK_BYTES)) {
            if done > 0 && blkno.is_multiple_of(CHUNK_BLOCKS) {
                // A large copy lets other threads in.
                drop(slots);
                slots = self.slots();
            }
            loop {
                match slots.find(blkno, since) {
                    Some(Slot { bytes: Some(bytes), is_used, is_used_again, .. }) => {
                        *is_used_again |= std::mem::replace(is_used, true);
                        break block.copy_from_slice(bytes);
                    }
                    Some(_) if waits => slots = unpoisoned(self.arrived.wait(slots)),
                    Some(_) | None => return done,
                }
            }
            done += BLOCK_BYTES;
        }
        done
    }

    /// What it has of these blocks.
    pub(in crate::mount) fn presence(
        &self,
        first: BlockNo,
        bytes: usize,
        since: Epoch,
    ) -> Presence {
        let mut slots = self.slots();
        let of_block = |blkno| match slots.find(blkno, since) {
            None => Presence::Missing,
            Some(slot) if slot.is_used => Presence::Used,
            Some(_) => Presence::Unused,
        };
        blocks(first, bytes).map(of_block).min().unwrap_or(Presence::Used)
    }

    /// Caches whole blocks that a transfer has read or written in this epoch.
    pub(in crate::mount) fn keep(&self, first: BlockNo, data: &[u8], epoch: Epoch) {
        for (blkno, block) in (first.0..).zip(data.chunks(BLOCK_BYTES)) {
            let mut slots = self.slots();
            let Some(at) = slots.place(blkno, Area::Main) else { return };
            let slot = &mut slots.all[at];
            if let Some(bytes) = &mut slot.bytes {
                bytes.copy_from_slice(block);
                slot.epoch = Some(epoch);
                slot.is_used_again |= std::mem::replace(&mut slot.is_used, true);
            }
        }
    }

    /// Invalidates these blocks after a write to them, whether or not it succeeded.
    pub(in crate::mount) fn invalidate(&self, first: BlockNo, bytes: usize) {
        let mut slots = self.slots();
        for blkno in blocks(first, bytes) {
            slots.position(blkno).into_iter().for_each(|at| slots.all[at].epoch = None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Area, BLOCK_BYTES, BlockNo, CHUNKS, DataCache, Epoch, Epochs, Presence};

    const EPOCHS: Epochs = Epochs { since: Epoch(1), now: Epoch(2) };
    const STREAM: (Epochs, Area) = (EPOCHS, Area::Streaming);

    /// The first byte of each of up to four cached blocks.
    fn copy(cache: &DataCache, first: u64, since: u64) -> Vec<u8> {
        let mut buf = [0; 4 * BLOCK_BYTES];
        let done = cache.copy(BlockNo(first), &mut buf, Epoch(since), false);
        buf[..done].iter().step_by(BLOCK_BYTES).copied().collect()
    }

    #[test]
    fn cached_block_is_served_unless_it_may_be_stale() {
        let cache = DataCache::new(0).unwrap();
        let copy = |first, since| copy(&cache, first, since);
        cache.fetch(1..3, STREAM, |first, parts| {
            let blocks = parts.iter_mut().flat_map(|part| part.chunks_mut(BLOCK_BYTES));
            blocks.zip(first.0..).for_each(|(block, number)| block.fill(number as u8));
            assert!(copy(62, 1).is_empty(), "the fetch is in flight");
            cache.invalidate(BlockNo(40), BLOCK_BYTES);
            cache.keep(BlockNo(40), &[0; BLOCK_BYTES], Epoch(2));
            true
        });
        cache.fetch(2..3, STREAM, |_, _| panic!("the chunk is already cached"));
        cache.fetch(3..4, STREAM, |_, _| false);
        assert_eq!([copy(62, 2), copy(41, 2)], [[62, 63, 64, 65], [41, 42, 43, 44]]);
        assert_eq!(copy(94, 2), [94, 95]);
        assert!(copy(62, 3).is_empty() && copy(40, 2).is_empty());
        let presence = |first| cache.presence(BlockNo(first), BLOCK_BYTES, Epoch(2));
        assert_eq!(
            [41, 50, 40].map(presence),
            [Presence::Used, Presence::Unused, Presence::Missing]
        );
    }

    #[test]
    fn kept_block_has_its_own_epoch_and_outlasts_a_stream() {
        let cache = DataCache::new(4 * BLOCK_BYTES).unwrap();
        cache.keep(BlockNo(30), &[1; 4 * BLOCK_BYTES], Epoch(1));
        cache.keep(BlockNo(30), &[5; 2 * BLOCK_BYTES], Epoch(5));
        (10..10 + 3 * CHUNKS as u64).for_each(|at| cache.fetch(at..at + 1, STREAM, |_, _| true));
        assert_eq!([copy(&cache, 30, 1), copy(&cache, 30, 5)], [vec![5, 5, 1, 1], vec![5, 5]]);
    }

    #[test]
    fn scattered_blocks_that_are_used_again_outlast_others() {
        let cache = DataCache::new(8 * BLOCK_BYTES).unwrap();
        let keep = |nth: u64| cache.keep(BlockNo(100 * nth), &[nth as u8; BLOCK_BYTES], Epoch(1));
        (0..4).for_each(keep);
        for nth in 4..99 {
            assert_eq!([0, 100, 200, 300].map(|at| copy(&cache, at, 1)), [[0], [1], [2], [3]]);
            keep(nth);
        }
        assert!(copy(&cache, 400, 1).is_empty());
        assert_eq!(cache.slots().index.len(), 8);
    }
}
