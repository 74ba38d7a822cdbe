//! The locked part of the data cache: its slots, their index, and their replacement.
//!
//! # Invariants
//!
//! * Large files are read ahead into an [`Area`] of their own, so they evict no other data. There
//!   the oldest slot is reused first. The main area spares a block that has been used again since
//!   its last turn: the clock algorithm.
//! * A slot keeps its block while it is being read into, or `is_queued`.
//! * All memory is mapped at startup.

use crate::mount::buffers::PoolBuf;
use crate::platform::memory::zeroed;
use outrider_core::lock::client::epochs::Epoch;
use outrider_hal::BLOCK_BYTES;
use std::collections::BTreeMap;
use std::io;
use std::slice::ChunksMut;

/// Blocks per *chunk*, the unit of readahead and of the index. It starts at a multiple of this.
pub(in crate::mount) const CHUNK_BLOCKS: u64 = 32;
/// Chunks of [`Area::Streaming`]: 8 MiB.
pub(in crate::mount) const CHUNKS: usize = 64;
pub(super) const STREAMING_BLOCKS: usize = CHUNKS * CHUNK_BLOCKS as usize;

/// The position of a block that has no slot.
const NONE: u32 = u32::MAX;

/// A part of the locked memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(in crate::mount) enum Area {
    /// For data that is probably read once.
    #[default]
    Streaming,
    /// For data that may be read again.
    Main,
}

/// The place of one block.
#[derive(Debug, Default)]
pub(super) struct Slot {
    pub(super) blkno: u64,
    pub(super) area: Area,
    /// `None` while it is invalid.
    pub(super) epoch: Option<Epoch>,
    /// It was read or written, not only read ahead.
    pub(super) is_used: bool,
    is_used_again: bool,
    /// These contents have served a read.
    pub(super) is_read: bool,
    /// It waits to be copied to the reclaimable area.
    pub(super) is_queued: bool,
    /// The data. `None` while a thread is reading into it.
    pub(super) bytes: Option<PoolBuf>,
}

impl Slot {
    pub(super) fn note_use(&mut self) {
        self.is_used_again |= std::mem::replace(&mut self.is_used, true);
    }
}

/// The slots of one area.
#[derive(Debug, Default)]
struct Clock {
    /// Positions in `Slots::all`.
    slots: Vec<u32>,
    capacity: usize,
    hand: usize,
}

#[derive(Debug)]
pub(super) struct Slots {
    pub(super) all: Vec<Slot>,
    /// The positions in `all` of each chunk's blocks.
    pub(super) index: BTreeMap<u64, Box<[u32; CHUNK_BLOCKS as usize]>>,
    areas: [Clock; 2],
    /// The memory of the slots that do not exist yet.
    unused: ChunksMut<'static, u8>,
}

impl Slots {
    pub(super) fn new(main_blocks: usize) -> io::Result<Slots> {
        let areas =
            [STREAMING_BLOCKS, main_blocks].map(|capacity| Clock { capacity, ..Clock::default() });
        let unused =
            zeroed((STREAMING_BLOCKS + main_blocks) * BLOCK_BYTES)?.chunks_mut(BLOCK_BYTES);
        Ok(Slots { all: Vec::new(), index: BTreeMap::new(), areas, unused })
    }

    pub(super) fn position(&self, blkno: u64) -> Option<usize> {
        let at = self.index.get(&(blkno / CHUNK_BLOCKS))?[(blkno % CHUNK_BLOCKS) as usize];
        (at != NONE).then_some(at as usize)
    }

    fn set_position(&mut self, blkno: u64, at: u32) {
        let chunk = self.index.entry(blkno / CHUNK_BLOCKS).or_insert_with(|| Box::new([NONE; _]));
        chunk[(blkno % CHUNK_BLOCKS) as usize] = at;
        if at == NONE && **chunk == [NONE; CHUNK_BLOCKS as usize] {
            self.index.remove(&(blkno / CHUNK_BLOCKS));
        }
    }

    /// The block's position, if its copy is valid `since` this epoch.
    pub(super) fn find(&self, blkno: u64, since: Epoch) -> Option<usize> {
        self.position(blkno).filter(|at| self.all[*at].epoch >= Some(since))
    }

    /// The position of this block, for which a slot of the area is reused if necessary. `None` if
    /// no slot is idle.
    pub(super) fn place(&mut self, blkno: u64, area: Area) -> Option<usize> {
        if let Some(at) = self.position(blkno) {
            return Some(at);
        }
        let empty = |bytes| Slot { blkno, area, bytes, ..Slot::default() };
        let clock = &mut self.areas[area as usize];
        let at = if clock.slots.len() < clock.capacity {
            clock.slots.push(self.all.len() as u32);
            self.all.push(empty(self.unused.next()));
            self.all.len() - 1
        } else {
            let at = (0..2 * clock.capacity).find_map(|_| {
                let at = clock.slots[clock.hand] as usize;
                clock.hand = (clock.hand + 1) % clock.capacity;
                let slot = &mut self.all[at];
                let is_spared = std::mem::take(&mut slot.is_used_again) && area == Area::Main;
                (slot.bytes.is_some() && !slot.is_queued && !is_spared).then_some(at)
            })?;
            self.set_position(self.all[at].blkno, NONE);
            self.all[at] = empty(self.all[at].bytes.take());
            at
        };
        self.set_position(blkno, at as u32);
        Some(at)
    }
}
