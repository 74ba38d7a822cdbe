//! Checks one run block by block: the parity block, the filter and the index, then the items
//! against all three.
//!
//! # Invariants
//!
//! * An invalid block is reported once and marked in `bad`; comparisons with it are skipped. An
//!   item block that the cache recovers is reported too, and is then checked like a valid one.
//! * The sum holds the XOR of the parity block and the item blocks that have been checked.
//! * A step that stops to wait for a block counts nothing twice, because the cursor advances item
//!   by item.

use super::finding::{FindingQueue, Id, Problem};
use super::runs::Run;
use crate::block::{Cache, FrameId, Pins};
use crate::error::{Corruption, Error, Stop};
use crate::format::Block;
use crate::format::block::{Magic, Volume};
use crate::format::extent::Extent;
use crate::format::key::KeyBytes;
use crate::format::parity;
use crate::format::records::{ManifestEntry, ZoneRange};
use crate::format::run::{
    Filter, INDEX_KEYS, Index, Items, RunBlock, SEGMENT_BLOCKS, Value, filter_block, filter_hash,
    parse_item,
};

/// A bitmap of a run's invalid blocks.
type Bad = [u64; SEGMENT_BLOCKS as usize / 64];

/// A run being checked.
pub(super) struct RunCheck {
    entry: ManifestEntry,
    /// Number of blocks checked, in the order parity, filter, index, items.
    done: u32,
    /// The next item of the block.
    item: u16,
    last: Option<KeyBytes>,
    items: u32,
    tombstones: u32,
    zones: [ZoneRange; 4],
    bad: Bad,
    /// All items were readable and in key order.
    is_intact: bool,
}

/// The volume parameters needed to check a run.
pub(super) struct Context<'a> {
    pub(super) volume: &'a Volume,
    pub(super) volume_blocks: u64,
    pub(super) name_key: &'a [u8; 16],
}

/// The result of a step.
pub(super) enum Progress {
    /// There is more to be done.
    More,
    /// The run is done: whether all its items were readable, and how many were read.
    Done { whole: bool, items: u32 },
}

impl RunCheck {
    /// Starts checking a run whose manifest entry is valid, and prefetches its blocks.
    pub(super) fn new(run: &Run, cache: &mut Cache<'_>) -> RunCheck {
        let items = u32::from(run.entry.item_blocks.get());
        let indexes = u32::from(run.entry.index_blocks.get());
        let filters = u32::from(run.entry.filter_blocks.get());
        for index in 0..run.entry.blocks() as u32 {
            let magic = match index {
                index if index < items => Magic::RunItems,
                index if index < items + indexes => Magic::RunIndex,
                index if index < items + indexes + filters => Magic::RunFilter,
                _ => Magic::RunParity,
            };
            cache.hint_run(&run.block(index), magic);
        }
        RunCheck {
            entry: run.entry,
            done: 0,
            item: 0,
            last: None,
            items: 0,
            tombstones: 0,
            zones: [ZoneRange::EMPTY; 4],
            bad: [0; SEGMENT_BLOCKS as usize / 64],
            is_intact: true,
        }
    }

    fn at(&self, index: u32) -> RunBlock {
        let blkno = self.entry.extent().start().plus(u64::from(index));
        RunBlock { blkno, run: self.entry.run(), index }
    }

    fn is_bad(&self, index: u32) -> bool {
        self.bad[(index / 64) as usize] & 1 << (index % 64) != 0
    }

    fn set_bad(&mut self, index: u32) {
        self.bad[(index / 64) as usize] |= 1 << (index % 64);
    }

    /// Checks one block or one item. `sum` must not change between the steps of a run.
    pub(super) fn step(
        &mut self,
        context: &Context<'_>,
        sum: &mut Block,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
        log: &mut FindingQueue,
    ) -> Result<Progress, Stop> {
        let items = u32::from(self.entry.item_blocks.get());
        let indexes = u32::from(self.entry.index_blocks.get());
        let others = self.entry.blocks() as u32 - items;
        if self.done < others {
            let index = items + others - 1 - self.done;
            let (id, magic) = match self.entry.stripe() {
                Some(_) if self.done == 0 => (Id::RunParity, Magic::RunParity),
                _ if index >= items + indexes => (Id::RunFilter, Magic::RunFilter),
                _ => (Id::RunIndex, Magic::RunIndex),
            };
            match self.check_derived(index, magic, context, cache, pins) {
                Ok(frame) if magic == Magic::RunParity => {
                    sum.0.copy_from_slice(&cache.block(frame).0);
                }
                Ok(_) => {}
                Err(Stop::Fail(error)) => {
                    log.put_run_block(id, &self.at(index), error);
                    self.set_bad(index);
                }
                Err(wait @ Stop::Wait(_)) => return Err(wait),
            }
            self.done += 1;
            return Ok(Progress::More);
        }
        let number = self.done - others;
        if number < items {
            return self.step_items(number, context, sum, cache, pins, log);
        }
        let mut whole = !(0..items).any(|index| self.is_bad(index));
        if let Some(at) = self.entry.stripe().map(|stripe| stripe.parity())
            && whole
            && !self.is_bad(at.index)
            && !parity::is_zero(sum)
        {
            log.put_run_block(Id::RunParity, &at, Problem::MISMATCH);
        }
        let counted = (self.items, self.tombstones);
        let recorded = (self.entry.items.get(), self.entry.tombstones.get());
        if whole && (counted != recorded || self.zones != self.entry.zones) {
            log.put(Id::Manifest, self.entry.extent(), Problem::MISMATCH);
            whole = self.zones == self.entry.zones;
        }
        Ok(Progress::Done { whole: whole && self.is_intact, items: self.items })
    }

    /// Pins an index, filter or parity block, and checks it against the manifest entry.
    fn check_derived(
        &self,
        index: u32,
        magic: Magic,
        context: &Context<'_>,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<FrameId, Stop> {
        let at = self.at(index);
        let frame = cache.get_run(&at, magic, pins)?;
        let (block, items) = (cache.block(frame), usize::from(self.entry.item_blocks.get()));
        let matches = match (magic, self.entry.stripe()) {
            (Magic::RunIndex, _) => {
                let keys = items - (index as usize - items) * INDEX_KEYS;
                Index::opened(block).keys().len() == keys.min(INDEX_KEYS)
            }
            (Magic::RunParity, Some(stripe)) => {
                parity::verify(block, context.volume, &stripe).is_ok()
            }
            _ => true,
        };
        match matches {
            true => Ok(frame),
            false => Err(Error::Corrupt { blkno: at.blkno, what: Corruption::Mismatch }.into()),
        }
    }

    fn step_items(
        &mut self,
        number: u32,
        context: &Context<'_>,
        sum: &mut Block,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
        log: &mut FindingQueue,
    ) -> Result<Progress, Stop> {
        let at = self.at(number);
        let frame = match cache.get_items(&at, self.entry.stripe(), pins) {
            Err(Stop::Fail(error)) if self.item == 0 => {
                log.put_run_block(Id::RunItems, &at, error);
                self.set_bad(number);
                self.next_block();
                return Ok(Progress::More);
            }
            got => got?,
        };
        let key = *Items::opened(cache.block(frame)).get(self.item).0;
        let filtered = self.is_filtered(&key, context, cache, pins)?;
        let indexed = self.item > 0 || self.is_indexed(number, &key, cache, pins)?;
        // Nothing below waits for a block.
        let extent = Extent::new(at.blkno, 1);
        if self.item == 0 {
            parity::accumulate(sum, cache.block(frame));
            if let Some(error) = cache.recovered_from(frame) {
                log.put_run_block(Id::RunRecovered, &at, error);
            }
        }
        if !filtered {
            log.put(Id::RunFilter, extent, Problem::MISMATCH);
        }
        if !indexed {
            log.put(Id::RunIndex, extent, Problem::MISMATCH);
        }
        if self.last.is_some_and(|last| last >= key) {
            log.put(Id::RunItems, extent, Corruption::Order);
            self.is_intact = false;
        }
        self.last = Some(key);
        let items = Items::opened(cache.block(frame));
        let (_, value) = items.get(self.item);
        self.count(&key, &value);
        let parsed = parse_item(&key, &value);
        self.item += 1;
        if self.item == items.count() {
            self.next_block();
        }
        let parsed = parsed.and_then(|file| match file {
            Some(file) if !file.is_inside(context.volume_blocks) => Err(Corruption::Bounds),
            Some(_) | None => Ok(()),
        });
        if let Err(what) = parsed {
            log.put_item(Id::Item, (at.blkno, key.into()), what);
        }
        Ok(Progress::More)
    }

    fn next_block(&mut self) {
        (self.done, self.item) = (self.done + 1, 0);
    }

    fn count(&mut self, key: &KeyBytes, value: &Value<'_>) {
        self.items += 1;
        if *value == Value::Tombstone {
            self.tombstones += 1;
        }
        // A key with an invalid zone is reported when it is parsed.
        let zone = usize::from(key.zone).checked_sub(1).and_then(|zone| self.zones.get_mut(zone));
        if let Some(zone) = zone {
            zone.append(key);
        }
    }

    /// Whether the filter admits the key. Also true if its filter block is invalid.
    fn is_filtered(
        &self,
        key: &KeyBytes,
        context: &Context<'_>,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<bool, Stop> {
        let blocks = u32::from(self.entry.filter_blocks.get());
        if blocks == 0 {
            return Ok(true);
        }
        let hash = filter_hash(context.name_key, key);
        let before = u32::from(self.entry.item_blocks.get() + self.entry.index_blocks.get());
        let index = before + filter_block(hash, blocks);
        if self.is_bad(index) {
            return Ok(true);
        }
        let frame = cache.get_run(&self.at(index), Magic::RunFilter, pins)?;
        Ok(Filter::opened(cache.block(frame)).may_contain(hash))
    }

    /// Whether the index has `key` as the first key of item block `number`. Also true if the index
    /// block is invalid or absent.
    fn is_indexed(
        &self,
        number: u32,
        key: &KeyBytes,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<bool, Stop> {
        let (block, slot) = (number / INDEX_KEYS as u32, number as usize % INDEX_KEYS);
        let index = u32::from(self.entry.item_blocks.get()) + block;
        if self.entry.index_blocks.get() == 0 || self.is_bad(index) {
            return Ok(true);
        }
        let frame = cache.get_run(&self.at(index), Magic::RunIndex, pins)?;
        Ok(Index::opened(cache.block(frame)).keys().get(slot) == Some(key))
    }
}
