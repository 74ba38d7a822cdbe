//! The pending blocks: one current image of each, and the order in which they go to the device.
//!
//! ```text
//!            write             take                  end
//!   (none) -------> ready ------------> in flight ---------> (none)
//!                   ^  ^     requeue     |    | write
//!                   |  +-----------------+    v
//!                   +---------------- in flight and queued
//!                      end, requeue
//! ```
//!
//! This module does no I/O and takes no lock, so that a model can try its interleavings.
//!
//! # Invariants
//!
//! * At most one write of a block is in flight.
//! * A block's `image` has every write since the block was last absent.
//! * Merged writes have the oldest `seq`, and are initializing if any was. So a flush waits for
//!   them, and their loss is reported, as for each alone.
//! * Every ready block is within a range of `order`.

use super::image::{Change, Image, Memory};
use crate::platform::buffer::Buffer;
use outrider_core::format::Ino;
use outrider_core::lock::client::epochs::Epochs;
use outrider_core::mutant;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Instant;

/// Most blocks in one transfer: 1 MiB.
const BATCH_BLOCKS_MAX: usize = 256;
/// Most requests in one transfer. If it fails, one thread repeats them in turn.
const BATCH_REQUESTS_MAX: usize = 64;

/// A write's position in the order of acceptance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct WriteSeq(u64);

/// How the data cache treats the blocks of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Caching {
    /// The epochs of the transfer; `None` if it bypasses the cache.
    pub epochs: Option<Epochs>,
    /// The blocks are cached once they are written.
    pub is_kept: bool,
}

/// The writes of one block that go to the device together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Write {
    pub(super) seq: WriteSeq,
    /// One of them is [initializing](outrider_core::client::op::Transfer::is_initializing).
    pub is_initializing: bool,
    /// That of the last one.
    pub caching: Caching,
    /// The file of the last one, for messages.
    pub ino: Option<Ino>,
    /// The block was in flight before, and has come back.
    pub is_repeated: bool,
    /// The time of the first failure.
    pub(super) failing_since: Option<Instant>,
    /// The failures since the retry limit has passed.
    pub(super) late_failures: u8,
}

impl Write {
    fn merge(self, later: Write) -> Write {
        let (seq, is_initializing) = (self.seq, self.is_initializing || later.is_initializing);
        mutant!(MergedWriteIsNewest => let seq = later.seq);
        mutant!(MergedWriteIsOverwrite => let is_initializing = later.is_initializing);
        Write { seq, is_initializing, caching: later.caching, ino: later.ino, ..self }
    }
}

/// Consecutive blocks in flight.
#[derive(Debug)]
pub struct Batch {
    /// The first block.
    pub first: u64,
    /// The image of each block, as it was when the batch was taken.
    pub images: Vec<Image>,
    /// The write of each block.
    pub writes: Vec<Write>,
}

impl Batch {
    /// Whether it has the blocks of only one request, and those have not failed before.
    #[must_use]
    pub fn is_first_attempt(&self) -> bool {
        self.writes.iter().all(|it| it.seq == self.writes[0].seq && it.failing_since.is_none())
    }

    /// Its device blocks.
    #[must_use]
    pub fn blocks(&self) -> Range<u64> {
        self.first..self.first + self.images.len() as u64
    }

    /// Splits it where one request's blocks end, so that a bad block fails no other request's.
    #[must_use]
    pub fn split(self) -> Vec<Batch> {
        let (mut images, mut end) = (self.images.into_iter(), self.first);
        let part = |writes: &[Write]| {
            let first = end;
            end += writes.len() as u64;
            Batch {
                first,
                images: images.by_ref().take(writes.len()).collect(),
                writes: writes.to_vec(),
            }
        };
        self.writes.chunk_by(|one, next| one.seq == next.seq).map(part).collect()
    }
}

#[derive(Debug)]
struct Block {
    image: Image,
    queued: Option<Write>,
    in_flight: Option<WriteSeq>,
}

impl Block {
    fn is_ready(&self) -> bool {
        mutant!(TwoWritesOfBlockInFlight => return self.queued.is_some());
        self.in_flight.is_none()
    }
}

/// The blocks that were written, and have not reached the device.
#[derive(Debug, Default)]
pub struct PendingBlocks {
    blocks: BTreeMap<u64, Block>,
    /// The ranges in which blocks became ready, oldest first.
    order: VecDeque<Range<u64>>,
    next_seq: WriteSeq,
    /// The number of blocks in flight.
    in_flight: usize,
    /// The number of maximal ranges of consecutive blocks.
    extents: usize,
}

impl PendingBlocks {
    /// Whether no block is pending.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// The number of blocks that can be [taken](Self::take).
    #[must_use]
    pub fn ready(&self) -> usize {
        self.blocks.len().saturating_sub(self.in_flight)
    }

    /// The number of separate extents that the blocks form.
    #[must_use]
    pub fn extents(&self) -> usize {
        self.extents
    }

    /// The position of the next write.
    #[must_use]
    pub fn next_seq(&self) -> WriteSeq {
        self.next_seq
    }

    /// Whether a write before this position is pending.
    #[must_use]
    pub fn has_write_before(&self, seq: WriteSeq) -> bool {
        let oldest = |block: &Block| block.in_flight.or(block.queued.map(|write| write.seq));
        self.blocks.values().filter_map(oldest).any(|oldest| oldest < seq)
    }

    /// The images of those of these blocks that are pending.
    pub fn images(&self, blocks: Range<u64>) -> impl Iterator<Item = (u64, &Image)> {
        self.blocks.range(blocks).map(|(at, block)| (*at, &block.image))
    }

    /// Makes the changes of blocks that are not pending whole, with the `old` contents of each.
    /// Returns false if any of those are missing.
    pub fn complete(
        &self,
        (first, changes): &mut (u64, Vec<Change<'_>>),
        mut old: impl FnMut(u64) -> Option<Buffer>,
        memory: &Memory,
    ) -> bool {
        let mut parts = (*first..).zip(changes).filter(|(_, it)| matches!(it, Change::Part(..)));
        parts.all(|(at, part)| self.blocks.contains_key(&at) || part.complete(|| old(at), memory))
    }

    /// Adds a write to consecutive blocks, which has just been [completed](Self::complete).
    pub fn write(
        &mut self,
        (first, changes): (u64, Vec<Change<'_>>),
        is_initializing: bool,
        (ino, caching): (Option<Ino>, Caching),
        memory: &Memory,
    ) {
        let write = Write { seq: self.next_seq, is_initializing, caching, ino, ..Write::default() };
        self.next_seq.0 += 1;
        let (range, before) = (first..first + changes.len() as u64, self.blocks.len());
        self.extents = self.extents + 1 - self.extents_near(&range);
        for (at, change) in range.clone().zip(changes) {
            match self.blocks.entry(at) {
                Entry::Vacant(entry) => {
                    let image = change.into_image().expect("the change was completed");
                    entry.insert(Block { image, queued: Some(write), in_flight: None });
                }
                Entry::Occupied(entry) => {
                    let block = entry.into_mut();
                    change.apply(&mut block.image, memory);
                    block.queued = Some(block.queued.map_or(write, |older| older.merge(write)));
                }
            }
        }
        if self.blocks.len() > before {
            self.order.push_back(range);
        }
    }

    /// Takes the oldest ready block, with those that follow it. The caller must
    /// [`end`](Self::end) or [`requeue`](Self::requeue) them.
    pub fn take(&mut self) -> Option<Batch> {
        let first = loop {
            let mut oldest = self.blocks.range(self.order.front()?.clone());
            match oldest.find(|(_, block)| block.is_ready()) {
                Some((first, _)) => break *first,
                None => self.order.pop_front(),
            };
        };
        let mut batch = Batch { first, images: Vec::new(), writes: Vec::new() };
        let mut requests = 0;
        for (at, block) in self.blocks.range_mut(first..).take(BATCH_BLOCKS_MAX) {
            requests +=
                usize::from(batch.writes.last().map(|it| it.seq) != block.queued.map(|it| it.seq));
            if *at != batch.blocks().end || !block.is_ready() || requests > BATCH_REQUESTS_MAX {
                break;
            }
            let write = block.queued.take().expect("a ready block has a write");
            block.in_flight = Some(write.seq);
            batch.images.push(block.image.clone());
            batch.writes.push(write);
        }
        self.in_flight += batch.images.len();
        // If these blocks are written again, they wait for their turn.
        self.order[0].start = self.order[0].end.min(batch.blocks().end);
        if self.ready() == 0 {
            self.order.clear();
        }
        Some(batch)
    }

    /// Ends a batch that has reached the device, or was given up.
    pub fn end(&mut self, batch: &Batch) {
        let range = batch.blocks();
        self.in_flight -= batch.images.len();
        self.extents -= self.extents_near(&range);
        let is_done = |_: &u64, block: &mut Block| {
            block.in_flight = None;
            mutant!(PatchInFlightDropped => return true);
            block.queued.is_none()
        };
        if self.blocks.extract_if(range.clone(), is_done).count() < batch.images.len() {
            self.order.push_back(range.clone());
        }
        self.extents += self.extents_near(&range);
    }

    /// Makes the blocks of a failed batch ready again.
    pub fn requeue(&mut self, batch: &Batch) {
        self.in_flight -= batch.images.len();
        for ((_, block), failed) in self.blocks.range_mut(batch.blocks()).zip(&batch.writes) {
            let failed = Write { is_repeated: true, ..*failed };
            block.queued = Some(block.queued.map_or(failed, |later| failed.merge(later)));
            block.in_flight = None;
        }
        self.order.push_front(batch.blocks());
    }

    /// The number of extents that overlap or adjoin these blocks.
    fn extents_near(&self, range: &Range<u64>) -> usize {
        let (near, mut next) = (self.blocks.range(range.start.saturating_sub(1)..=range.end), None);
        near.filter(|(at, _)| next.replace(**at + 1) != Some(**at)).count()
    }
}
