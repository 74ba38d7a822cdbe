//! Small writes that nobody waits for: copies that take in what follows, and how long they wait for
//! that.
//!
//! # Invariants
//!
//! * Writes wait only in a row of many, and not for longer than [`GATHER`]: who writes a little and
//!   syncs it loses no time.
//!
//! What this module deliberately doesn't know: what else wants their blocks.

use crate::fuse::Buffer;
use outrider_core::client::op::{Place, Stretch};
use outrider_hal::{BLOCK_BYTES, BlockNo};
use std::ops::Range;
use std::time::{Duration, Instant};

/// How long a write waits for its neighbours.
const GATHER: Duration = Duration::from_millis(4);
/// So many writes, each within that time of the last, are a row.
const ROW: u32 = 8;

/// Blocks that follow each other, and what is to be written to them.
#[derive(Debug)]
pub(super) struct Patch {
    first: BlockNo,
    blocks: Buffer,
    /// The other bytes stay as they are on the device.
    known: Range<usize>,
}

impl Patch {
    /// None of a hole.
    pub(super) fn new(stretch: &Stretch, data: &[u8]) -> Option<Patch> {
        let start = (stretch.at % BLOCK_BYTES as u64) as usize;
        let len = stretch.blocks() as usize * BLOCK_BYTES;
        let blocks = if data.len() == len {
            Buffer::copy(data)
        } else {
            let mut blocks = Buffer::new(len);
            blocks[start..][..data.len()].copy_from_slice(data);
            blocks
        };
        let (first, known) = match stretch.place {
            Place::Fresh(first) => (first, 0..blocks.len()),
            Place::Blocks(first) => (first, start..start + data.len()),
            Place::Hole => return None,
        };
        Some(Patch { first, blocks, known })
    }

    /// Takes in a later one that lies within its blocks and leaves no gap; says whether it does.
    pub(super) fn absorb(&mut self, later: &Patch) -> bool {
        let count = (self.blocks.len() / BLOCK_BYTES) as u64;
        let Some(skip) = later.first.0.checked_sub(self.first.0).filter(|at| *at < count) else {
            return false;
        };
        let skip = skip as usize * BLOCK_BYTES;
        let (start, end) = (skip + later.known.start, skip + later.known.end);
        let fits = end <= self.blocks.len() && start <= self.known.end && self.known.start <= end;
        if fits {
            self.blocks[start..end].copy_from_slice(later.written().1);
            self.known = self.known.start.min(start)..self.known.end.max(end);
        }
        fits
    }

    /// Its blocks, if nothing of them has to be read.
    pub(super) fn whole(&self) -> Option<&[u8]> {
        (self.known.len() == self.blocks.len()).then_some(&self.blocks)
    }

    /// Where it writes what.
    pub(super) fn written(&self) -> (Stretch, &[u8]) {
        let (at, len) = (self.known.start as u64, self.known.len() as u32);
        (Stretch { at, len, place: Place::Blocks(self.first) }, &self.blocks[self.known.clone()])
    }
}

/// Whether writes wait for more.
#[derive(Debug, Default)]
pub(super) struct Pace {
    last: Option<Instant>,
    row: u32,
    until: Option<Instant>,
}

impl Pace {
    /// A small write has come. Only the first of all that wait can make them wait.
    pub(super) fn note_write(&mut self, is_first: bool) {
        let now = Instant::now();
        let follows = self.last.replace(now).is_some_and(|last| now < last + GATHER);
        self.row = if follows { ROW.min(self.row + 1) } else { 0 };
        if is_first {
            self.until = (self.row == ROW).then(|| now + GATHER);
        }
    }

    /// They wait no longer.
    pub(super) fn go(&mut self) {
        self.until = None;
    }

    /// The same, and the row has ended: somebody waits for them.
    pub(super) fn hurry(&mut self) {
        *self = Pace::default();
    }

    /// How long they still wait.
    pub(super) fn left(&self) -> Option<Duration> {
        self.until?.checked_duration_since(Instant::now())
    }
}
