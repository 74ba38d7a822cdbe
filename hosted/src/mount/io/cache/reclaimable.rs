//! The reclaimable area of the data cache: blocks in pages that the kernel may discard.
//!
//! The kernel takes such a page without telling the mount, and it then reads as zeros. So the area
//! must find out by itself whether a copy is whole. See `docs/internals/mount/data-cache.md`.
//!
//! # Invariants
//!
//! * A discard only turns bytes into zeros, possibly during a copy. A block serves a read only if
//!   *the copy* has the block's [sum](word_sum), which proves that no byte was lost.
//! * A block keeps its slot when it is invalidated or discarded, until the clock algorithm gives
//!   that to another.
//! * A block that was read again after some time displaces only one that has been idle for twice
//!   as long. So a cycle that is longer than the area keeps the part that it has.
//! * `entries`, `used_at` and `index` cannot be discarded. Together they grow by under 1 % of each
//!   block.

use hashbrown::HashTable;
use outrider_core::lock::client::epochs::Epoch;
use outrider_core::mutant;
use outrider_core::word_sum::word_sum;
use outrider_hal::BLOCK_BYTES;

/// The index has this many tables, so that the growth of one is brief.
const TABLES: usize = 1021;
/// Most slots that are examined to find one for a new block.
const SEARCH_MAX: usize = 64;
/// The slots from which the resident part is estimated.
const SAMPLES: usize = 256;
/// The blocks that are read in one [`Tick`].
pub(super) const TICK_BLOCKS: u64 = 32;

/// A time, measured by the blocks that have been read. It wraps around after 512 TiB.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tick(u32);

/// Memory whose pages may turn into zeros at any time.
pub trait ReclaimablePages {
    /// Copies bytes to this offset.
    fn write(&mut self, at: usize, bytes: &[u8]);

    /// Copies bytes from this offset.
    fn read(&mut self, at: usize, bytes: &mut [u8]);
}

/// The description of one slot.
#[derive(Debug, Clone, Copy, Default)]
struct Entry {
    blkno: u64,
    epoch: Epoch,
    /// 0 for a block of zeros, which needs no page.
    sum: u32,
    /// The offset of a byte that is not zero.
    nonzero_at: u16,
    is_valid: bool,
    /// It has served a read since its last turn.
    is_used: bool,
}

/// The area. See the module.
#[derive(Debug)]
pub struct ReclaimableArea<P> {
    pages: P,
    capacity: usize,
    entries: Vec<Entry>,
    /// When each entry was last reserved or used. Within an entry, this would need padding.
    used_at: Vec<Tick>,
    blocks_read: u64,
    index: Vec<HashTable<u32>>,
    hand: usize,
    /// The slot that was found last. The next one often has the next block.
    last: usize,
}

fn hash(blkno: u64) -> u64 {
    let product = blkno.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    product ^ product >> 32
}

/// Neighbours share a table.
fn table_of(blkno: u64) -> usize {
    (blkno / 256) as usize % TABLES
}

impl<P: ReclaimablePages> ReclaimableArea<P> {
    /// An empty area in memory for this many blocks: at least one.
    pub fn new(pages: P, blocks: u32) -> ReclaimableArea<P> {
        ReclaimableArea {
            pages,
            capacity: blocks as usize,
            entries: Vec::new(),
            used_at: Vec::new(),
            blocks_read: 0,
            index: vec![HashTable::new(); TABLES],
            hand: 0,
            last: 0,
        }
    }

    /// Counts a block that has served a read, from any source. Returns the time.
    pub(super) fn count_read(&mut self) -> Tick {
        self.blocks_read += 1;
        self.now()
    }

    fn now(&self) -> Tick {
        Tick((self.blocks_read / TICK_BLOCKS) as u32)
    }

    /// The ticks that have passed since this one.
    pub(super) fn age(&self, then: Tick) -> u32 {
        self.now().0.wrapping_sub(then.0)
    }

    /// Whether a block that was read again after `interval` ticks may take this slot.
    fn yields_to(&self, at: usize, interval: u32) -> bool {
        self.age(self.used_at[at]) / 2 >= interval
    }

    /// Whether a block that was read again after `interval` ticks would probably find a slot to
    /// take. Moves the hand towards that.
    pub(super) fn has_victim(&mut self, interval: u32) -> bool {
        for _ in 0..SEARCH_MAX.min(self.entries.len()) {
            if self.yields_to(self.hand, interval) {
                return true;
            }
            self.hand = (self.hand + 1) % self.entries.len();
        }
        false
    }

    /// The number of new blocks that would displace none.
    pub(super) fn room(&self) -> usize {
        self.capacity - self.entries.len()
    }

    /// The slot of a block, whether or not that is valid.
    fn slot(&mut self, blkno: u64) -> Option<usize> {
        let has_it = |at: usize| self.entries.get(at).is_some_and(|entry| entry.blkno == blkno);
        if has_it(self.last + 1) {
            self.last += 1;
        } else {
            let table = &self.index[table_of(blkno)];
            self.last = *table.find(hash(blkno), |at| has_it(*at as usize))? as usize;
        }
        Some(self.last)
    }

    /// The slot of a block that is valid `since` this epoch.
    fn find(&mut self, blkno: u64, since: Epoch) -> Option<usize> {
        self.slot(blkno).filter(|at| self.entries[*at].is_valid && self.entries[*at].epoch >= since)
    }

    /// Whether a valid copy of the block was stored. The kernel may have discarded it.
    pub(super) fn has_stored(&mut self, blkno: u64, since: Epoch) -> bool {
        self.find(blkno, since).is_some()
    }

    /// Whether a valid copy of the block was still there a moment ago.
    pub(super) fn contains(&mut self, blkno: u64, since: Epoch) -> bool {
        self.find(blkno, since).is_some_and(|at| self.entries[at].sum == 0 || self.is_resident(at))
    }

    /// Whether the kernel has left the page of this slot, judged by one byte that is not zero.
    fn is_resident(&mut self, at: usize) -> bool {
        let mut byte = [0];
        self.pages.read(at * BLOCK_BYTES + usize::from(self.entries[at].nonzero_at), &mut byte);
        byte != [0]
    }

    /// Copies a block that is valid `since` this epoch. If there is none, it returns false, and may
    /// have changed `block`.
    pub fn copy(&mut self, blkno: u64, since: Epoch, block: &mut [u8; BLOCK_BYTES]) -> bool {
        let Some(at) = self.find(blkno, since) else { return false };
        self.entries[at].is_used = true;
        self.used_at[at] = self.count_read();
        self.copy_slot(at, block)
    }

    /// Like [`copy`](Self::copy), but that does not count as a use.
    pub(super) fn peek(&mut self, blkno: u64, since: Epoch, block: &mut [u8; BLOCK_BYTES]) -> bool {
        self.find(blkno, since).is_some_and(|at| self.copy_slot(at, block))
    }

    /// Copies the block of a slot. Returns whether the copy is whole.
    fn copy_slot(&mut self, at: usize, block: &mut [u8; BLOCK_BYTES]) -> bool {
        if self.entries[at].sum == 0 {
            block.fill(0);
            return true;
        }

        mutant!(ReclaimTestedBeforeCopy => {
            return self.is_resident(at).then(|| self.pages.read(at * BLOCK_BYTES, block)).is_some();
        });
        self.pages.read(at * BLOCK_BYTES, block);
        mutant!(ReclaimUnnoticed => return true);
        word_sum(block) == self.entries[at].sum
    }

    /// Invalidates a block.
    pub fn invalidate(&mut self, blkno: u64) {
        if let Some(at) = self.slot(blkno) {
            self.entries[at].is_valid = false;
            self.entries[at].is_used = false;
            // Any block may take its slot.
            self.used_at[at] = Tick(self.now().0.wrapping_sub(u32::MAX / 2));
        }
    }

    /// Gives a block a slot, which serves no read until [`store`](Self::store). Returns its offset
    /// in the memory, or `None` if all that it has examined were used recently.
    pub fn reserve(&mut self, blkno: u64) -> Option<usize> {
        self.reserve_repeated(blkno, 0)
    }

    /// Gives a slot to a block that was read again after `interval` ticks, as
    /// [`reserve`](Self::reserve) does. The longer the interval, the fewer blocks it may displace.
    pub(super) fn reserve_repeated(&mut self, blkno: u64, interval: u32) -> Option<usize> {
        let at = self.slot(blkno).or_else(|| self.insert(blkno, interval))?;
        self.entries[at].is_valid = false;
        self.used_at[at] = self.now();
        Some(at * BLOCK_BYTES)
    }

    fn insert(&mut self, blkno: u64, interval: u32) -> Option<usize> {
        let at = if self.room() > 0 { self.entries.len() } else { self.evict(interval)? };
        self.entries.resize(self.entries.len().max(at + 1), Entry::default());
        self.used_at.resize(self.entries.len(), Tick::default());
        self.entries[at] = Entry { blkno, ..Entry::default() };

        let rehash = |at: &u32| hash(self.entries[*at as usize].blkno);
        self.index[table_of(blkno)].insert_unique(hash(blkno), at as u32, rehash);
        Some(at)
    }

    /// Removes a slot from the index.
    fn evict(&mut self, interval: u32) -> Option<usize> {
        let at = self.advance_hand(interval)?;

        let blkno = self.entries[at].blkno;
        let table = &mut self.index[table_of(blkno)];
        let indexed = table.find_entry(hash(blkno), |other| *other as usize == at);
        indexed.expect("it is indexed").remove();

        if table.len() < table.capacity() / 3 {
            table.shrink_to_fit(|at| hash(self.entries[*at as usize].blkno));
        }
        Some(at)
    }

    /// Moves the clock's hand past the next slot that yields to a block with this interval, and
    /// returns that slot. The slots that it passes lose their mark of use.
    fn advance_hand(&mut self, interval: u32) -> Option<usize> {
        for _ in 0..SEARCH_MAX {
            let at = self.hand;
            self.hand = (at + 1) % self.capacity;

            let is_spared = std::mem::take(&mut self.entries[at].is_used);
            if !is_spared && self.yields_to(at, interval) {
                return Some(at);
            }
        }
        None
    }

    /// Stores a block that was read in this epoch, if it has a [slot](Self::reserve).
    pub fn store(&mut self, blkno: u64, epoch: Epoch, block: &[u8; BLOCK_BYTES]) {
        let Some(at) = self.slot(blkno) else { return };
        let entry = &mut self.entries[at];
        let sum = word_sum(block);
        *entry = Entry { epoch, sum, is_valid: true, ..*entry };

        // A block of zeros needs no page.
        if sum != 0 {
            entry.nonzero_at = block.iter().take_while(|byte| **byte == 0).count() as u16;
            self.pages.write(at * BLOCK_BYTES, block);
        }
    }

    /// An estimate of the memory that the kernel has not taken back. It does not report that.
    pub(super) fn resident_bytes(&mut self) -> usize {
        let slots = self.entries.len();
        let samples = slots.min(SAMPLES);
        let resident = (0..samples).filter(|nth| self.is_resident(nth * slots / samples)).count();
        (resident * slots).checked_div(samples).unwrap_or(0) * BLOCK_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::{BLOCK_BYTES, Epoch, HashTable, ReclaimableArea, ReclaimablePages};
    use proptest::prelude::*;

    impl ReclaimablePages for Vec<u8> {
        fn write(&mut self, at: usize, bytes: &[u8]) {
            self[at..][..bytes.len()].copy_from_slice(bytes);
        }

        fn read(&mut self, at: usize, bytes: &mut [u8]) {
            bytes.copy_from_slice(&self[at..][..bytes.len()]);
        }
    }

    proptest! {
        #[test]
        fn block_is_served_exactly_if_no_byte_was_lost(
            set in prop::collection::vec((0..BLOCK_BYTES, any::<u8>()), 0..5),
            lost in prop::collection::vec((0..BLOCK_BYTES, 0..BLOCK_BYTES), 0..3),
        ) {
            let mut area = ReclaimableArea::new(vec![0; BLOCK_BYTES], 1);
            let (mut block, mut copy) = ([0; BLOCK_BYTES], [9; BLOCK_BYTES]);
            set.into_iter().for_each(|(at, byte)| block[at] = byte);
            area.reserve(7);
            area.store(7, Epoch(2), &block);
            lost.into_iter().for_each(|(a, b)| area.pages[a.min(b)..=a.max(b)].fill(0));
            prop_assert!(!area.copy(7, Epoch(3), &mut copy));
            let served = area.copy(7, Epoch(2), &mut copy).then_some(copy);
            prop_assert!(served == (area.pages == block).then_some(block));
        }
    }

    #[test]
    fn used_blocks_outlast_others() {
        let (mut area, mut copy) = (ReclaimableArea::new(vec![0; 8 * BLOCK_BYTES], 8), [0; _]);
        for new in 0..100 {
            area.reserve(new).unwrap();
            area.store(new, Epoch(1), &[new as u8; _]);
            for used in 0..new.min(4) {
                assert!(area.copy(used, Epoch(1), &mut copy) && copy == [used as u8; _]);
            }
        }
        assert_eq!((0..100).filter(|blkno| area.contains(*blkno, Epoch(1))).count(), 8);
    }

    #[test]
    fn index_takes_under_a_hundredth_of_its_blocks() {
        const BLOCKS: usize = 60_000;
        for stride in [1, 7919] {
            let mut area = ReclaimableArea::new(Vec::new(), BLOCKS as u32);
            (0..3 * BLOCKS as u64).for_each(|nth| assert!(area.reserve(nth * stride).is_some()));
            let tables: usize = area.index.iter().map(HashTable::allocation_size).sum();
            let entries = size_of_val(&area.entries[..]) + size_of_val(&area.used_at[..]);
            assert!(tables + entries < BLOCKS * BLOCK_BYTES / 100);
        }
    }
}
