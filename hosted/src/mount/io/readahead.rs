//! The readahead cache: device blocks, in aligned *chunks*.
//!
//! # Invariants
//!
//! * A chunk is read regardless of which files own its blocks. It serves a read only if its
//!   [epoch](outrider_core::lock::client::epochs) shows that no other client has changed that file
//!   since.
//! * A block is invalidated when a local write to it finishes, even in a chunk that is still being
//!   read. Any read of that block is ordered after the write.
//! * A thread waits for a chunk only while another is reading it. A chunk whose read failed serves
//!   nothing, and its error is not reported.
//! * All memory is allocated at startup.

use crate::mount::buffers::{PoolBuf, alloc_static};
use crate::sync::{locked, unpoisoned};
use outrider_core::lock::client::epochs::{Epoch, Epochs};
use outrider_hal::{BLOCK_BYTES, BlockNo};
use std::io::{self, IoSliceMut};
use std::ops::Range;
use std::sync::{Condvar, Mutex, MutexGuard};

/// Blocks per chunk. A chunk starts at a multiple of this.
pub(in crate::mount) const CHUNK_BLOCKS: u64 = u32::BITS as u64;
/// Chunks in the cache: 8 MiB.
pub(in crate::mount) const CHUNKS: usize = 64;

#[derive(Debug)]
struct Chunk {
    number: u64,
    epoch: Epoch,
    /// A bit for each valid block.
    valid: u32,
    /// The data. `None` while a thread is reading into it.
    bytes: Option<PoolBuf>,
    /// The sequence number of the fetch that loaded it.
    age: u64,
}

impl Chunk {
    fn serves(&self, number: u64, blocks: u32, since: Epoch) -> bool {
        self.number == number && self.valid & blocks == blocks && self.epoch >= since
    }
}

/// The readahead cache of one mount.
#[derive(Debug)]
pub(in crate::mount) struct ReadaheadCache {
    chunks: Mutex<Vec<Chunk>>,
    arrived: Condvar,
}

/// Splits a block range into chunks: the number of each, and a mask of its blocks.
fn by_chunk(first: BlockNo, bytes: usize) -> impl Iterator<Item = (u64, u32)> {
    let end = first.0 + bytes.div_ceil(BLOCK_BYTES) as u64;
    (first.0 / CHUNK_BLOCKS..end.div_ceil(CHUNK_BLOCKS)).map(move |number| {
        let below = |block: u64| {
            (1u64 << block.saturating_sub(number * CHUNK_BLOCKS).min(CHUNK_BLOCKS)) - 1
        };
        (number, (below(end) - below(first.0)) as u32)
    })
}

impl ReadaheadCache {
    pub(in crate::mount) fn new() -> io::Result<ReadaheadCache> {
        let chunk = |at| Chunk { number: 0, epoch: Epoch(0), valid: 0, bytes: Some(at), age: 0 };
        let chunks = alloc_static(CHUNK_BLOCKS as usize * BLOCK_BYTES, CHUNKS)?
            .into_iter()
            .map(chunk)
            .collect();
        Ok(ReadaheadCache { chunks: Mutex::new(chunks), arrived: Condvar::new() })
    }

    fn chunks(&self) -> MutexGuard<'_, Vec<Chunk>> {
        locked(&self.chunks)
    }

    /// Loads these chunks, starting at the first that is not cached, and evicts the oldest. `read`
    /// returns whether it has filled all buffers.
    pub(in crate::mount) fn fetch(
        &self,
        numbers: Range<u64>,
        epochs: Epochs,
        read: impl FnOnce(BlockNo, &mut [IoSliceMut<'_>]) -> bool,
    ) {
        let mut chunks = self.chunks();
        let is_cached = |at: &u64| chunks.iter().any(|it| it.serves(*at, u32::MAX, epochs.since));
        let Some(first) = numbers.clone().find(|number| !is_cached(number)) else { return };
        let age = 1 + chunks.iter().map(|chunk| chunk.age).max().unwrap_or(0);
        let take = |number| {
            let idle = chunks.iter_mut().enumerate().filter(|(_, at)| at.bytes.is_some());
            let (at, chunk) = idle.min_by_key(|(_, at)| (at.number != number, at.age))?;
            let new = Chunk { number, epoch: epochs.now, valid: u32::MAX, bytes: None, age };
            Some((at, std::mem::replace(chunk, new).bytes?))
        };
        let mut taken: Vec<_> = (first..numbers.end).map_while(take).collect();
        drop(chunks);
        let mut parts: Vec<_> = taken.iter_mut().map(|(_, at)| IoSliceMut::new(at)).collect();
        let valid = if read(BlockNo(first * CHUNK_BLOCKS), &mut parts) { u32::MAX } else { 0 };
        let mut chunks = self.chunks();
        for (at, bytes) in taken {
            chunks[at].bytes = Some(bytes);
            chunks[at].valid &= valid;
        }
        drop(chunks);
        self.arrived.notify_all();
    }

    /// Copies whole blocks up to the first that is not cached. Returns the number of bytes.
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
                match chunks.iter().find(|chunk| chunk.serves(number, blocks, since)) {
                    Some(Chunk { bytes: Some(bytes), .. }) => break bytes,
                    Some(_) if waits => {}
                    Some(_) | None => return done,
                }
                chunks = unpoisoned(self.arrived.wait(chunks));
            };
            let [skip, len] =
                [blocks.trailing_zeros(), blocks.count_ones()].map(|at| at as usize * BLOCK_BYTES);
            buf[done..][..len].copy_from_slice(&bytes[skip..][..len]);
            done += len;
        }
        done
    }

    /// Invalidates these blocks after a write to them, whether or not it succeeded.
    pub(in crate::mount) fn invalidate(&self, first: BlockNo, bytes: usize) {
        let mut chunks = self.chunks();
        for (number, blocks) in by_chunk(first, bytes) {
            chunks.iter_mut().filter(|at| at.number == number).for_each(|at| at.valid &= !blocks);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{BLOCK_BYTES, BlockNo, Epoch, Epochs, ReadaheadCache};

    #[test]
    fn cached_block_is_served_unless_it_may_be_stale() {
        let (cache, epochs) =
            (ReadaheadCache::new().unwrap(), Epochs { since: Epoch(1), now: Epoch(2) });
        let copy = |first, since| {
            let mut buf = [0; 4 * BLOCK_BYTES];
            let done = cache.copy(BlockNo(first), &mut buf, Epoch(since), false);
            buf[..done].iter().step_by(BLOCK_BYTES).copied().collect::<Vec<u8>>()
        };
        cache.fetch(1..3, epochs, |first, parts| {
            let blocks = parts.iter_mut().flat_map(|part| part.chunks_mut(BLOCK_BYTES));
            blocks.zip(first.0..).for_each(|(block, number)| block.fill(number as u8));
            assert!(copy(62, 1).is_empty(), "the fetch is in flight");
            cache.invalidate(BlockNo(40), BLOCK_BYTES);
            true
        });
        cache.fetch(2..3, epochs, |_, _| panic!("the chunk is already cached"));
        cache.fetch(3..4, epochs, |_, _| false);
        assert_eq!([copy(62, 2), copy(41, 2)], [[62, 63, 64, 65], [41, 42, 43, 44]]);
        assert_eq!(copy(94, 2), [94, 95]);
        assert!(copy(62, 3).is_empty() && copy(40, 2).is_empty());
    }
}
