//! The data cache: device blocks that were read, read ahead or written, in aligned *chunks*.
//!
//! # Invariants
//!
//! * A block is cached regardless of which file owns it. It serves a read only if its
//!   [epoch](outrider_core::lock::client::epochs) shows that no other client has changed that file
//!   since.
//! * A block is invalidated when a local write to it finishes, even in a chunk that is still being
//!   read. Any read of that block is ordered after the write.
//! * A transfer's blocks are [kept](DataCache::keep) before it completes, so while no other
//!   transfer of this host may write them.
//! * A thread waits for a chunk only while another is reading it. A chunk whose read failed serves
//!   nothing, and its error is not reported.
//! * Large files are read ahead into chunks of their own, so they evict no other data. In each
//!   [`Area`] the oldest chunk is reused first.
//! * All memory is mapped at startup.

use crate::mount::buffers::{PoolBuf, alloc_static};
use crate::sync::{locked, unpoisoned};
use outrider_core::lock::client::epochs::{Epoch, Epochs};
use outrider_hal::{BLOCK_BYTES, BlockNo};
use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::ops::Range;
use std::sync::{Condvar, Mutex, MutexGuard};

/// Blocks per chunk. A chunk starts at a multiple of this.
pub(in crate::mount) const CHUNK_BLOCKS: u64 = u32::BITS as u64;
const CHUNK_BYTES: usize = CHUNK_BLOCKS as usize * BLOCK_BYTES;
/// Chunks of [`Area::Streaming`]: 8 MiB.
pub(in crate::mount) const CHUNKS: usize = 64;

/// A part of the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::mount) enum Area {
    /// For data that is probably read once.
    Streaming,
    /// For data that may be read again.
    Main,
}

#[derive(Debug)]
struct Chunk {
    number: u64,
    /// A bit for each valid block.
    valid: u32,
    /// A bit for each block that was read ahead, and has served no read yet.
    unused: u32,
    epochs: [Epoch; CHUNK_BLOCKS as usize],
    /// The data. `None` while a thread is reading into it.
    bytes: Option<PoolBuf>,
}

impl Chunk {
    fn serves(&self, blocks: u32, since: Epoch) -> bool {
        self.valid & blocks == blocks && self.epochs[span(blocks)].iter().all(|at| *at >= since)
    }
}

#[derive(Debug)]
struct Chunks {
    /// Those of [`Area::Streaming`] come first.
    all: Vec<Chunk>,
    /// Positions in `all`, by chunk number.
    index: BTreeMap<u64, usize>,
    /// The number of chunks that each area has reused.
    turns: [usize; 2],
}

impl Chunks {
    fn find(&mut self, number: u64) -> Option<&mut Chunk> {
        self.index.get(&number).map(|at| &mut self.all[*at])
    }

    /// The position of this chunk, for which the area's oldest is reused if necessary. `None` if no
    /// chunk is idle.
    fn place(&mut self, number: u64, area: Area) -> Option<usize> {
        if let Some(at) = self.index.get(&number) {
            return Some(*at);
        }
        let (first, count) = match area {
            Area::Streaming => (0, CHUNKS),
            Area::Main => (CHUNKS, self.all.len() - CHUNKS),
        };
        let turn = &mut self.turns[area as usize];
        let advance = |_| {
            *turn = (*turn + 1) % count;
            first + *turn
        };
        let at = (0..count).map(advance).find(|at| self.all[*at].bytes.is_some())?;
        let chunk = &mut self.all[at];
        self.index.remove(&chunk.number);
        self.index.insert(number, at);
        (chunk.number, chunk.valid) = (number, 0);
        Some(at)
    }
}

/// The data cache of one mount.
#[derive(Debug)]
pub(in crate::mount) struct DataCache {
    chunks: Mutex<Chunks>,
    arrived: Condvar,
}

/// Splits a block range into chunks: the number of each, and a mask of its blocks.
fn by_chunk(first: BlockNo, bytes: usize) -> impl Iterator<Item = (u64, u32)> {
    let end = first.0 + bytes.div_ceil(BLOCK_BYTES) as u64;
    let mask = move |number| {
        let below = |block: u64| {
            (1u64 << block.saturating_sub(number * CHUNK_BLOCKS).min(CHUNK_BLOCKS)) - 1
        };
        (number, (below(end) - below(first.0)) as u32)
    };
    (first.0 / CHUNK_BLOCKS..end.div_ceil(CHUNK_BLOCKS)).map(mask).filter(|(_, mask)| *mask != 0)
}

/// The positions of the consecutive blocks in a mask.
fn span(blocks: u32) -> Range<usize> {
    let first = blocks.trailing_zeros() as usize;
    first..first + blocks.count_ones() as usize
}

/// The bytes of those blocks in their chunk.
fn byte_span(blocks: u32) -> Range<usize> {
    let Range { start, end } = span(blocks);
    start * BLOCK_BYTES..end * BLOCK_BYTES
}

impl DataCache {
    /// A cache whose [`Area::Main`] has this many bytes.
    pub(in crate::mount) fn new(bytes: usize) -> io::Result<DataCache> {
        let epochs = [Epoch(0); CHUNK_BLOCKS as usize];
        let chunk = |at| Chunk { number: u64::MAX, valid: 0, unused: 0, epochs, bytes: Some(at) };
        let buffers = alloc_static(CHUNK_BYTES, CHUNKS + bytes / CHUNK_BYTES)?;
        let all = buffers.into_iter().map(chunk).collect();
        let chunks = Mutex::new(Chunks { all, index: BTreeMap::new(), turns: [0; 2] });
        Ok(DataCache { chunks, arrived: Condvar::new() })
    }

    fn chunks(&self) -> MutexGuard<'_, Chunks> {
        locked(&self.chunks)
    }

    /// Loads these chunks, starting at the first that is not cached. `read` returns whether it has
    /// filled all buffers.
    pub(in crate::mount) fn fetch(
        &self,
        numbers: Range<u64>,
        (epochs, area): (Epochs, Area),
        read: impl FnOnce(BlockNo, &mut [IoSliceMut<'_>]) -> bool,
    ) {
        let mut chunks = self.chunks();
        // A smaller area would evict what is about to be read.
        let area = if chunks.all.len() < 2 * CHUNKS { Area::Streaming } else { area };
        let is_missing =
            |at: &u64| chunks.find(*at).is_none_or(|it| !it.serves(u32::MAX, epochs.since));
        let Some(first) = numbers.clone().find(is_missing) else { return };
        let take = |number| {
            let at = chunks.place(number, area)?;
            let chunk = &mut chunks.all[at];
            let bytes = chunk.bytes.take()?;
            (chunk.valid, chunk.unused) = (u32::MAX, u32::MAX);
            chunk.epochs.fill(epochs.now);
            Some((at, bytes))
        };
        let mut taken: Vec<_> = (first..numbers.end).map_while(take).collect();
        drop(chunks);
        if taken.is_empty() {
            return;
        }
        let mut parts: Vec<_> = taken.iter_mut().map(|(_, at)| IoSliceMut::new(at)).collect();
        let valid = if read(BlockNo(first * CHUNK_BLOCKS), &mut parts) { u32::MAX } else { 0 };
        let mut chunks = self.chunks();
        for (at, bytes) in taken {
            chunks.all[at].bytes = Some(bytes);
            chunks.all[at].valid &= valid;
        }
        drop(chunks);
        self.arrived.notify_all();
    }

    /// Copies whole blocks up to the first chunk that lacks one. Returns the number of bytes.
    pub(in crate::mount) fn copy(
        &self,
        first: BlockNo,
        buf: &mut [u8],
        since: Epoch,
        waits: bool,
    ) -> usize {
        let mut done = 0;
        for (number, blocks) in by_chunk(first, buf.len()) {
            let mut chunks = self.chunks();
            let bytes = loop {
                match chunks.find(number).filter(|chunk| chunk.serves(blocks, since)) {
                    Some(Chunk { bytes: Some(bytes), unused, .. }) => {
                        *unused &= !blocks;
                        break &bytes[byte_span(blocks)];
                    }
                    Some(_) if waits => {}
                    Some(_) | None => return done,
                }
                chunks = unpoisoned(self.arrived.wait(chunks));
            };
            buf[done..][..bytes.len()].copy_from_slice(bytes);
            done += bytes.len();
        }
        done
    }

    /// Whether all these blocks are cached because they were used before. Their neighbours then
    /// need no readahead.
    pub(in crate::mount) fn has_used(&self, first: BlockNo, bytes: usize, since: Epoch) -> bool {
        let mut chunks = self.chunks();
        by_chunk(first, bytes).all(|(number, blocks)| {
            chunks
                .find(number)
                .is_some_and(|it| it.serves(blocks, since) && it.unused & blocks == 0)
        })
    }

    /// Caches whole blocks that a transfer has read or written in this epoch.
    pub(in crate::mount) fn keep(&self, first: BlockNo, mut data: &[u8], epoch: Epoch) {
        for (number, blocks) in by_chunk(first, data.len()) {
            let part;
            (part, data) = data.split_at(byte_span(blocks).len());
            let mut chunks = self.chunks();
            let Some(at) = chunks.place(number, Area::Main) else { return };
            let chunk = &mut chunks.all[at];
            if let Some(bytes) = &mut chunk.bytes {
                bytes[byte_span(blocks)].copy_from_slice(part);
                chunk.epochs[span(blocks)].fill(epoch);
                (chunk.valid, chunk.unused) = (chunk.valid | blocks, chunk.unused & !blocks);
            }
        }
    }

    /// Invalidates these blocks after a write to them, whether or not it succeeded.
    pub(in crate::mount) fn invalidate(&self, first: BlockNo, bytes: usize) {
        let mut chunks = self.chunks();
        for (number, blocks) in by_chunk(first, bytes) {
            chunks.find(number).into_iter().for_each(|chunk| chunk.valid &= !blocks);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Area, BLOCK_BYTES, BlockNo, CHUNK_BYTES, CHUNKS, DataCache, Epoch, Epochs};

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
        let has_used = |first| cache.has_used(BlockNo(first), BLOCK_BYTES, Epoch(2));
        assert_eq!([41, 50].map(has_used), [true, false]);
    }

    #[test]
    fn kept_block_has_its_own_epoch_and_outlasts_a_stream() {
        let cache = DataCache::new(2 * CHUNK_BYTES).unwrap();
        cache.keep(BlockNo(30), &[1; 4 * BLOCK_BYTES], Epoch(1));
        cache.keep(BlockNo(30), &[5; 2 * BLOCK_BYTES], Epoch(5));
        (10..10 + 3 * CHUNKS as u64).for_each(|at| cache.fetch(at..at + 1, STREAM, |_, _| true));
        assert_eq!([copy(&cache, 30, 1), copy(&cache, 30, 5)], [vec![5, 5, 1, 1], vec![5, 5]]);
        // The oldest chunk is reused, and keeps none of its blocks.
        cache.keep(BlockNo(64), &[9; BLOCK_BYTES], Epoch(5));
        assert!(copy(&cache, 30, 1).is_empty() && copy(&cache, 94, 1).is_empty());
    }
}
