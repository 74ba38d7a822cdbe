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
use outrider_core::format::extent::Extent;
use outrider_core::lock::client::epochs::{Epoch, Epochs};
use outrider_core::mutant;
use outrider_hal::{BLOCK_BYTES, BlockNo};
use std::collections::BTreeMap;
use std::io;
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

/// Consecutive blocks that are being read ahead.
#[derive(Debug)]
pub(in crate::mount) struct Fetch {
    pub(in crate::mount) first: BlockNo,
    /// Positions in `Slots::all`, with their memory.
    slots: Vec<(usize, PoolBuf)>,
}

impl Fetch {
    /// The buffer of each block.
    pub(in crate::mount) fn buffers(&mut self) -> impl Iterator<Item = &mut [u8]> {
        self.slots.iter_mut().map(|(_, bytes)| &mut **bytes)
    }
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

    /// Takes the slots for [`DataCache::fetch`], except those that are being read already.
    fn begin_fetches(&mut self, extents: &[Extent], epochs: Epochs, area: Area) -> Vec<Fetch> {
        let mut fetches = Vec::<Fetch>::new();
        for extent in extents {
            let all = extent.start().0..extent.end().0;
            let mut missing = all.filter(|blkno| self.find(*blkno, epochs.since).is_none());
            let Some(first) = missing.next() else { continue };
            for blkno in first..=missing.next_back().unwrap_or(first) {
                let Some(at) = self.place(blkno, area) else { return fetches };
                let slot = &mut self.all[at];
                let Some(bytes) = slot.bytes.take() else { continue };
                (slot.epoch, slot.is_used) = (Some(epochs.now), false);
                match fetches.last_mut().filter(|it| it.first.0 + it.slots.len() as u64 == blkno) {
                    Some(last) => last.slots.push((at, bytes)),
                    None => fetches.push(Fetch { first: BlockNo(blkno), slots: vec![(at, bytes)] }),
                }
            }
        }
        fetches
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

    /// Loads each extent, from its first block that is not cached to its last. `read` returns
    /// whether it has filled the buffers of each fetch.
    pub(in crate::mount) fn fetch(
        &self,
        extents: &[Extent],
        (epochs, area): (Epochs, Area),
        read: impl FnOnce(&mut [Fetch]) -> Vec<bool>,
    ) {
        // A smaller area would evict what is about to be read.
        let area = if self.main_blocks < STREAMING_BLOCKS { Area::Streaming } else { area };
        let mut fetches = self.slots().begin_fetches(extents, epochs, area);
        if fetches.is_empty() {
            return;
        }
        let results = read(&mut fetches);
        assert_eq!(results.len(), fetches.len(), "each fetch has a result");
        let mut slots = self.slots();
        for (fetch, is_read) in fetches.into_iter().zip(results) {
            mutant!(FailedReadaheadUsed => let is_read = true);
            for (at, bytes) in fetch.slots {
                mutant!(ReadaheadOutlivesWrite => slots.all[at].epoch = Some(epochs.now));
                slots.all[at].bytes = Some(bytes);
                slots.all[at].epoch.take_if(|_| !is_read);
            }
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
    use super::{
        Area, BLOCK_BYTES, BlockNo, CHUNK_BLOCKS, CHUNKS, DataCache, Epoch, Epochs, Extent, Fetch,
        Presence,
    };

    const EPOCHS: Epochs = Epochs { since: Epoch(1), now: Epoch(2) };
    const STREAM: (Epochs, Area) = (EPOCHS, Area::Streaming);

    /// The first byte of each of up to four cached blocks.
    fn copy(cache: &DataCache, first: u64, since: u64) -> Vec<u8> {
        let mut buf = [0; 4 * BLOCK_BYTES];
        let done = cache.copy(BlockNo(first), &mut buf, Epoch(since), false);
        buf[..done].iter().step_by(BLOCK_BYTES).copied().collect()
    }

    fn chunks(first: u64, count: u64) -> [Extent; 1] {
        [Extent::new(BlockNo(first * CHUNK_BLOCKS), count * CHUNK_BLOCKS)]
    }

    /// Fills each block with its number.
    fn number(fetches: &mut [Fetch]) {
        for fetch in fetches {
            (fetch.first.0..).zip(fetch.buffers()).for_each(|(at, block)| block.fill(at as u8));
        }
    }

    /// Fetches extents that touch, overlap, are written meanwhile, and fail.
    fn scattered_fetch_is_exact() -> bool {
        let cache = DataCache::new(0).unwrap();
        let extents = [10, 12, 12, 20, 30, 40].map(|first| Extent::new(BlockNo(first), 2));
        cache.fetch(&extents, STREAM, |fetches| {
            number(fetches);
            cache.invalidate(BlockNo(21), BLOCK_BYTES);
            cache.fetch(&extents, STREAM, |_| panic!("the blocks are in flight"));
            vec![true, true, false, true]
        });
        let cached = [10, 20, 30, 40].map(|first| copy(&cache, first, 1));
        cached == [vec![10, 11, 12, 13], vec![20], vec![], vec![40, 41]]
    }

    #[test]
    fn scattered_fetch_omits_written_and_unreadable_blocks() {
        assert!(scattered_fetch_is_exact());
    }

    #[cfg(debug_assertions)]
    #[test]
    fn readahead_mutants_are_caught() {
        use outrider_core::mutant::{Mutant, activate};
        for mutant in [Mutant::ReadaheadOutlivesWrite, Mutant::FailedReadaheadUsed] {
            activate(Some(mutant));
            assert!(!scattered_fetch_is_exact(), "{mutant:?}");
        }
    }

    #[test]
    fn cached_block_is_served_unless_it_may_be_stale() {
        let cache = DataCache::new(0).unwrap();
        let copy = |first, since| copy(&cache, first, since);
        cache.fetch(&chunks(1, 2), STREAM, |fetches| {
            number(fetches);
            assert!(copy(62, 1).is_empty(), "the fetch is in flight");
            cache.invalidate(BlockNo(40), BLOCK_BYTES);
            cache.keep(BlockNo(40), &[0; BLOCK_BYTES], Epoch(2));
            vec![true]
        });
        cache.fetch(&chunks(2, 1), STREAM, |_| panic!("the chunk is already cached"));
        cache.fetch(&chunks(3, 1), STREAM, |_| vec![false]);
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
        (10..10 + 3 * CHUNKS as u64)
            .for_each(|at| cache.fetch(&chunks(at, 1), STREAM, |_| vec![true]));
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
