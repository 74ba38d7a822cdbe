//! Detection of sequential reads, and sizing of the readahead window.
//!
//! Streams are detected by device address. Small files that were written in sequence are adjacent
//! on the device, so reading them forms one stream. In any other order, the second miss in a chunk
//! reads that chunk.
//!
//! # Invariants
//!
//! * A stream's window is at most twice what it has read under its lock, rounded up to a chunk. So
//!   little is wasted on random reads, or on a lock that is revoked often.
//! * The streams share half of the cache's smaller area,
//!   so none evicts what another is about to read.

use super::cache::{CHUNK_BLOCKS, CHUNKS};
use outrider_core::format::extent::Extent;
use outrider_core::lock::client::epochs::{Epoch, Epochs};
use std::collections::VecDeque;
use std::ops::Range;

/// Most streams that are tracked.
const STREAMS: usize = 16;
/// Most blocks that a stream may skip.
const GAP: u64 = 8;
/// Consecutive reads that make a stream sequential.
const SEQUENTIAL_MIN: u64 = 3;
/// A stream is idle after this many reads by others.
const IDLE_AFTER: u64 = 4 * STREAMS as u64;
/// Misses of small files that are remembered.
const MISSES: usize = 256;

#[derive(Debug)]
struct Stream {
    begun: Epoch,
    first: u64,
    /// The blocks of its last read, and that read's sequence number.
    last: Range<u64>,
    read_at: u64,
    reads: u64,
    /// The first chunk that has not been requested for it.
    requested: u64,
}

/// The streams, most recent first.
#[derive(Debug, Default)]
pub(in crate::mount) struct Streams {
    all: VecDeque<Stream>,
    reads: u64,
    /// The first block and the epoch of recent misses of small files, oldest first.
    misses: VecDeque<(u64, Epoch)>,
}

impl Streams {
    /// Records that this part of a small file was not cached. Returns the chunks to read ahead.
    pub(in crate::mount) fn on_small_file_miss(
        &mut self,
        extent: Extent,
        epochs: Epochs,
    ) -> Range<u64> {
        let (start, chunk) = (extent.start().0, extent.start().0 / CHUNK_BLOCKS);
        let earlier = self.misses.iter().position(|(block, _)| block / CHUNK_BLOCKS == chunk);
        if let Some((block, epoch)) = earlier.and_then(|at| self.misses.remove(at))
            && block != start
            && epoch >= epochs.since
        {
            return chunk..chunk + 1;
        }
        if self.misses.len() == MISSES {
            self.misses.pop_front();
        }
        self.misses.push_back((start, epochs.now));
        0..0
    }

    /// Records a read of `extent`. Returns the chunks to read ahead.
    pub(in crate::mount) fn on_read(&mut self, extent: Extent, epochs: Epochs) -> Range<u64> {
        let (start, end) = (extent.start().0, extent.end().0);
        self.reads += 1;
        let continues = |at: &Stream| (at.last.start..=at.last.end + GAP).contains(&start);
        let before = self.all.iter().position(continues).and_then(|at| self.all.remove(at));
        let (last, read_at) = (start..end, self.reads);
        let mut stream = match before.filter(|before| before.begun >= epochs.since) {
            Some(before) => Stream { last, read_at, reads: before.reads + 1, ..before },
            None => {
                Stream { begun: epochs.now, first: start, last, read_at, reads: 1, requested: 0 }
            }
        };
        let others = self
            .all
            .iter()
            .filter(|at| at.reads >= SEQUENTIAL_MIN && at.read_at + IDLE_AFTER > read_at);
        let share = (CHUNKS / 2 / (1 + others.count())) as u64 * CHUNK_BLOCKS;
        let window = share.min(2 * (end - stream.first));
        // Few large reads are cheaper, so wait until a quarter of the window is consumed.
        let is_due = stream.requested * CHUNK_BLOCKS <= end + window * 3 / 4;
        let mut chunks = 0..0;
        if stream.reads >= SEQUENTIAL_MIN && is_due && window >= extent.len() {
            chunks =
                stream.requested.max(end / CHUNK_BLOCKS)..(end + window).div_ceil(CHUNK_BLOCKS);
            stream.requested = chunks.end;
        }
        self.all.truncate(STREAMS - 1);
        self.all.push_front(stream);
        chunks
    }
}

#[cfg(test)]
mod tests {
    use super::{CHUNK_BLOCKS, CHUNKS, Epoch, Epochs, Extent, Streams};
    use outrider_hal::BlockNo;

    /// The chunks that are requested for single-block reads, given as block and epoch.
    fn requested(reads: impl Iterator<Item = (u64, u64)>) -> Vec<u64> {
        let mut streams = Streams::default();
        let follow = |(block, at)| {
            let epochs = Epochs { since: Epoch(at), now: Epoch(at) };
            streams.on_read(Extent::new(BlockNo(block), 1), epochs)
        };
        reads.flat_map(follow).collect()
    }

    #[test]
    fn each_chunk_is_requested_once_within_the_window() {
        let chunks = requested((0..100 * CHUNK_BLOCKS).map(|block| (block, 1)));
        assert!(chunks.iter().copied().eq(0..chunks.len() as u64));
        assert!((101..=101 + CHUNKS / 2).contains(&chunks.len()));
    }

    #[test]
    fn no_readahead_for_random_reads_or_revoked_locks() {
        assert!(requested((0..999).map(|at| (at * 7919 % 10_007, 1))).is_empty());
        assert!(requested((0..999).map(|at| (at, at / 2))).is_empty());
    }
}
