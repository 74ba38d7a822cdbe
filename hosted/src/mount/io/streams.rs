//! Detection of sequential reads, and sizing of the readahead window.
//!
//! A stream follows the offsets of one file, wherever its blocks are. Files that were written in
//! sequence are adjacent on the device, so a stream also continues into the file at the next
//! address. It then follows the device until the next jump, since the files ahead are unknown. For
//! small files in any other order, the second miss in a chunk reads that chunk.
//!
//! # Invariants
//!
//! * A stream's window is at most twice what it has read under its lock, rounded up to a chunk. So
//!   little is wasted on random reads, or on a lock that is revoked often.
//! * The streams share half of the cache's smaller area,
//!   so none evicts what another is about to read.

use super::cache::{CHUNK_BLOCKS, CHUNKS};
use outrider_core::format::Ino;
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

/// A request that reads, as its first transfer shows it.
#[derive(Debug)]
pub(in crate::mount) struct Read<'a> {
    pub(in crate::mount) ino: Ino,
    /// Its blocks in the file.
    pub(in crate::mount) blocks: Range<u64>,
    /// The first file block that may be read ahead. It is among `blocks` if later transfers of the
    /// request are to find theirs cached.
    pub(in crate::mount) ahead_from: u64,
    /// The transfer's extents: at least one.
    pub(in crate::mount) extents: &'a [Extent],
    pub(in crate::mount) epochs: Epochs,
}

/// The blocks to read ahead, which may be none.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::mount) enum Window {
    /// Blocks of the file. They may lie past its end.
    File(Range<u64>),
    /// Blocks of the device.
    Device(Range<u64>),
}

/// Consecutive reads, in blocks of a file or of the device.
#[derive(Debug, Default)]
struct Sequence {
    first: u64,
    last: Range<u64>,
    reads: u64,
    /// The first block that has not been requested for it.
    requested: u64,
}

impl Sequence {
    fn leads_to(&self, block: u64) -> bool {
        self.reads > 0 && (self.last.start..=self.last.end + GAP).contains(&block)
    }

    /// Adds a read, or begins again with it. Returns whether the read was consecutive.
    fn advance(&mut self, blocks: Range<u64>) -> bool {
        let is_consecutive = self.leads_to(blocks.start);
        if !is_consecutive {
            *self = Sequence { first: blocks.start, ..Sequence::default() };
        }
        (self.last, self.reads) = (blocks, self.reads + 1);
        is_consecutive
    }

    /// The end of a window of at most `share` blocks, if readahead is due.
    fn window_end(&self, share: u64) -> Option<u64> {
        let Range { start, end } = self.last;
        let window = share.min(2 * (end - self.first));
        // Few large reads are cheaper, so wait until over a quarter of the window is consumed.
        let is_due = self.requested < end + window * 3 / 4;
        (self.reads >= SEQUENTIAL_MIN && is_due && window >= end - start)
            .then(|| (end + window).next_multiple_of(CHUNK_BLOCKS))
    }

    /// Those of these blocks that were not requested before.
    fn request(&mut self, blocks: Range<u64>) -> Range<u64> {
        let start = self.requested.max(blocks.start);
        self.requested = self.requested.max(blocks.end);
        start..blocks.end
    }
}

#[derive(Debug)]
struct Stream {
    begun: Epoch,
    /// The file of its last read, and that read's sequence number.
    ino: Ino,
    read_at: u64,
    in_file: Sequence,
    on_device: Sequence,
    /// `on_device` began before `in_file`, and so predicts more.
    follows_device: bool,
}

impl Stream {
    fn new(read: &Read<'_>) -> Stream {
        let (read_at, in_file, on_device, follows_device) = Default::default();
        Stream {
            begun: read.epochs.now,
            ino: read.ino,
            read_at,
            in_file,
            on_device,
            follows_device,
        }
    }

    fn is_sequential(&self) -> bool {
        (if self.follows_device { &self.on_device } else { &self.in_file }).reads >= SEQUENTIAL_MIN
    }

    fn advance(&mut self, read: &Read<'_>, share: u64) -> Window {
        if std::mem::replace(&mut self.ino, read.ino) != read.ino {
            self.in_file = Sequence::default();
        }
        self.follows_device |= !self.in_file.advance(read.blocks.clone());
        for extent in read.extents {
            self.follows_device &= self.on_device.advance(extent.start().0..extent.end().0);
        }
        if self.follows_device {
            let start = self.on_device.last.end / CHUNK_BLOCKS * CHUNK_BLOCKS;
            let end = self.on_device.window_end(share).unwrap_or(0);
            Window::Device(self.on_device.request(start..end))
        } else {
            let end = self.in_file.window_end(share).unwrap_or(read.blocks.end);
            Window::File(self.in_file.request(read.ahead_from..end))
        }
    }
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
    /// Records that this part of a small file was not cached. Returns device blocks to read ahead.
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
            return chunk * CHUNK_BLOCKS..(chunk + 1) * CHUNK_BLOCKS;
        }
        if self.misses.len() == MISSES {
            self.misses.pop_front();
        }
        self.misses.push_back((start, epochs.now));
        0..0
    }

    /// The position of the stream that a read of this file block continues.
    fn find(&self, ino: Ino, block: u64) -> Option<usize> {
        self.all.iter().position(|it| it.ino == ino && it.in_file.leads_to(block))
    }

    /// Records a read.
    pub(in crate::mount) fn on_read(&mut self, read: &Read<'_>) -> Window {
        self.reads += 1;
        let is_adjacent = |it: &Stream| it.on_device.leads_to(read.extents[0].start().0);
        let at = self
            .find(read.ino, read.blocks.start)
            .or_else(|| self.all.iter().position(is_adjacent));
        let before =
            at.and_then(|at| self.all.remove(at)).filter(|it| it.begun >= read.epochs.since);
        let mut stream = before.unwrap_or_else(|| Stream::new(read));
        stream.read_at = self.reads;
        let others =
            self.all.iter().filter(|it| it.is_sequential() && it.read_at + IDLE_AFTER > self.reads);
        let window =
            stream.advance(read, (CHUNKS / 2 / (1 + others.count())) as u64 * CHUNK_BLOCKS);
        self.all.truncate(STREAMS - 1);
        self.all.push_front(stream);
        window
    }

    /// Records a read that needs no readahead, such as that of a hole. It keeps its stream going.
    pub(in crate::mount) fn on_skipped(&mut self, ino: Ino, blocks: Range<u64>) {
        if let Some(at) = self.find(ino, blocks.start) {
            self.all[at].in_file.last = blocks;
        }
    }

    /// Records that the window of a read is unmapped from this block on. The next read gets that.
    pub(in crate::mount) fn on_unmapped(&mut self, read: &Read<'_>, from: u64) {
        if let Some(at) = self.find(read.ino, read.blocks.start) {
            self.all[at].in_file.requested = from;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{CHUNK_BLOCKS, CHUNKS, Epoch, Epochs, Extent, Ino, Read, Streams, Window};
    use outrider_hal::BlockNo;

    const BLOCKS: u64 = 100 * CHUNK_BLOCKS;

    /// The file blocks and the device blocks that are requested for single-block reads. Each is
    /// given as its inode, file block, device block and epoch.
    fn requested(read: impl Fn(u64) -> [u64; 4]) -> [Vec<u64>; 2] {
        let (mut streams, mut file, mut device) = (Streams::default(), Vec::new(), Vec::new());
        for [ino, at, blkno, epoch] in (0..BLOCKS).map(read) {
            let epochs = Epochs { since: Epoch(epoch), now: Epoch(epoch) };
            let (ino, extents) = (Ino(ino), &[Extent::new(BlockNo(blkno), 1)]);
            let read = Read { ino, blocks: at..at + 1, ahead_from: at + 1, extents, epochs };
            match streams.on_read(&read) {
                Window::File(blocks) => file.extend(blocks),
                Window::Device(blocks) => device.extend(blocks),
            }
        }
        [file, device]
    }

    fn scattered(at: u64) -> u64 {
        at * 7919 % 10_007
    }

    fn assert_once_within_window(blocks: &[u64], first: u64) {
        let end = first + blocks.len() as u64;
        assert!(blocks.iter().copied().eq(first..end));
        assert!((101..=101 + CHUNKS as u64 / 2).contains(&(end / CHUNK_BLOCKS)));
    }

    #[test]
    fn file_is_followed_wherever_its_blocks_are() {
        for place in [scattered, |at| at] {
            let [file, device] = requested(|at| [1, at, place(at), 1]);
            assert_once_within_window(&file, 3);
            assert!(device.is_empty());
        }
    }

    #[test]
    fn adjacent_files_are_followed_on_the_device() {
        let [file, device] = requested(|at| [at / 2, at % 2, at, 1]);
        assert_once_within_window(&device, 0);
        assert!(file.is_empty());
    }

    #[test]
    fn reads_of_a_quarter_window_share_their_readahead() {
        let (mut streams, len) = (Streams::default(), CHUNKS as u64 / 8 * CHUNK_BLOCKS);
        let starts_readahead = |nth: &u64| {
            let (at, epochs) = (nth * len, Epochs { since: Epoch(1), now: Epoch(1) });
            let (blocks, extents) = (at..at + len, &[Extent::new(BlockNo(at), len)]);
            let read = Read { ino: Ino(1), ahead_from: blocks.end, blocks, extents, epochs };
            matches!(streams.on_read(&read), Window::File(blocks) if !blocks.is_empty())
        };
        assert_eq!((0..100).filter(starts_readahead).count(), 49);
    }

    #[test]
    fn jump_returns_a_stream_to_its_file() {
        let [file, device] = requested(|at| match at {
            0..5 => [at, 0, at, 1],
            _ => [4, at - 4, scattered(at), 1],
        });
        assert_once_within_window(&file, 3);
        assert_eq!(device.len() as u64, CHUNK_BLOCKS);
    }

    #[test]
    fn no_readahead_for_random_reads_or_revoked_locks() {
        assert!(requested(|at| [1, scattered(at), scattered(at), 1]).concat().is_empty());
        assert!(requested(|at| [1, at, at, at / 2]).concat().is_empty());
    }
}
