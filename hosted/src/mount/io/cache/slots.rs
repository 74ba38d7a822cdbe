//! The locked part of the data cache: its slots, their index, and their replacement.
//!
//! A mount must make progress without further memory, so these slots are mapped at startup, and
//! blocks compete for them. A slot is named by its *position* in `Slots::all`. It is *spent* once
//! the page cache has its block. See `docs/internals/mount/data-cache.md`.
//!
//! # Invariants
//!
//! * Large files are read ahead into an [`Area`] of their own, so they evict no other data. There
//!   the oldest slot is reused first. The main area spares a block that has been used again since
//!   its last turn: the clock algorithm.
//! * A block for the page cache takes no slot from another kind of block in the main area. Once it
//!   has served its read, its own slot is the first to be reused.
//! * Each slot that is `Tenure::Spent` is in `spent`, and no slot is there twice.
//! * A slot keeps its block while it is being read into, or `is_queued`.
//! * All memory is mapped at startup.

use crate::mount::buffers::PoolBuf;
use crate::platform::memory::zeroed;
use outrider_core::lock::client::epochs::{Epoch, Epochs};
use outrider_hal::BLOCK_BYTES;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::slice::ChunksMut;

/// Blocks per *chunk*, the unit of readahead and of the index. It starts at a multiple of this.
pub(in crate::mount) const CHUNK_BLOCKS: u64 = 32;
/// Chunks of [`Area::Streaming`]: 8 MiB.
pub(in crate::mount) const CHUNKS: usize = 64;
pub(super) const STREAMING_BLOCKS: usize = CHUNKS * CHUNK_BLOCKS as usize;

/// This many spent blocks stay while there is room: 4 MiB. The next read may need one again, for a
/// checksum that covers several blocks.
const LINGERING_BLOCKS: usize = 1024;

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
    /// For data that the page cache will hold: the slots of the main area that nothing else needs.
    Spare,
    /// For a large file that the page cache will hold: the streaming area. Spare slots are
    /// scattered in memory, so the kernel would split a large read into them.
    Transit,
}

impl Area {
    /// Whether it is for data that the page cache will hold.
    pub(super) fn is_paged(self) -> bool {
        matches!(self, Area::Spare | Area::Transit)
    }
}

/// The claim of a block to its slot in the main area.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Tenure {
    /// It stays until the clock algorithm replaces it.
    #[default]
    Kept,
    /// It was read ahead for the page cache.
    Awaited,
    /// It has stayed unused or invalid for a while. The next sweep spends it.
    Overdue,
    /// It is not needed any more.
    Spent,
}

/// The place of one block.
#[derive(Debug, Default)]
pub(super) struct Slot {
    pub(super) blkno: u64,
    /// Never one that [is paged](Area::is_paged).
    pub(super) area: Area,
    tenure: Tenure,
    /// It is in `Slots::spent`.
    is_listed: bool,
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
        self.is_used_again |= self.is_used;
        self.is_used = true;
        self.tenure = Tenure::Kept;
    }

    /// Records that it gets the block's current contents, which are meant for this area.
    pub(super) fn renew(&mut self, epochs: Epochs, area: Area) {
        let was_valid = self.epoch.replace(epochs.now) >= Some(epochs.since);
        self.is_read &= was_valid;

        if !area.is_paged() {
            self.tenure = Tenure::Kept;
        } else if !was_valid {
            self.is_used = false;
            self.is_used_again = false;
            self.tenure = if self.area == Area::Main { Tenure::Awaited } else { Tenure::Kept };
        }
    }

    /// Whether it may be given to another block.
    fn is_idle(&self) -> bool {
        self.bytes.is_some() && !self.is_queued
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
    /// The positions of spent slots, oldest first. Some may have been put to use again.
    spent: VecDeque<usize>,
    /// The place in the main area's clock that the sweep examines next.
    swept: usize,
    /// The memory of the slots that do not exist yet.
    unused: ChunksMut<'static, u8>,
}

impl Slots {
    pub(super) fn new(main_blocks: usize) -> io::Result<Slots> {
        let areas =
            [STREAMING_BLOCKS, main_blocks].map(|capacity| Clock { capacity, ..Clock::default() });
        let unused =
            zeroed((STREAMING_BLOCKS + main_blocks) * BLOCK_BYTES)?.chunks_mut(BLOCK_BYTES);
        Ok(Slots {
            all: Vec::new(),
            index: BTreeMap::new(),
            areas,
            spent: VecDeque::new(),
            swept: 0,
            unused,
        })
    }

    /// The position of the slot of this block, whether or not that is valid.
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

        let (at, area, tenure) = match area {
            Area::Streaming | Area::Transit => {
                let area = Area::Streaming;
                (self.grow(area).or_else(|| self.evict(area))?, area, Tenure::Kept)
            }
            Area::Main => (self.take_spare().or_else(|| self.evict(area))?, area, Tenure::Kept),
            Area::Spare => {
                self.sweep();
                (self.take_spare()?, Area::Main, Tenure::Awaited)
            }
        };

        let bytes = self.all[at].bytes.take();
        self.all[at] = Slot { blkno, area, tenure, bytes, ..Slot::default() };
        self.set_position(blkno, at as u32);
        Some(at)
    }

    /// Records that the page cache has the block at this position.
    pub(super) fn spend(&mut self, at: usize) {
        let slot = &mut self.all[at];
        if slot.tenure == Tenure::Kept {
            return;
        }

        slot.tenure = Tenure::Spent;
        if !slot.is_listed {
            slot.is_listed = true;
            self.spent.push_back(at);
        }
    }

    /// Ages one slot of the main area, so that what was read ahead in vain does not fill it.
    fn sweep(&mut self) {
        let clock = &self.areas[Area::Main as usize];
        let position = clock.slots.get(self.swept).map(|at| *at as usize);
        self.swept = (self.swept + 1) % clock.capacity.max(1);
        let Some(at) = position else { return };

        let slot = &mut self.all[at];
        match slot.tenure {
            Tenure::Kept if slot.epoch.is_none() => slot.tenure = Tenure::Overdue,
            Tenure::Awaited => slot.tenure = Tenure::Overdue,
            Tenure::Overdue => self.spend(at),
            Tenure::Kept | Tenure::Spent => {}
        }
    }

    /// Frees a slot of the main area that has no useful block.
    fn take_spare(&mut self) -> Option<usize> {
        self.take_spent(LINGERING_BLOCKS)
            .or_else(|| self.grow(Area::Main))
            .or_else(|| self.take_spent(0))
    }

    /// Frees the oldest spent slot, unless it is among the newest `lingering`.
    fn take_spent(&mut self, lingering: usize) -> Option<usize> {
        while self.spent.len() > lingering {
            let at = self.spent.pop_front()?;
            let slot = &mut self.all[at];
            slot.is_listed = false;
            match slot.tenure {
                Tenure::Spent if slot.is_idle() => return Some(self.vacate(at)),
                Tenure::Spent => slot.tenure = Tenure::Overdue,
                Tenure::Kept | Tenure::Awaited | Tenure::Overdue => {}
            }
        }
        None
    }

    /// Adds a slot to an area, unless it has all.
    fn grow(&mut self, area: Area) -> Option<usize> {
        let clock = &mut self.areas[area as usize];
        if clock.slots.len() == clock.capacity {
            return None;
        }

        clock.slots.push(self.all.len() as u32);
        self.all.push(Slot { bytes: self.unused.next(), ..Slot::default() });
        Some(self.all.len() - 1)
    }

    /// Frees the next slot of a full area that is idle, and not spared.
    fn evict(&mut self, area: Area) -> Option<usize> {
        let clock = &mut self.areas[area as usize];

        // The first round may only clear `is_used_again`.
        for _ in 0..2 * clock.capacity {
            let at = clock.slots[clock.hand] as usize;
            clock.hand = (clock.hand + 1) % clock.capacity;

            let slot = &mut self.all[at];
            let was_used_again = std::mem::take(&mut slot.is_used_again);
            let is_spared = was_used_again && area == Area::Main;
            if slot.is_idle() && !is_spared {
                return Some(self.vacate(at));
            }
        }
        None
    }

    /// Removes a slot from the index. Returns its position.
    fn vacate(&mut self, at: usize) -> usize {
        // A read in flight would bring the old block's data to the new one.
        assert!(self.all[at].is_idle(), "only an idle slot is reused");

        self.set_position(self.all[at].blkno, NONE);
        at
    }
}
