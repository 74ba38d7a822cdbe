//! Buffers for the runs that a client builds, kept in memory until all are on the device.

use super::items::{self, Copied};
use crate::arena::{Arena, ArenaFull};
use crate::format::key::KeyBytes;
use crate::format::records::ManifestEntry;
use crate::format::run::Value;
use crate::format::{Block, BlockNo};
use crate::lsm::build::{BuildSpace, Refused, RunBuilder, Sealed};
use outrider_hal::{BlockOp, BlockRequest, Tag};
use zerocopy::transmute;

/// The tag of the first block's write. The others follow.
pub(super) const TAG_WRITES: u64 = 1;
/// Maximum writes in flight.
pub(super) const WRITES_MAX: u32 = 32;

/// The write state of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Waiting,
    InFlight,
    Written,
}

/// A block of a run.
struct Slot<'m> {
    blkno: BlockNo,
    /// `None` while the write is in flight.
    block: Option<&'m mut Block>,
    state: State,
    failures: u8,
}

/// The blocks of some runs, and the memory for them.
pub(super) struct RunBlocks<'m> {
    /// Free buffers: the first `spare_len` entries.
    spare: &'m mut [Option<&'m mut Block>],
    spare_len: usize,
    /// The blocks of the runs: the first `len` entries.
    slots: &'m mut [Slot<'m>],
    pub(super) len: usize,
    /// The slots before this one are not waiting.
    next: usize,
    pub(super) written: usize,
    pub(super) in_flight: u32,
}

impl<'m> RunBlocks<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, count: u32) -> Result<RunBlocks<'m>, ArenaFull> {
        let mut blocks = arena.slice(count, |_| Block::ZERO)?.iter_mut();
        let spare = arena.slice(count, |_| blocks.next())?;
        let empty = |_| Slot { blkno: BlockNo(0), block: None, state: State::Waiting, failures: 0 };
        let slots = arena.slice(count, empty)?;
        let spare_len = spare.len();
        Ok(RunBlocks { spare, spare_len, slots, len: 0, next: 0, written: 0, in_flight: 0 })
    }

    pub(super) fn take(&mut self) -> &'m mut Block {
        let last = self.spare_len.checked_sub(1).expect("buffers cover the dirty budget");
        self.spare_len = last;
        self.spare[last].take().expect("entries below spare_len are set")
    }

    fn put(&mut self, block: &'m mut Block) {
        self.spare[self.spare_len] = Some(block);
        self.spare_len += 1;
    }

    /// Appends an item to a run. Returns false if the run is full.
    pub(super) fn push(&mut self, builder: &mut RunBuilder<'m>, item: &Copied<'_>) -> bool {
        let mut buffer = [0; items::VALUE_BYTES_MAX];
        let value = item.value.map(|value| &*value.copy_to(&mut buffer));
        let value = value.map_or(Value::Tombstone, Value::Bytes);
        let key: KeyBytes = transmute!(item.key);
        loop {
            match builder.push(&key, &value) {
                Ok(()) => return true,
                Err(Refused::Full) => return false,
                Err(Refused::Block) => {
                    if let Some(sealed) = builder.turn(self.take()) {
                        self.keep(sealed);
                    }
                }
            }
        }
    }

    /// Finishes a run. Returns its manifest entry, and the memory for building the next.
    pub(super) fn finish(
        &mut self,
        mut builder: RunBuilder<'m>,
    ) -> (ManifestEntry, BuildSpace<'m>) {
        loop {
            let (sealed, unused) = builder.finish(self.take());
            if let Some(block) = unused {
                self.put(block);
            }
            match sealed {
                Some(sealed) => self.keep(sealed),
                None => return builder.entry(),
            }
        }
    }

    /// Discards this run and all earlier ones. Returns the memory for building the next.
    pub(super) fn abandon(&mut self, builder: RunBuilder<'m>) -> BuildSpace<'m> {
        let (space, blocks) = builder.abandon();
        blocks.into_iter().for_each(|block| self.put(block));
        self.clear();
        space
    }

    fn keep(&mut self, sealed: Sealed<'m>) {
        let Sealed { blkno, block } = sealed;
        let slot = Slot { blkno, block: Some(block), state: State::Waiting, failures: 0 };
        self.slots[self.len] = slot;
        self.len += 1;
    }

    /// Marks all blocks to be written again.
    pub(super) fn rewind(&mut self) {
        self.slots[..self.len].iter_mut().for_each(|slot| slot.state = State::Waiting);
        (self.next, self.written) = (0, 0);
    }

    /// Frees all buffers. No write may be in flight.
    pub(super) fn clear(&mut self) {
        assert_eq!(self.in_flight, 0);
        for index in 0..self.len {
            let block = self.slots[index].block.take().expect("no write is in flight");
            self.put(block);
        }
        (self.len, self.next, self.written) = (0, 0, 0);
    }

    /// The next block to write.
    pub(super) fn poll(&mut self) -> Option<BlockRequest<'m>> {
        if self.in_flight >= WRITES_MAX {
            return None;
        }
        while self.next < self.len && self.slots[self.next].state != State::Waiting {
            self.next += 1;
        }
        let slot = self.slots[..self.len].get_mut(self.next)?;
        slot.state = State::InFlight;
        let tag = Tag(TAG_WRITES + self.next as u64);
        let block = slot.block.take().expect("a waiting slot has its buffer");
        self.in_flight += 1;
        Some(BlockRequest { tag, op: BlockOp::Write(slot.blkno, block) })
    }

    /// Handles a completed write. Returns how often this block's write has failed.
    pub(super) fn handle(&mut self, tag: Tag, block: &'m mut Block, ok: bool) -> u8 {
        let index = (tag.0 - TAG_WRITES) as usize;
        let slot = &mut self.slots[..self.len][index];
        slot.block = Some(block);
        self.in_flight -= 1;
        if ok {
            slot.state = State::Written;
            self.written += 1;
        } else {
            slot.state = State::Waiting;
            slot.failures += 1;
            self.next = self.next.min(index);
        }
        slot.failures
    }
}
