//! Coalescing of small write-behind writes: copies that absorb later writes, and the delay that
//! gives those time to arrive.
//!
//! # Invariants
//!
//! * Writes are delayed only within a burst, and for at most [`DELAY`]. A program that writes a
//!   little and then syncs loses no time.

use crate::fuse::Buffer;
use outrider_core::client::op::{IoRange, Place, Transfer};
use outrider_core::lock::client::epochs::Epochs;
use outrider_hal::{BLOCK_BYTES, BlockNo};
use std::ops::Range;
use std::time::{Duration, Instant};

/// How long a write waits for adjacent ones.
const DELAY: Duration = Duration::from_millis(4);
/// This many writes, each within [`DELAY`] of the last, form a burst.
const BURST: u32 = 8;

/// A pending write to consecutive blocks.
#[derive(Debug)]
pub(super) struct SmallWrite {
    first: BlockNo,
    blocks: Buffer,
    /// The bytes to write. The others keep their contents on the device.
    dirty: Range<usize>,
    /// Those of the first write that it holds.
    pub(super) epochs: Option<Epochs>,
    /// One of the writes that it holds was [initializing](Transfer::is_initializing).
    pub(super) is_initializing: bool,
    /// It has been offered to the ring. Only a worker retries it.
    pub(super) was_offered: bool,
}

impl SmallWrite {
    /// Copies a write that has this one range. `None` for a hole.
    pub(super) fn new(range: &IoRange, transfer: &Transfer, data: &[u8]) -> Option<SmallWrite> {
        let start = (range.at % BLOCK_BYTES as u64) as usize;
        let len = range.blocks() as usize * BLOCK_BYTES;
        let blocks = if data.len() == len {
            Buffer::copy(data)
        } else {
            let mut blocks = Buffer::new(len);
            blocks[start..][..data.len()].copy_from_slice(data);
            blocks
        };
        let (first, dirty) = match range.place {
            Place::Unwritten(first) => (first, 0..blocks.len()),
            Place::Blocks(first) => (first, start..start + data.len()),
            Place::Hole => return None,
        };
        let (epochs, is_initializing) = (transfer.epochs, transfer.is_initializing());
        Some(SmallWrite { first, blocks, dirty, epochs, is_initializing, was_offered: false })
    }

    /// A write of whole blocks that keeps their buffer.
    pub(super) fn of_blocks(first: BlockNo, transfer: &Transfer, blocks: Buffer) -> SmallWrite {
        let (epochs, is_initializing) = (transfer.epochs, transfer.is_initializing());
        SmallWrite {
            first,
            dirty: 0..blocks.len(),
            blocks,
            epochs,
            is_initializing,
            was_offered: false,
        }
    }

    /// Gives the buffer back.
    pub(super) fn into_blocks(self) -> Buffer {
        self.blocks
    }

    /// Merges a later write that lies within these blocks and leaves no gap. Returns whether it
    /// did.
    pub(super) fn absorb(&mut self, later: &SmallWrite) -> bool {
        let count = (self.blocks.len() / BLOCK_BYTES) as u64;
        let Some(skip) = later.first.0.checked_sub(self.first.0).filter(|at| *at < count) else {
            return false;
        };
        let skip = skip as usize * BLOCK_BYTES;
        let (start, end) = (skip + later.dirty.start, skip + later.dirty.end);
        let fits = end <= self.blocks.len() && start <= self.dirty.end && self.dirty.start <= end;
        if fits {
            self.blocks[start..end].copy_from_slice(later.written().1);
            self.dirty = self.dirty.start.min(start)..self.dirty.end.max(end);
            self.is_initializing |= later.is_initializing;
        }
        fits
    }

    /// The blocks, if they need no read-modify-write.
    pub(super) fn whole(&self) -> Option<&[u8]> {
        (self.dirty.len() == self.blocks.len()).then_some(&self.blocks)
    }

    /// The blocks, for a ring.
    pub(super) fn blocks_mut(&mut self) -> &mut [u8] {
        &mut self.blocks
    }

    /// The range and the bytes to write.
    pub(super) fn written(&self) -> (IoRange, &[u8]) {
        let (at, len) = (self.dirty.start as u64, self.dirty.len() as u32);
        (IoRange { at, len, place: Place::Blocks(self.first) }, &self.blocks[self.dirty.clone()])
    }
}

/// The timer that delays small writes during a burst.
#[derive(Debug, Default)]
pub(super) struct CoalesceTimer {
    last: Option<Instant>,
    burst: u32,
    until: Option<Instant>,
}

impl CoalesceTimer {
    /// Records a small write. Only the first in the queue can start a delay.
    pub(super) fn note_write(&mut self, is_first: bool) {
        let now = Instant::now();
        let follows = self.last.replace(now).is_some_and(|last| now < last + DELAY);
        self.burst = if follows { BURST.min(self.burst + 1) } else { 0 };
        if is_first {
            self.until = (self.burst == BURST).then(|| now + DELAY);
        }
    }

    /// Ends the delay.
    pub(super) fn end_delay(&mut self) {
        self.until = None;
    }

    /// Ends the delay and the burst, because a thread waits for the writes.
    pub(super) fn reset(&mut self) {
        *self = CoalesceTimer::default();
    }

    /// The remaining delay.
    pub(super) fn remaining(&self) -> Option<Duration> {
        self.until?.checked_duration_since(Instant::now())
    }
}
