//! Who reads along the device, and what he will want next.
//!
//! Small files that were written one after the other lie so, too: to read them is one stream.
//!
//! # Invariants
//!
//! * Ahead of a stream is at most twice what it has read under its lock, up to the end of that
//!   track: little is read in vain by who jumps about, or whose lock is taken all the time.
//! * Streams share half of the tracks, so none drives out what another is about to read.
//!
//! What this module deliberately doesn't know: files, and what was read.

use super::readahead::{TRACK, TRACKS};
use outrider_core::format::extent::Extent;
use outrider_core::lock::client::epochs::{Epoch, Epochs};
use std::collections::VecDeque;
use std::ops::Range;

/// Streams that are followed.
const STREAMS: usize = 16;
/// Blocks that a stream may leave out.
const GAP: u64 = 8;
/// So many reads in a row are no accident.
const ROW: u64 = 3;
/// A stream that has no part in so many reads rests.
const RESTS: u64 = 4 * STREAMS as u64;

#[derive(Debug)]
struct Stream {
    begun: Epoch,
    first: u64,
    /// The blocks of its last read, and which of all reads that was.
    last: Range<u64>,
    read_at: u64,
    reads: u64,
    /// The first track that was not wanted for it.
    wanted: u64,
}

/// The streams, the latest first.
#[derive(Debug, Default)]
pub(in crate::mount) struct Streams {
    all: VecDeque<Stream>,
    reads: u64,
}

impl Streams {
    /// These blocks are being read: the tracks to read ahead.
    pub(in crate::mount) fn follow(&mut self, extent: Extent, epochs: Epochs) -> Range<u64> {
        let (start, end) = (extent.start().0, extent.end().0);
        self.reads += 1;
        let leads_here = |at: &Stream| (at.last.start..=at.last.end + GAP).contains(&start);
        let before = self.all.iter().position(leads_here).and_then(|at| self.all.remove(at));
        let (last, read_at) = (start..end, self.reads);
        let mut stream = match before.filter(|before| before.begun >= epochs.since) {
            Some(before) => Stream { last, read_at, reads: before.reads + 1, ..before },
            None => Stream { begun: epochs.now, first: start, last, read_at, reads: 1, wanted: 0 },
        };
        let others = self.all.iter().filter(|at| at.reads >= ROW && at.read_at + RESTS > read_at);
        let share = (TRACKS / 2 / (1 + others.count())) as u64 * TRACK;
        let window = share.min(2 * (end - stream.first));
        // Few large reads are cheaper: more is wanted when a part of the window is used up.
        let is_due = stream.wanted * TRACK <= end + window * 3 / 4;
        let mut tracks = 0..0;
        if stream.reads >= ROW && is_due && window >= extent.len() {
            tracks = stream.wanted.max(end / TRACK)..(end + window).div_ceil(TRACK);
            stream.wanted = tracks.end;
        }
        self.all.truncate(STREAMS - 1);
        self.all.push_front(stream);
        tracks
    }
}

#[cfg(test)]
mod tests {
    use super::{Epoch, Epochs, Extent, Streams, TRACK, TRACKS};
    use outrider_hal::BlockNo;

    /// The tracks that are wanted for reads of one block each, in some epoch.
    fn wanted(reads: impl Iterator<Item = (u64, u64)>) -> Vec<u64> {
        let mut streams = Streams::default();
        let follow = |(block, at)| {
            let epochs = Epochs { since: Epoch(at), now: Epoch(at) };
            streams.follow(Extent::new(BlockNo(block), 1), epochs)
        };
        reads.flat_map(follow).collect()
    }

    #[test]
    fn each_track_is_wanted_once_and_not_too_early() {
        let tracks = wanted((0..100 * TRACK).map(|block| (block, 1)));
        assert!(tracks.iter().copied().eq(0..tracks.len() as u64));
        assert!((101..=101 + TRACKS / 2).contains(&tracks.len()));
    }

    #[test]
    fn none_is_for_who_jumps_or_loses_his_lock() {
        assert!(wanted((0..999).map(|at| (at * 7919 % 10_007, 1))).is_empty());
        assert!(wanted((0..999).map(|at| (at, at / 2))).is_empty());
    }
}
