//! Copies of blocks in memory that save device requests.
//!
//! # Invariants
//!
//! * The first block of a node with a mirror may be written from a copy in a second frame. The two
//!   adjacent writes are then queued together, and the platform merges them. The node is clean only
//!   when both have succeeded.
//! * A copy takes a frame only if no request waits for one and a request's pins are left, and gives
//!   it back when its write completes. So it cannot take part in a deadlock.
//! * A block of a run that comes from memory is verified like one from the device. Run numbers are
//!   never reused, so it is the block that a reference with its address and number names. So is a
//!   node of a confirmed commit, for its address and commit number.

use super::{Cache, FrameId, State};
use crate::error::Error;
use crate::format::block::{ExpectedHeader, Magic, header, open, seal};
use crate::format::btree::BlockRef;
use crate::format::run::RunHeader;
use crate::format::wire::blocks::PackedBlock;
use crate::list::List;
use crate::mutant;
use outrider_hal::{Block, BlockNo, BlockResult};
use zerocopy::FromBytes;

/// The progress of writing a node whose first block is written from a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pair {
    /// The frame's own write is the only one.
    None,
    /// Neither write has completed.
    Pending,
    /// One has, with this result.
    Half(BlockResult),
}

impl Pair {
    /// Records a completed write. Returns the combined result once no write is left.
    pub(super) fn complete(&mut self, result: BlockResult) -> Option<BlockResult> {
        let (next, combined) = match *self {
            Pair::None => (Pair::None, Some(result)),
            Pair::Pending => (Pair::Half(result), None),
            Pair::Half(first) => (Pair::None, Some(first.and(result))),
        };
        *self = next;
        combined
    }
}

impl Cache<'_> {
    /// Whether a frame can be taken for a purpose that no request depends on.
    pub(super) fn has_spare_frame(&self) -> bool {
        self.waiters.frames.is_empty() && self.idle.len() > self.limits.pins
    }

    /// Queues the write of a sealed node from a spare frame, and seals the node's own frame for the
    /// mirror.
    pub(super) fn queue_copy(&mut self, id: FrameId) {
        let copy = self.take_idle();
        let [frame, spare] = self
            .frames
            .get_disjoint_mut([id.0 as usize, copy.0 as usize])
            .expect("a dirty frame is not idle");
        let block = frame.buffer.as_deref_mut().expect("a dirty block is not in flight");
        let target = spare.buffer.as_deref_mut().expect("an idle frame is not in flight");
        target.0.copy_from_slice(&block.0);
        seal(block, &self.volume, frame.magic, frame.at.blkno().plus(1), frame.at.seq());
        (spare.at, spare.state, frame.pair) = (frame.at, State::WritingCopy, Pair::Pending);
        self.transfers.push_back(self.frames, copy.0);
    }

    /// Handles the completion of a write from a node's own frame or from its copy.
    pub(super) fn on_write_completed(&mut self, mut id: FrameId, mut result: BlockResult) {
        let blkno = self.frames[id.0 as usize].at.blkno();
        if self.frames[id.0 as usize].state == State::WritingCopy {
            self.vacate(id);
            id = self.find(blkno).expect("a node that is being written stays cached");
            mutant!(CopyErrorIgnored => result = Ok(()));
        }
        let frame = &mut self.frames[id.0 as usize];
        frame.failure = None;
        if let Some(result) = frame.pair.complete(result) {
            self.on_written(id, result.map_err(|error| Error::Io { blkno, error }));
        }
    }

    /// Caches an item, index or filter block that this node has written, if a frame is spare.
    pub fn adopt(&mut self, block: &Block) {
        self.insert(block);
    }

    /// Caches a block that the leader has forwarded, if it is valid and a frame is spare.
    pub fn adopt_packed(&mut self, packed: &PackedBlock<'_>) {
        let block = self.scratch.take().expect("no update is in progress");
        packed.unpack(block);
        let (blkno, seq) = (packed.blkno(), header(block).seq.get());
        let mirror = BlockNo(blkno.0.wrapping_add(1));
        let mirror = ExpectedHeader { magic: Magic::Btree, blkno: mirror, seq: None };
        let is_elsewhere = header(block).blkno.get() != blkno.0;
        let is_mirror = is_elsewhere && open(block, &self.volume, &mirror).is_ok();
        mutant!(ForwardedMirrorUnverified => let is_mirror = is_elsewhere);
        if is_mirror {
            seal(block, &self.volume, Magic::Btree, blkno, seq);
        }
        self.insert(block);
        self.scratch = Some(block);
    }

    fn insert(&mut self, block: &Block) {
        let (magic, blkno) = (header(block).magic.get(), header(block).blkno.get());
        let kinds = [Magic::Btree, Magic::RunItems, Magic::RunIndex, Magic::RunFilter];
        let Some(magic) = kinds.into_iter().find(|kind| *kind as u32 == magic) else { return };
        let at = BlockRef::new(BlockNo(blkno), header(block).seq.get());
        if self.make_way(at) {
            let (run, _) = RunHeader::ref_from_prefix(&block.0).expect("a block has a header");
            let index = if magic == Magic::Btree { 0 } else { run.index.get() };
            let id = self.start_read(at, magic, index);
            self.complete_read(id, block);
        }
    }

    /// The block that a reference names, if it is cached and matches the device. A node may be
    /// sealed for its mirror's address.
    #[must_use]
    pub fn clean_block(&self, at: BlockRef, magic: Magic) -> Option<&Block> {
        let id = self.resident(at)?;
        let frame = &self.frames[id.0 as usize];
        (frame.state == State::Clean && frame.magic == magic).then(|| self.block(id))
    }

    /// Completes the queued reads of the blocks that `other` has cached. Returns whether there was
    /// one.
    pub fn read_from(&mut self, other: &Cache<'_>) -> bool {
        let (mut next, mut has_read) = (self.transfers.front(), false);
        while let Some(index) = next {
            next = List::next(self.frames, index);
            let frame = &self.frames[index as usize];
            if frame.state == State::Reading
                && frame.failure.is_none()
                && let Some(source) = other.resident(frame.at)
                && other.frames[source.0 as usize].magic == frame.magic
            {
                self.complete_read(FrameId(index), other.block(source));
                has_read = true;
            }
        }
        has_read
    }

    /// Completes a queued read with these contents.
    fn complete_read(&mut self, id: FrameId, block: &Block) {
        self.transfers.remove(self.frames, id.0);
        let buffer = self.frames[id.0 as usize].buffer.as_deref_mut();
        buffer.expect("a queued frame has its buffer").0.copy_from_slice(&block.0);
        self.on_read(id, Ok(()));
        self.waiters.wake_frame_waiter(self.idle.len());
    }
}
