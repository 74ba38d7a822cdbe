//! The run builder, which takes items in key order and produces sealed blocks.
//!
//! ```text
//!   new --> push* <--> turn   -->   trim  -->  finish* --------------> entry
//!           items       a block      the        the last item block,    the manifest
//!                       is full      filter     then index, filter      entry
//!                                               and parity
//! ```
//!
//! # Invariants
//!
//! * Each block is produced exactly once, in device order.
//! * The run never outgrows `extent`: `push` refuses an item unless the extent would still have
//!   room for the index, filter and parity blocks.
//! * On a redundant volume the run ends with a parity block. If it has at most
//!   [`UNINDEXED_BLOCKS_MAX`] item blocks it has no index, so parity adds at most a tenth to a run.
//! * All memory comes from the caller: one item block at a time, the filter blocks, the sum of
//!   the item blocks, and the first keys of at most one segment's item blocks.

use crate::arena::{Arena, ArenaFull};
use crate::format::block::Volume;
use crate::format::extent::Extent;
use crate::format::key::{KeyBytes, Zone};
use crate::format::parity::{self, UNINDEXED_BLOCKS_MAX};
use crate::format::records::ManifestEntry;
use crate::format::run::{
    FILTER_ITEMS, FilterKey, FilterWriter, INDEX_KEYS, IndexWriter, ItemsWriter, RunBlock,
    SEGMENT_BLOCKS, Value, filter_block,
};
use crate::format::{Block, BlockNo, RunId};
use crate::mutant;
use zerocopy::FromZeros;

/// Maximum number of filter blocks in a run: enough for a segment full of minimum-size items.
pub const FILTER_BLOCKS_MAX: usize = 10;

/// Maximum number of block buffers that a builder holds: its filter and one item block.
pub const BLOCKS_HELD_MAX: usize = FILTER_BLOCKS_MAX + 1;

/// Memory for building one run at a time.
#[derive(Debug)]
pub struct BuildSpace<'m> {
    firsts: &'m mut [KeyBytes],
    /// The XOR of the sealed item blocks. `None` only if the arena is measuring.
    sum: Option<&'m mut Block>,
}

impl<'m> BuildSpace<'m> {
    /// Carves the memory from the arena.
    pub fn carve(arena: &mut Arena<'m>) -> Result<BuildSpace<'m>, ArenaFull> {
        let sum = arena.one(Block::ZERO)?;
        Ok(BuildSpace { firsts: arena.slice(SEGMENT_BLOCKS as u32, |_| KeyBytes::ZERO)?, sum })
    }

    fn sum(&mut self) -> &mut Block {
        self.sum.as_deref_mut().expect("the sum was carved")
    }
}

/// A sealed block that is ready to be written.
#[derive(Debug)]
pub struct Sealed<'m> {
    /// The address to write it to.
    pub blkno: BlockNo,
    /// The block's contents.
    pub block: &'m mut Block,
}

/// The reason why an item was not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refused {
    /// A new item block is needed: pass one to [`RunBuilder::turn`], then push again.
    Block,
    /// The run is full: finish it, and begin another with this item.
    Full,
}

/// A run being built.
pub struct RunBuilder<'m> {
    volume: Volume,
    filter_key: [u8; 16],
    extent: Extent,
    space: BuildSpace<'m>,
    items: Option<ItemsWriter<'m>>,
    filter: heapless::Vec<FilterWriter<'m>, FILTER_BLOCKS_MAX>,
    /// The key last added to the filter. Most items share it with their predecessor.
    filtered: Option<FilterKey>,
    entry: ManifestEntry,
    index_written: u16,
    filter_written: u16,
}

/// Number of filter blocks for a run of about this many items.
#[must_use]
pub fn filter_blocks(items: u64) -> usize {
    let blocks = items.div_ceil(u64::from(FILTER_ITEMS));
    usize::try_from(blocks).unwrap_or(usize::MAX).clamp(1, FILTER_BLOCKS_MAX)
}

/// An upper bound on the size in blocks of a run with this many items and bytes, as counted by
/// [`item_bytes`](crate::format::run::item_bytes), with or without parity. `None` if the bound
/// exceeds a segment.
#[must_use]
pub fn blocks_for(items: u64, bytes: u64) -> Option<u64> {
    // Each block may waste almost the size of the largest item.
    let largest = crate::format::run::VALUE_BYTES_MAX as u64 + 31;
    let used_min = crate::format::run::ITEMS_BYTES as u64 - largest;
    let item_blocks = bytes.div_ceil(used_min).max(1);
    let blocks = run_blocks(item_blocks, filter_blocks(items) as u64, true);
    (blocks <= SEGMENT_BLOCKS).then_some(blocks)
}

/// The size in blocks of a run with these item and filter blocks.
#[must_use]
pub fn run_blocks(item_blocks: u64, filter_blocks: u64, has_parity: bool) -> u64 {
    item_blocks + index_blocks(item_blocks, has_parity) + filter_blocks + u64::from(has_parity)
}

fn index_blocks(item_blocks: u64, has_parity: bool) -> u64 {
    match has_parity && item_blocks <= UNINDEXED_BLOCKS_MAX.into() {
        true => 0,
        false => item_blocks.div_ceil(INDEX_KEYS as u64),
    }
}

impl<'m> RunBuilder<'m> {
    /// Starts a run in an extent of at most one segment. `filter` supplies the buffers for its 1 to
    /// [`FILTER_BLOCKS_MAX`] filter blocks.
    pub fn new(
        volume: &Volume,
        filter_key: &[u8; 16],
        run: RunId,
        extent: Extent,
        mut space: BuildSpace<'m>,
        filter: impl IntoIterator<Item = &'m mut Block>,
    ) -> RunBuilder<'m> {
        let filter: heapless::Vec<_, FILTER_BLOCKS_MAX> =
            filter.into_iter().map(FilterWriter::new).collect();
        assert!(!filter.is_empty() && extent.len() <= SEGMENT_BLOCKS);
        let mut entry = ManifestEntry::new_zeroed();
        entry.run = run.into();
        entry.blkno = extent.blkno;
        entry.filter_blocks = (filter.len() as u16).into();
        if volume.is_redundant {
            space.sum().0.fill(0);
        }
        RunBuilder {
            volume: *volume,
            filter_key: *filter_key,
            extent,
            space,
            items: None,
            filter,
            filtered: None,
            entry,
            index_written: 0,
            filter_written: 0,
        }
    }

    /// Appends an item. Keys must strictly ascend.
    pub fn push(&mut self, key: &KeyBytes, value: &Value<'_>) -> Result<(), Refused> {
        let started = self.entry.item_blocks.get();
        match &mut self.items {
            Some(items) if items.fits(value) => {
                items.push(key, value);
                if items.count() == 1 {
                    self.space.firsts[usize::from(started - 1)] = *key;
                }
            }
            Some(_) | None => {
                let filter = self.entry.filter_blocks.get().into();
                let blocks = run_blocks(u64::from(started) + 1, filter, self.volume.is_redundant);
                return Err(match blocks <= self.extent.len() {
                    true => Refused::Block,
                    false => Refused::Full,
                });
            }
        }
        self.count(key, value);
        Ok(())
    }

    fn count(&mut self, key: &KeyBytes, value: &Value<'_>) {
        let filter_key = FilterKey::of(key);
        if self.filtered.replace(filter_key) != Some(filter_key) {
            let hash = filter_key.hash(&self.filter_key);
            let filter_at = filter_block(hash, self.filter.len() as u32);
            self.filter[filter_at as usize].insert(hash);
        }
        self.entry.items += 1;
        if *value == Value::Tombstone {
            self.entry.tombstones += 1;
        }
        assert!((Zone::Index as u8..=Zone::Lock as u8).contains(&key.zone), "not an item's key");
        self.entry.zones[usize::from(key.zone - Zone::Index as u8)].append(key);
    }

    /// Starts the next item block in `fresh` and returns the previous one for writing.
    pub fn turn(&mut self, fresh: &'m mut Block) -> Option<Sealed<'m>> {
        let sealed = self.seal_items();
        self.entry.item_blocks += 1;
        self.items = Some(ItemsWriter::new(fresh));
        sealed
    }

    fn seal_items(&mut self) -> Option<Sealed<'m>> {
        let items = self.items.take()?;
        let at = self.at(u32::from(self.entry.item_blocks.get()) - 1);
        let block = items.seal(&self.volume, &at);
        mutant!(ParityOmitsBlock if at.index == 1 => {
            return Some(Sealed { blkno: at.blkno, block });
        });
        if self.volume.is_redundant {
            parity::accumulate(self.space.sum(), block);
        }
        Some(Sealed { blkno: at.blkno, block })
    }

    fn at(&self, index: u32) -> RunBlock {
        let blkno = self.extent.start().plus(u64::from(index));
        RunBlock { blkno, run: self.entry.run(), index }
    }

    /// Shrinks the filter to fit the final item count and returns the spare buffers. A compaction
    /// knows only an upper bound on that count in advance. Optional; call it after the last item
    /// and before [`finish`](Self::finish).
    pub fn trim(&mut self) -> heapless::Vec<&'m mut Block, FILTER_BLOCKS_MAX> {
        let had = self.filter.len();
        let wanted = filter_blocks(self.entry.items.get().into());
        // Filter blocks can be combined only in equal-sized groups. Otherwise a hash's old block
        // would not determine its new one.
        let kept = (wanted..had).find(|kept| had.is_multiple_of(*kept)).unwrap_or(had);
        let mut spare = heapless::Vec::new();
        for at in 0..kept {
            for _ in 1..had / kept {
                let next = self.filter.remove(at + 1);
                self.filter[at].absorb(&next);
                spare.extend([next.abandon()]);
            }
        }
        self.entry.filter_blocks = (kept as u16).into();
        spare
    }

    /// Returns the next remaining block to write, or `None` when all are done: the last item block,
    /// then the index blocks, the filter blocks and the parity block. Only an index or parity block
    /// consumes `fresh`; otherwise it is returned as the second value.
    pub fn finish(&mut self, fresh: &'m mut Block) -> (Option<Sealed<'m>>, Option<&'m mut Block>) {
        if let Some(sealed) = self.seal_items() {
            return (Some(sealed), Some(fresh));
        }
        let items = self.entry.item_blocks.get();
        let index_blocks = index_blocks(items.into(), self.volume.is_redundant) as u16;
        self.entry.index_blocks = index_blocks.into();
        if self.index_written < index_blocks {
            let from = usize::from(self.index_written) * INDEX_KEYS;
            let keys = &self.space.firsts[from..usize::from(items)];
            let mut index = IndexWriter::new(fresh);
            keys.iter().take(INDEX_KEYS).for_each(|key| index.push(key));
            let at = self.at(u32::from(items) + u32::from(self.index_written));
            self.index_written += 1;
            return (Some(Sealed { blkno: at.blkno, block: index.seal(&self.volume, &at) }), None);
        }
        let before = u32::from(items) + u32::from(index_blocks);
        if self.filter.is_empty() {
            return self.finish_parity(fresh);
        }
        let at = self.at(before + u32::from(self.filter_written));
        self.filter_written += 1;
        let block = self.filter.remove(0).seal(&self.volume, &at);
        (Some(Sealed { blkno: at.blkno, block }), Some(fresh))
    }

    fn finish_parity(
        &mut self,
        fresh: &'m mut Block,
    ) -> (Option<Sealed<'m>>, Option<&'m mut Block>) {
        if !self.lacks_parity() {
            return (None, Some(fresh));
        }
        self.entry.parity_blocks = 1.into();
        let stripe = self.entry.stripe().expect("the entry has a parity block");
        fresh.0.copy_from_slice(&self.space.sum().0);
        parity::seal(fresh, &self.volume, &stripe);
        (Some(Sealed { blkno: stripe.parity().blkno, block: fresh }), None)
    }

    fn lacks_parity(&self) -> bool {
        self.volume.is_redundant && self.entry.parity_blocks.get() == 0
    }

    /// Aborts the run and returns all memory.
    #[must_use]
    pub fn abandon(self) -> (BuildSpace<'m>, heapless::Vec<&'m mut Block, BLOCKS_HELD_MAX>) {
        let mut blocks: heapless::Vec<_, BLOCKS_HELD_MAX> = heapless::Vec::new();
        blocks.extend(self.filter.into_iter().map(FilterWriter::abandon));
        blocks.extend(self.items.map(ItemsWriter::abandon));
        (self.space, blocks)
    }

    /// Returns the run's manifest entry and the memory for the next run. Call it after
    /// [`finish`](Self::finish) has returned its last block.
    #[must_use]
    pub fn entry(self) -> (ManifestEntry, BuildSpace<'m>) {
        let is_finished = self.filter.is_empty() && self.items.is_none() && !self.lacks_parity();
        assert!(is_finished, "not finished");
        (self.entry, self.space)
    }
}

#[cfg(test)]
mod tests;
