//! A run of the old state: which of its items are readable, and which keys may be lost.
//!
//! # Invariants
//!
//! * The keys of the readable blocks ascend. Every item that the run had is in one of those blocks
//!   or in a hole.
//! * A filter is kept only if it admits every readable key.
//! * A run stays in place only if every block verifies and agrees with the others. Its manifest
//!   entry is then derived from the items.

use super::context::Context;
use super::error::Error;
use super::report::NoteKind;
use crate::read::device::{UNREADABLE, read_each, read_one};
use crate::read::run_reader::{ItemBlock, RunReader};
use outrider_core::format::block::Volume;
use outrider_core::format::item::FileExtent;
use outrider_core::format::key::{ItemKey, Key, KeyBytes, KeyRange};
use outrider_core::format::records::{ManifestEntry, ManifestKey, ZoneRange};
use outrider_core::format::root::LEVELS;
use outrider_core::format::run::{
    Filter, FilterKey, INDEX_KEYS, Index, Items, RunBlock, Value, filter_block, parse_item,
};
use outrider_core::format::snapshots::Era;
use outrider_core::format::{Block, BlockNo, parity};
use zerocopy::FromBytes;

/// A key with its value, or with `None` for a tombstone.
pub(crate) type Item = (Key, Option<Vec<u8>>);

/// A record of a manifest.
pub(crate) type Record = (ManifestKey, ManifestEntry);

fn owned(value: Value<'_>) -> Option<Vec<u8>> {
    match value {
        Value::Bytes(bytes) => Some(bytes.to_vec()),
        Value::Tombstone => None,
    }
}

/// Parses a record of the manifest.
pub(crate) fn parse_record(
    key: &[u8],
    value: &[u8],
    volume_blocks: u64,
) -> Option<(ManifestKey, ManifestEntry)> {
    let (key, entry) =
        (ManifestKey::read_from_bytes(key).ok()?, ManifestEntry::read_from_bytes(value).ok()?);
    entry.check(volume_blocks).ok()?;
    (usize::from(key.level) < LEVELS && entry.range()?.0 == key.first).then_some((key, entry))
}

/// Counts an item in the manifest entry of its run.
pub(crate) fn count(entry: &mut ManifestEntry, key: &KeyBytes, value: &Value<'_>) {
    entry.items += 1;
    entry.tombstones += u32::from(*value == Value::Tombstone);
    entry.zones[usize::from(key.zone) - 1].append(key);
}

/// A verified run.
#[derive(Debug, Clone)]
pub(crate) struct Run {
    /// Its level; while that is uncertain, the lowest number that it may have.
    pub(crate) level: u8,
    /// The highest number that its level may have.
    pub(crate) level_max: u8,
    /// Its order in level 0, if known.
    pub(crate) order: Option<u64>,
    pub(crate) entry: ManifestEntry,
    /// The range of its items and holes.
    pub(crate) range: KeyRange,
    /// The positions of the readable item blocks.
    pub(crate) blocks: Vec<u16>,
    /// The positions of those that have keys of extents.
    pub(crate) extent_blocks: Vec<u16>,
    /// The item block that was computed from the parity block.
    pub(crate) recovered: Option<(BlockNo, Box<Block>)>,
    /// The ranges in which it may have had items that cannot be read.
    pub(crate) holes: Vec<KeyRange>,
    /// The filter blocks that can be trusted. Empty unless there are holes.
    pub(crate) filter: Vec<Option<Box<Block>>>,
    /// The number of lost items, if a filter block is lost too. They may then concern any file in
    /// the holes.
    pub(crate) unfiltered_items: u64,
    /// The blocks that are corrupt, unreadable or inconsistent.
    pub(crate) bad: Vec<BlockNo>,
    pub(crate) needs_rewrite: bool,
    /// The highest inode number and sequence number in its keys.
    pub(crate) ino_max: u64,
    pub(crate) seq_max: u64,
    /// The latest birth of its extents.
    pub(crate) birth_max: Era,
}

impl Run {
    /// Reads and verifies all blocks of a run. An entry without items, as a scan makes it, says
    /// nothing about the keys.
    pub(crate) fn read(
        cx: &mut Context<'_, '_>,
        level: u8,
        order: u64,
        entry: &ManifestEntry,
    ) -> Run {
        let mut blocks = vec![Block::ZERO; entry.blocks() as usize];
        read_each(cx.device, entry.extent().start(), &mut blocks);
        cx.meter.advance(entry.blocks());
        let mut run = Run {
            level,
            level_max: level,
            order: Some(order),
            entry: *entry,
            range: KeyRange::ALL,
            blocks: Vec::new(),
            extent_blocks: Vec::new(),
            recovered: None,
            holes: Vec::new(),
            filter: Vec::new(),
            unfiltered_items: 0,
            bad: Vec::new(),
            needs_rewrite: false,
            ino_max: 0,
            seq_max: 0,
            birth_max: Era(0),
        };
        let volume = cx.volume.volume();
        let ranges = run.verify_item_blocks(&blocks, &volume);
        run.verify_parity(&blocks, &volume);
        if let Some((blkno, block)) = &run.recovered {
            blocks[(blkno.0 - entry.blkno.get()) as usize].clone_from(block);
        }
        let firsts = run.verify_index(&blocks, &volume, &ranges);
        run.find_holes(&ranges, &firsts);
        run.verify_items(&blocks, cx);
        if run.filter.is_empty() || run.filter.iter().any(Option::is_none) {
            run.unfiltered_items = entry.items.get().saturating_sub(run.entry.items.get()).into();
        }
        run.bad.sort_unstable();
        run.bad.dedup();
        run.needs_rewrite = !run.bad.is_empty()
            || run.entry.check(cx.volume.blocks()).is_err()
            || entry.parity_blocks.get() > 0 && !volume.is_redundant;
        run
    }

    fn at(&self, index: u16) -> RunBlock {
        let blkno = self.entry.extent().start().plus(index.into());
        RunBlock { blkno, run: self.entry.run(), index: index.into() }
    }

    fn set_bad(&mut self, index: u16) {
        self.bad.push(self.at(index).blkno);
    }

    /// Returns the first and last key of each item block that is readable or can be computed.
    fn verify_item_blocks(&mut self, blocks: &[Block], volume: &Volume) -> Vec<Option<KeyRange>> {
        let start = self.entry.blkno.get();
        let read = |at: BlockNo| Ok(Box::new(blocks[(at.0 - start) as usize].clone()));
        let (mut reader, mut ranges) = (RunReader::new(*volume, &self.entry), Vec::new());
        while let Some((at, found)) = reader.next_block::<!>(&read) {
            let block = match found {
                ItemBlock::Intact(block) => block,
                ItemBlock::Rebuilt(block, _) => {
                    self.bad.push(at.blkno);
                    self.recovered = Some((at.blkno, block.clone()));
                    block
                }
                ItemBlock::Lost(_) => {
                    self.bad.push(at.blkno);
                    ranges.push(None);
                    continue;
                }
            };
            let items = Items::opened(&block);
            let [first, last] = [0, items.count() - 1].map(|nth| Key::from(*items.get(nth).0));
            ranges.push(KeyRange::new(first, last));
            self.blocks.push(at.index as u16);
        }
        ranges
    }

    /// Verifies the parity block and, if all item blocks verify, that it is their sum.
    fn verify_parity(&mut self, blocks: &[Block], volume: &Volume) {
        let Some(stripe) = self.entry.stripe() else { return };
        let mut sum = Box::new(blocks[usize::from(stripe.parity_index)].clone());
        let is_valid = parity::verify(&sum, volume, &stripe).is_ok();
        let is_complete = (0..stripe.item_blocks).zip(blocks).all(|(nth, block)| {
            let at = stripe.items(nth);
            !self.bad.contains(&at.blkno) || Items::open(block, volume, &at).is_ok()
        });
        let is_sum = |sum: &mut Block| {
            blocks[..stripe.item_blocks.into()].iter().for_each(|it| parity::accumulate(sum, it));
            parity::is_zero(sum)
        };
        if !is_valid || is_complete && !is_sum(&mut sum) {
            self.set_bad(stripe.parity_index);
        }
    }

    /// Returns the first key of each item block, where the block or the index tells it.
    fn verify_index(
        &mut self,
        blocks: &[Block],
        volume: &Volume,
        ranges: &[Option<KeyRange>],
    ) -> Vec<Option<Key>> {
        let mut firsts: Vec<_> = ranges.iter().map(|range| range.map(|it| it.first())).collect();
        let indexes = (self.entry.item_blocks.get()..).take(self.entry.index_blocks.get().into());
        for (at, firsts) in indexes.zip(firsts.chunks_mut(INDEX_KEYS)) {
            let index = Index::open(&blocks[usize::from(at)], volume, &self.at(at));
            let keys =
                index.map_or(&[][..], |index| index.keys()).iter().map(|key| Key::from(*key));
            let agrees = |(key, first): (Key, &Option<Key>)| first.is_none_or(|first| first == key);
            if keys.len() == firsts.len() && keys.clone().zip(&*firsts).all(agrees) {
                keys.zip(firsts).for_each(|(key, first)| *first = Some(key));
            } else {
                self.set_bad(at);
            }
        }
        firsts
    }

    fn find_holes(&mut self, ranges: &[Option<KeyRange>], firsts: &[Option<Key>]) {
        let used = self.entry.zones.iter().filter(|zone| !zone.is_empty());
        let range_of = |zone: &ZoneRange| KeyRange::new(zone.first.into(), zone.last.into());
        let mut zones: Vec<KeyRange> = used.filter_map(range_of).collect();
        if zones.is_empty() {
            zones.push(KeyRange::ALL);
        }
        let mut low = Some(Key::MIN);
        for (at, range) in ranges.iter().enumerate() {
            if let Some(range) = range {
                low = range.last().next();
                continue;
            }
            let next = firsts[at + 1..].iter().flatten().next();
            let high = next.map_or(Some(Key::MAX), |next| next.prev());
            let first = low.map(|low| low.max(firsts[at].unwrap_or(low)));
            let Some(hole) = first.zip(high).and_then(|(first, last)| KeyRange::new(first, last))
            else {
                continue;
            };
            self.holes.extend(zones.iter().filter_map(|zone| zone.intersection(&hole)));
            low = hole.last().next();
        }
    }

    /// Validates each item, compares it with the filter, and derives the entry and the range.
    fn verify_items(&mut self, blocks: &[Block], cx: &Context<'_, '_>) {
        let start = self.entry.item_blocks.get() + self.entry.index_blocks.get();
        let filters = start..start + self.entry.filter_blocks.get();
        let volume = cx.volume.volume();
        let open = |at: u16| Filter::open(&blocks[usize::from(at)], &volume, &self.at(at)).ok();
        let mut filter: Vec<Option<Filter<'_>>> = filters.clone().map(open).collect();
        let mut is_consistent = true;
        let mut filtered = None;
        let (items, tombstones, zones) = (0.into(), 0.into(), [ZoneRange::EMPTY; 4]);
        let mut entry = ManifestEntry { items, tombstones, zones, ..self.entry };
        for at in self.blocks.clone() {
            let items = Items::opened(&blocks[usize::from(at)]);
            for (key, value) in (0..items.count()).map(|nth| items.get(nth)) {
                let Ok(parsed) = ItemKey::parse(&(*key).into()) else {
                    self.set_bad(at);
                    continue;
                };
                count(&mut entry, key, &value);
                let extent = parse_item(key, &value);
                if !extent.is_ok_and(|it| it.is_none_or(|it| it.is_inside(cx.volume.blocks()))) {
                    self.set_bad(at);
                    self.holes.extend(KeyRange::new((*key).into(), (*key).into()));
                }
                match parsed {
                    ItemKey::MetaSeq { seq, .. } => self.seq_max = self.seq_max.max(seq.0),
                    ItemKey::Inode(ino) => self.ino_max = self.ino_max.max(ino.0),
                    ItemKey::Extent { last, .. } => {
                        if self.extent_blocks.last() != Some(&at) {
                            self.extent_blocks.push(at);
                        }
                        if let Value::Bytes(value) = value
                            && let Ok(extent) = FileExtent::parse(last, value)
                        {
                            self.birth_max = self.birth_max.max(extent.mapping.birth());
                        }
                    }
                    _ => {}
                }
                let part = FilterKey::of(key);
                if !filter.is_empty() && filtered.replace(part) != Some(part) {
                    let hash = part.hash(&cx.volume.fields().name_key);
                    let block = &mut filter[filter_block(hash, filters.len() as u32) as usize];
                    is_consistent &= block.take_if(|block| !block.may_contain(hash)).is_none();
                }
            }
        }
        for (at, block) in filters.zip(&filter) {
            if block.is_none() {
                self.set_bad(at);
            }
            // After a scan the number of filter blocks may be a guess.
            if !self.holes.is_empty() && is_consistent && self.entry.range().is_some() {
                self.filter.push(block.map(|_| Box::new(blocks[usize::from(at)].clone())));
            }
        }
        self.holes.sort_by_key(KeyRange::first);
        let items = entry.range().map(|(first, last)| [first.into(), last.into()]);
        let holes = self.holes.iter().map(|hole| [hole.first(), hole.last()]);
        let keys = items.into_iter().chain(holes).flatten();
        let hull = keys.clone().min().zip(keys.max()).and_then(|(a, b)| KeyRange::new(a, b));
        (self.entry, self.range) = (entry, hull.unwrap_or(KeyRange::ALL));
    }

    /// Whether any item may be lost.
    pub(crate) fn has_holes(&self) -> bool {
        !self.holes.is_empty()
    }

    /// Whether it has neither items nor holes.
    pub(crate) fn is_empty(&self) -> bool {
        self.entry.items.get() == 0 && !self.has_holes()
    }

    /// A sort key for the versions of an item: the smaller is newer.
    pub(crate) fn age(&self) -> (u8, u64) {
        (self.level, if self.level == 0 { !self.order.unwrap_or(0) } else { 0 })
    }

    /// Notes the bad blocks.
    pub(crate) fn note(&self, cx: &mut Context<'_, '_>) {
        for blkno in &self.bad {
            let index = (blkno.0 - self.entry.blkno.get()) as u16;
            let (items, indexes) = (self.entry.item_blocks.get(), self.entry.index_blocks.get());
            let (what, result) = match index {
                _ if self.recovered.as_ref().is_some_and(|(at, _)| at == blkno) => {
                    ("an item", "computed from the parity block")
                }
                _ if self.blocks.contains(&index) => ("an item", "its invalid items are dropped"),
                _ if index < items => ("an item", "its items are lost"),
                _ if index < items + indexes => ("an index", "rebuilt"),
                _ if index < items + indexes + self.entry.filter_blocks.get() => {
                    ("a filter", "rebuilt")
                }
                _ => ("the parity", "rebuilt"),
            };
            let (run, fault) = (self.entry.run(), cx.fault(*blkno));
            let text = format!("{what} block of run {run} is {fault}; {result}");
            cx.note(NoteKind::Run, Some(*blkno), text);
        }
    }

    /// Verifies a readable item block again, after another read of it.
    fn reopen<'b>(
        &'b self,
        block: &'b Block,
        volume: &Volume,
        index: u16,
    ) -> Result<Items<'b>, Error> {
        let at = self.at(index);
        match &self.recovered {
            Some((blkno, recovered)) if *blkno == at.blkno => Ok(Items::opened(recovered)),
            _ => Items::open(block, volume, &at).map_err(|_| Error::Unstable(at.blkno)),
        }
    }

    /// Whether the run may have had an item with this key that cannot be read.
    pub(crate) fn is_in_hole(&self, key: &Key) -> bool {
        self.holes.iter().any(|hole| hole.contains(key))
    }

    /// Reads the valid items outside the holes.
    pub(crate) fn items(&self, cx: &mut Context<'_, '_>) -> Result<Vec<Item>, Error> {
        let mut blocks = vec![Block::ZERO; self.entry.item_blocks.get().into()];
        read_each(cx.device, self.entry.extent().start(), &mut blocks);
        let mut all = Vec::with_capacity(self.entry.items.get() as usize);
        for at in &self.blocks {
            let items = self.reopen(&blocks[usize::from(*at)], &cx.volume.volume(), *at)?;
            for (key, value) in (0..items.count()).map(|nth| items.get(nth)) {
                let key = Key::from(*key);
                if ItemKey::parse(&key).is_ok() && !self.is_in_hole(&key) {
                    all.push((key, owned(value)));
                }
            }
        }
        Ok(all)
    }

    /// Reads the keys of extents outside the holes from these readable blocks, each with its extent
    /// unless that is deleted.
    pub(crate) fn extents(
        &self,
        cx: &mut Context<'_, '_>,
        positions: &[u16],
    ) -> Result<Vec<(Key, Option<FileExtent>)>, Error> {
        let mut all = Vec::new();
        for adjacent in positions.chunk_by(|a, b| a + 1 == *b) {
            let mut blocks = vec![Block::ZERO; adjacent.len()];
            read_each(cx.device, self.at(adjacent[0]).blkno, &mut blocks);
            cx.meter.advance(blocks.len() as u64);
            for (at, block) in adjacent.iter().zip(&blocks) {
                let items = self.reopen(block, &cx.volume.volume(), *at)?;
                for (key, value) in (0..items.count()).map(|nth| items.get(nth)) {
                    let key = Key::from(*key);
                    if let Ok(ItemKey::Extent { last, .. }) = ItemKey::parse(&key)
                        && !self.is_in_hole(&key)
                    {
                        // An invalid value lies in a hole.
                        all.push(match value {
                            Value::Bytes(value) => (key, FileExtent::parse(last, value).ok()),
                            Value::Tombstone => (key, None),
                        });
                    }
                }
            }
        }
        Ok(all)
    }

    /// Searches the item blocks for a key.
    fn find(&self, cx: &mut Context<'_, '_>, key: Key) -> Result<Option<Item>, Error> {
        let (mut blocks, bytes) = (&self.blocks[..], KeyBytes::from(key));
        while let Some(at) = blocks.get(blocks.len() / 2) {
            let block = read_one(cx.device, self.at(*at).blkno).unwrap_or(Box::new(UNREADABLE));
            let items = self.reopen(&block, &cx.volume.volume(), *at)?;
            blocks = match items.position(&bytes) {
                nth if nth == items.count() => &blocks[blocks.len() / 2 + 1..],
                nth if *items.get(nth).0 == bytes => {
                    return Ok(Some((key, owned(items.get(nth).1))));
                }
                0 => &blocks[..blocks.len() / 2],
                _ => break,
            };
        }
        Ok(None)
    }
}

/// The newest readable value of a key in runs that are sorted by age.
pub(crate) fn lookup(
    cx: &mut Context<'_, '_>,
    runs: &[Run],
    key: Key,
) -> Result<Option<Vec<u8>>, Error> {
    for run in runs.iter().filter(|run| run.range.contains(&key) && !run.is_in_hole(&key)) {
        if let Some((_, value)) = run.find(cx, key)? {
            return Ok(value);
        }
    }
    Ok(None)
}

/// The highest sequence number in the change index of these runs.
pub(crate) fn seq_max(runs: &[Run]) -> u64 {
    runs.iter().map(|run| run.seq_max).max().unwrap_or(0)
}
