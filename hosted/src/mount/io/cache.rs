//! The data cache: device blocks that were read, read ahead or written.
//!
//! A read that bypasses the page cache, or a write of part of a block, would otherwise go to the
//! device each time. So the mount keeps blocks by their device address. A *slot* is the locked
//! memory of one block, and a *fetch* is a run of blocks that is being read ahead. See
//! `docs/internals/mount/data-cache.md`.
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
//! * Every block enters through the locked [`slots`], so progress needs no more memory. Those that
//!   are read can go on to an [`extension`], which the kernel takes back when it needs to.
//! * A read for the [page cache](Destination::PageCache) is no use of a block. So it brings none
//!   into the extension, and prolongs the stay of none.

use crate::mount::buffers::PoolBuf;
use crate::sync::{locked, unpoisoned};
use extension::{Contents, Extension};
use outrider_core::format::extent::Extent;
use outrider_core::lock::client::epochs::{Epoch, Epochs};
use outrider_core::mutant;
use outrider_hal::{BLOCK_BYTES, BlockNo};
pub(in crate::mount) use slots::{Area, CHUNK_BLOCKS, CHUNKS};
use slots::{STREAMING_BLOCKS, Slots};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

mod extension;
mod history;
pub(in crate::mount) mod reclaimable;
mod slots;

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

/// Where the data of a read goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::mount) enum Destination {
    /// To a caller that may ask for it again.
    Caller,
    /// Into the page cache, which serves the later reads of a paged descriptor.
    PageCache,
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

    /// The number of the block after its last.
    fn end(&self) -> u64 {
        self.first.0 + self.slots.len() as u64
    }
}

impl Contents {
    fn presence(&mut self, blkno: u64, since: Epoch) -> Presence {
        match self.slots.find(blkno, since) {
            Some(at) if self.slots.all[at].is_used => Presence::Used,
            Some(_) => Presence::Unused,
            None => {
                let is_reclaimable = self
                    .extension
                    .as_mut()
                    .is_some_and(|extension| extension.area.contains(blkno, since));
                if is_reclaimable { Presence::Used } else { Presence::Missing }
            }
        }
    }

    fn is_worth_keeping(&mut self, blkno: u64, since: Epoch) -> bool {
        self.extension.as_mut().is_some_and(|extension| extension.is_worth_keeping(blkno, since))
    }

    fn note_read(&mut self, at: usize, since: Epoch) {
        if let Some(extension) = &mut self.extension {
            extension.note_read((at, &mut self.slots.all[at]), since);
        }
    }

    /// Copies a block, if it is in memory.
    fn copy(&mut self, blkno: u64, since: Epoch, block: &mut [u8; BLOCK_BYTES]) -> bool {
        if let Some(at) = self.slots.find(blkno, since)
            && let Some(bytes) = &self.slots.all[at].bytes
        {
            block.copy_from_slice(bytes);
            self.slots.all[at].note_use();
            self.note_read(at, since);
            return true;
        }

        self.extension.as_mut().is_some_and(|extension| extension.area.copy(blkno, since, block))
    }

    /// Copies a block for the page cache, if it is in memory. That is no use of the block.
    fn hand_over(&mut self, blkno: u64, since: Epoch, block: &mut [u8; BLOCK_BYTES]) -> bool {
        if let Some(at) = self.slots.find(blkno, since)
            && let Some(bytes) = &self.slots.all[at].bytes
        {
            block.copy_from_slice(bytes);
            self.slots.spend(at);
            return true;
        }

        self.extension.as_mut().is_some_and(|extension| extension.area.peek(blkno, since, block))
    }

    /// Caches a block that the page cache has too, if a slot is spare.
    fn keep_spent(&mut self, blkno: u64, block: &[u8], epochs: Epochs) {
        let Some(at) = self.slots.place(blkno, Area::Spare) else { return };
        let slot = &mut self.slots.all[at];
        let Some(bytes) = &mut slot.bytes else { return };

        bytes.copy_from_slice(block);
        slot.renew(epochs, Area::Spare);
        self.slots.spend(at);
    }

    /// Caches a block, unless it is being read ahead. Returns its position.
    fn keep(&mut self, blkno: u64, block: &[u8], epochs: Epochs) -> Option<usize> {
        let at = self.slots.place(blkno, Area::Main)?;
        let slot = &mut self.slots.all[at];
        slot.bytes.as_mut()?.copy_from_slice(block);
        slot.renew(epochs, Area::Main);
        slot.note_use();
        Some(at)
    }

    /// The position of a block that is to be read ahead.
    fn place_ahead(&mut self, blkno: u64, area: Area) -> Option<usize> {
        match self.slots.place(blkno, area) {
            None if area == Area::Spare => self.slots.place(blkno, Area::Transit),
            position => position,
        }
    }

    /// Takes the slots for [`DataCache::fetch`], except those that are being read already.
    fn begin_fetches(&mut self, extents: &[Extent], epochs: Epochs, area: Area) -> Vec<Fetch> {
        let mut fetches = Vec::<Fetch>::new();
        for extent in extents {
            // Cached blocks at either end are left out. Those in between are read again.
            let blknos = extent.start().0..extent.end().0;
            let mut missing =
                blknos.filter(|blkno| self.presence(*blkno, epochs.since) == Presence::Missing);
            let Some(first) = missing.next() else { continue };
            let last = missing.next_back().unwrap_or(first);

            for blkno in first..=last {
                // Only the main area passes blocks on to the extension.
                let is_repeated =
                    area == Area::Streaming && self.is_worth_keeping(blkno, epochs.since);
                let area = if is_repeated { Area::Main } else { area };
                let Some(at) = self.place_ahead(blkno, area) else { return fetches };

                // The fetch has the slot's memory until its read ends.
                let slot = &mut self.slots.all[at];
                let Some(bytes) = slot.bytes.take() else { continue };
                slot.renew(epochs, area);
                slot.is_used &= area.is_paged();

                match fetches.last_mut() {
                    Some(fetch) if fetch.end() == blkno => fetch.slots.push((at, bytes)),
                    _ => fetches.push(Fetch { first: BlockNo(blkno), slots: vec![(at, bytes)] }),
                }
            }
        }
        fetches
    }
}

/// The data cache of one mount.
#[derive(Debug)]
pub(in crate::mount) struct DataCache {
    contents: Arc<Mutex<Contents>>,
    /// Signalled when fetches have ended.
    arrived: Condvar,
    main_blocks: usize,
}

/// The numbers of the blocks that hold this many bytes from `first` on.
fn blocks(first: BlockNo, bytes: usize) -> Range<u64> {
    first.0..first.0 + bytes.div_ceil(BLOCK_BYTES) as u64
}

impl DataCache {
    /// A cache whose [`Area::Main`] has this many bytes.
    pub(in crate::mount) fn new(bytes: usize) -> io::Result<DataCache> {
        let main_blocks = bytes / BLOCK_BYTES;
        let contents = Contents { slots: Slots::new(main_blocks)?, extension: None };
        let contents = Arc::new(Mutex::new(contents));
        Ok(DataCache { contents, arrived: Condvar::new(), main_blocks })
    }

    fn contents(&self) -> MutexGuard<'_, Contents> {
        locked(&self.contents)
    }

    /// Lets it use up to this many bytes of free memory too.
    pub(in crate::mount) fn extend(&self, bytes: u64) -> io::Result<()> {
        Extension::start(&self.contents, bytes, self.main_blocks)
    }

    pub(in crate::mount) fn is_extended(&self) -> bool {
        self.contents().extension.is_some()
    }

    /// Gives back the free memory that [`extend`](Self::extend) has let it use.
    pub(in crate::mount) fn shrink(&self) {
        Extension::stop(&self.contents);
    }

    /// The lines of its memory among the mount's counters.
    pub(in crate::mount) fn counters(&self) -> String {
        let Contents { slots, extension } = &mut *self.contents();
        let locked = slots.all.len() * BLOCK_BYTES;
        let reclaimable = extension.as_mut().map_or(0, |extension| extension.area.resident_bytes());
        format!("cache_bytes.locked {locked}\ncache_bytes.reclaimable {reclaimable}\n")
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
        let mut fetches = self.contents().begin_fetches(extents, epochs, area);
        if fetches.is_empty() {
            return;
        }

        // The cache is not locked during the read.
        let results = read(&mut fetches);
        assert_eq!(results.len(), fetches.len(), "each fetch has a result");

        let mut contents = self.contents();
        let slots = &mut contents.slots;
        for (fetch, is_read) in fetches.into_iter().zip(results) {
            mutant!(FailedReadaheadUsed => let is_read = true);
            for (at, bytes) in fetch.slots {
                mutant!(ReadaheadOutlivesWrite => slots.all[at].epoch = Some(epochs.now));
                slots.all[at].bytes = Some(bytes);
                // The epoch is not set again: a write may have invalidated the block meanwhile.
                if !is_read {
                    slots.all[at].epoch = None;
                }
            }
        }

        drop(contents);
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
        self.copy_to(Destination::Caller, first, buf, since, waits)
    }

    /// Copies whole blocks for this destination, up to the first that is missing. Returns the
    /// number of bytes. Unless it `waits`, a block that is being read ahead counts as missing.
    pub(in crate::mount) fn copy_to(
        &self,
        destination: Destination,
        first: BlockNo,
        buf: &mut [u8],
        since: Epoch,
        waits: bool,
    ) -> usize {
        let copy = match destination {
            Destination::Caller => Contents::copy,
            Destination::PageCache => Contents::hand_over,
        };

        let mut contents = self.contents();
        let mut done = 0;
        for (blkno, block) in (first.0..).zip(buf.as_chunks_mut().0) {
            if done > 0 && blkno.is_multiple_of(CHUNK_BLOCKS) {
                // A large copy lets other threads in.
                drop(contents);
                contents = self.contents();
            }

            while !copy(&mut contents, blkno, since, block) {
                if !waits || contents.slots.find(blkno, since).is_none() {
                    return done;
                }
                contents = unpoisoned(self.arrived.wait(contents));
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
        let mut contents = self.contents();
        let mut least = Presence::Used;
        for blkno in blocks(first, bytes) {
            least = least.min(contents.presence(blkno, since));
            if least == Presence::Missing {
                break;
            }
        }
        least
    }

    /// Caches whole blocks that a transfer has written.
    pub(in crate::mount) fn keep(&self, first: BlockNo, data: &[u8], epochs: Epochs) {
        for (blkno, block) in (first.0..).zip(data.chunks(BLOCK_BYTES)) {
            self.contents().keep(blkno, block, epochs);
        }
    }

    /// Caches whole blocks that a transfer has read: all if it `is_kept`, otherwise those that were
    /// read before, and can stay. Those for the page cache stay only briefly.
    pub(in crate::mount) fn keep_read(
        &self,
        destination: Destination,
        first: BlockNo,
        data: &[u8],
        epochs: Epochs,
        is_kept: bool,
    ) {
        for (blkno, block) in (first.0..).zip(data.chunks(BLOCK_BYTES)) {
            let contents = &mut *self.contents();
            if destination == Destination::PageCache {
                if is_kept {
                    contents.keep_spent(blkno, block, epochs);
                }
            } else if (is_kept || contents.is_worth_keeping(blkno, epochs.since))
                && let Some(at) = contents.keep(blkno, block, epochs)
            {
                contents.note_read(at, epochs.since);
            } else if let Some(extension) = &mut contents.extension {
                extension.note_uncached_read(blkno, epochs.now, epochs.since);
            }
        }
    }

    /// Invalidates these blocks after a write to them, whether or not it succeeded.
    pub(in crate::mount) fn invalidate(&self, first: BlockNo, bytes: usize) {
        let Contents { slots, extension } = &mut *self.contents();
        for blkno in blocks(first, bytes) {
            if let Some(at) = slots.position(blkno) {
                slots.all[at].epoch = None;
            }
            if let Some(extension) = extension {
                extension.invalidate(blkno);
            }
        }
    }
}

impl Drop for DataCache {
    fn drop(&mut self) {
        self.shrink();
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Area, BLOCK_BYTES, BlockNo, CHUNK_BLOCKS, CHUNKS, DataCache, Destination, Epoch, Epochs,
        Extent, Fetch, Presence,
    };

    const EPOCHS: Epochs = Epochs { since: Epoch(1), now: Epoch(2) };
    const STREAM: (Epochs, Area) = (EPOCHS, Area::Streaming);

    /// The first byte of each of up to four cached blocks.
    fn copy(cache: &DataCache, first: u64, since: u64) -> Vec<u8> {
        let mut buf = [0; 4 * BLOCK_BYTES];
        let done = cache.copy(BlockNo(first), &mut buf, Epoch(since), false);
        buf[..done].iter().step_by(BLOCK_BYTES).copied().collect()
    }

    fn during(epoch: u64) -> Epochs {
        Epochs { since: Epoch(epoch), now: Epoch(epoch) }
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
            cache.keep(BlockNo(40), &[0; BLOCK_BYTES], during(2));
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
        cache.keep(BlockNo(30), &[1; 4 * BLOCK_BYTES], during(1));
        cache.keep(BlockNo(30), &[5; 2 * BLOCK_BYTES], during(5));
        (10..10 + 3 * CHUNKS as u64)
            .for_each(|at| cache.fetch(&chunks(at, 1), STREAM, |_| vec![true]));
        assert_eq!([copy(&cache, 30, 1), copy(&cache, 30, 5)], [vec![5, 5, 1, 1], vec![5, 5]]);
    }

    #[test]
    fn scattered_blocks_that_are_used_again_outlast_others() {
        let cache = DataCache::new(8 * BLOCK_BYTES).unwrap();
        let keep = |nth: u64| cache.keep(BlockNo(100 * nth), &[nth as u8; BLOCK_BYTES], during(1));
        (0..4).for_each(keep);
        for nth in 4..99 {
            assert_eq!([0, 100, 200, 300].map(|at| copy(&cache, at, 1)), [[0], [1], [2], [3]]);
            keep(nth);
        }
        assert!(copy(&cache, 400, 1).is_empty());
        assert_eq!(cache.contents().slots.index.len(), 8);
    }

    /// A cache of 1,024 locked blocks and 4,096 reclaimable ones.
    fn extended() -> DataCache {
        let cache = DataCache::new(1024 * BLOCK_BYTES).unwrap();
        cache.extend(4096 * BLOCK_BYTES as u64).unwrap();
        cache
    }

    /// Reads blocks no faster than they are copied. Returns the number of misses.
    fn pass(cache: &DataCache, blocks: std::ops::Range<u64>, is_kept: bool) -> usize {
        let misses = |blkno: &u64| {
            let (first, mut found) = (BlockNo(*blkno), [1; BLOCK_BYTES]);
            let block = [(blkno % 251) as u8; BLOCK_BYTES];
            while cache.contents().extension.as_ref().is_some_and(|it| it.has_batch()) {
                std::thread::yield_now();
            }
            let is_cached = cache.copy(first, &mut found, EPOCHS.since, false) > 0;
            match is_cached {
                true => assert!(found == block, "block {blkno}"),
                false => cache.keep_read(Destination::Caller, first, &block, EPOCHS, is_kept),
            }
            !is_cached
        };
        blocks.filter(misses).count()
    }

    #[test]
    fn small_files_are_cached_by_their_first_read_and_streams_by_their_second() {
        for (is_kept, misses) in [(true, [3000, 0, 0]), (false, [3000, 3000, 0])] {
            let cache = extended();
            assert_eq!([(); 3].map(|()| pass(&cache, 0..3000, is_kept)), misses);
        }
    }

    #[test]
    fn only_repeated_reads_displace_reclaimable_blocks() {
        let cache = extended();
        pass(&cache, 0..3000, true);
        pass(&cache, 10_000..30_000, true);
        assert_eq!(pass(&cache, 0..3000, true), 0);
        let misses = [(); 4].map(|()| pass(&cache, 40_000..43_000, true));
        assert_eq!(misses[3], 0, "{misses:?}");
    }

    #[test]
    fn cycle_that_is_longer_than_the_cache_keeps_a_part() {
        for (blocks, is_kept) in [(6000, false), (6000, true), (20_000, false), (50_000, false)] {
            let cache = extended();
            let hits = [(); 10].map(|()| blocks as usize - pass(&cache, 0..blocks, is_kept));
            assert!(hits[7..].iter().all(|hits| *hits >= 3700), "{blocks}: {hits:?}");
        }
    }

    #[test]
    fn new_working_set_replaces_the_part_of_a_cycle() {
        for (blocks, hits_min) in [(3000, 3000), (6000, 3700)] {
            let cache = extended();
            (0..4).for_each(|_| _ = pass(&cache, 100_000..106_000, false));

            let hits = [(); 5].map(|()| blocks as usize - pass(&cache, 0..blocks, false));
            assert!(hits[4] >= hits_min, "{blocks}: {hits:?}");
        }
    }

    #[test]
    fn cache_works_after_it_has_shrunk_and_grown() {
        let cache = extended();
        pass(&cache, 0..3000, true);
        cache.shrink();
        assert_eq!([(); 2].map(|()| pass(&cache, 0..1024, true)), [1024, 0]);
        cache.extend(4096 * BLOCK_BYTES as u64).unwrap();
        assert_eq!([(); 2].map(|()| pass(&cache, 0..3000, true)), [3000 - 1024, 0]);
    }

    /// Reads chunks ahead for the page cache.
    fn fetch_paged(cache: &DataCache, first: u64, count: u64) {
        cache.fetch(&chunks(first, count), (EPOCHS, Area::Spare), |fetches| {
            number(fetches);
            vec![true; fetches.len()]
        });
    }

    /// Reads a block for the page cache. Returns whether it was cached.
    fn read_paged(cache: &DataCache, blkno: u64) -> bool {
        let (to, mut block) = (Destination::PageCache, [0; BLOCK_BYTES]);
        let is_cached = cache.copy_to(to, BlockNo(blkno), &mut block, EPOCHS.since, false) > 0;
        match is_cached {
            true => assert_eq!(block[0], blkno as u8),
            false => cache.keep_read(to, BlockNo(blkno), &[blkno as u8; BLOCK_BYTES], EPOCHS, true),
        }
        is_cached
    }

    /// Reads chunks for the page cache, after reading them ahead.
    fn stream_paged(cache: &DataCache, chunks: std::ops::Range<u64>) {
        for chunk in chunks {
            fetch_paged(cache, chunk, 1);
            let mut blocks = chunk * CHUNK_BLOCKS..(chunk + 1) * CHUNK_BLOCKS;
            assert!(blocks.all(|blkno| read_paged(cache, blkno)), "chunk {chunk}");
        }
    }

    #[test]
    fn blocks_for_the_page_cache_take_little_memory() {
        let cache = DataCache::new(8192 * BLOCK_BYTES).unwrap();
        cache.extend(8192 * BLOCK_BYTES as u64).unwrap();

        for _ in 0..3 {
            stream_paged(&cache, 0..200);
            (10_000..16_000).for_each(|blkno| _ = read_paged(&cache, blkno));
        }

        let contents = cache.contents();
        assert!(contents.slots.all.len() < 1100, "{}", contents.slots.all.len());
        assert!(contents.slots.all.iter().all(|slot| !slot.is_queued && !slot.is_used));
        assert_eq!(contents.extension.as_ref().unwrap().area.room(), 8192);
    }

    #[test]
    fn blocks_for_the_page_cache_displace_no_others_and_leave_first() {
        for useful in [2048, 4096] {
            let cache = DataCache::new(4096 * BLOCK_BYTES).unwrap();
            pass(&cache, 0..useful, true);

            stream_paged(&cache, 1000..1400);
            (10_000..16_000).for_each(|blkno| _ = read_paged(&cache, blkno));

            assert_eq!(pass(&cache, useful..4096, true) as u64, 4096 - useful);
            assert_eq!(pass(&cache, 0..4096, true), 0);
        }
    }

    #[test]
    fn readahead_for_the_page_cache_waits_for_its_read_but_not_for_ever() {
        let cache = DataCache::new(8192 * BLOCK_BYTES).unwrap();
        (1000..1256).for_each(|chunk| fetch_paged(&cache, chunk, 1));
        stream_paged(&cache, 2000..2600);

        // More than the streaming area holds.
        (0..128).for_each(|chunk| fetch_paged(&cache, chunk, 1));
        stream_paged(&cache, 3000..3100);
        assert!((0..128 * CHUNK_BLOCKS).all(|blkno| read_paged(&cache, blkno)));
    }

    fn written_blocks_are_read_again() -> bool {
        let cache = extended();
        pass(&cache, 0..3000, true);
        cache.invalidate(BlockNo(100), 2900 * BLOCK_BYTES);
        pass(&cache, 0..3000, true) == 2900
    }

    #[test]
    fn write_invalidates_reclaimable_and_queued_blocks() {
        assert!(written_blocks_are_read_again());
    }

    #[cfg(debug_assertions)]
    #[test]
    fn reclaimable_block_that_outlives_a_write_is_caught() {
        use outrider_core::mutant::{Mutant, activate};
        activate(Some(Mutant::ReclaimableOutlivesWrite));
        assert!(!written_blocks_are_read_again());
    }
}
