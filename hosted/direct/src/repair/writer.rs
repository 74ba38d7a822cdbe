//! Writes sorted items as new runs.
//!
//! # Invariants
//!
//! * Each run has a new ID. The runs from one sequence of items are disjoint, so they can share a
//!   level and an order.
//! * A run is as long as a segment, the items and the free extents allow.

use super::error::Error;
use super::overlay::{Overlay, Stage};
use super::run::{self, Item};
use super::space::Space;
use outrider_core::format::Block;
use outrider_core::format::extent::Extent;
use outrider_core::format::key::KeyBytes;
use outrider_core::format::parity::{self, UNINDEXED_BLOCKS_MAX};
use outrider_core::format::records::ManifestEntry;
use outrider_core::format::run::{
    FilterWriter, INDEX_KEYS, ITEMS_BYTES, IndexWriter, ItemsWriter, RunBlock, SEGMENT_BLOCKS,
    Value, filter_block, filter_hash, item_bytes,
};
use outrider_core::format::super_block::Super;
use outrider_core::lsm::build::filter_blocks;
use zerocopy::FromZeros;

fn value(item: &Item) -> Value<'_> {
    item.1.as_deref().map_or(Value::Tombstone, Value::Bytes)
}

/// The destination of new runs.
pub(crate) struct Writer<'a, 's> {
    pub(crate) overlay: &'a mut Overlay<'s>,
    pub(crate) space: &'a mut Space,
    pub(crate) volume: Super,
    pub(crate) next_run: u64,
}

impl Writer<'_, '_> {
    /// Writes the items, and appends the entries of their runs to `entries`. Unless `is_last`, it
    /// leaves the items that would not fill a run.
    pub(crate) fn write(
        &mut self,
        items: &mut Vec<Item>,
        is_last: bool,
        entries: &mut Vec<ManifestEntry>,
    ) -> Result<(), Error> {
        let mut rest = &items[..];
        while !rest.is_empty() {
            let longest = self.space.lengths().max().unwrap_or(0);
            let ends = self.block_ends(rest, longest.min(SEGMENT_BLOCKS));
            let count = *ends.last().ok_or(Error::NoSpace)?;
            if count == rest.len() && !is_last {
                break;
            }
            let blocks = self.shape(ends.len(), count).blocks();
            let extent = self.space.take_last(blocks).ok_or(Error::NoSpace)?;
            entries.push(self.write_run(&rest[..count], &ends, extent)?);
            rest = &rest[count..];
        }
        items.drain(..items.len() - rest.len());
        Ok(())
    }

    /// An entry with the block counts of a run.
    fn shape(&self, item_blocks: usize, items: usize) -> ManifestEntry {
        let has_parity = self.volume.is_redundant();
        let has_index = !has_parity || item_blocks > UNINDEXED_BLOCKS_MAX.into();
        let index_blocks = if has_index { item_blocks.div_ceil(INDEX_KEYS) } else { 0 };
        ManifestEntry {
            item_blocks: (item_blocks as u16).into(),
            index_blocks: (index_blocks as u16).into(),
            filter_blocks: (filter_blocks(items as u64) as u16).into(),
            parity_blocks: u16::from(has_parity).into(),
            ..ManifestEntry::new_zeroed()
        }
    }

    /// Packs items into a run of at most `blocks` blocks. Returns the number of items up to the
    /// end of each item block.
    fn block_ends(&self, items: &[Item], blocks: u64) -> Vec<usize> {
        let (mut ends, mut end) = (Vec::new(), 0);
        while end < items.len() {
            let mut bytes = 0;
            let fits = |item: &&Item| {
                bytes += item_bytes(&value(item));
                bytes <= ITEMS_BYTES
            };
            end += items[end..].iter().take_while(fits).count();
            if self.shape(ends.len() + 1, end).blocks() > blocks {
                break;
            }
            ends.push(end);
        }
        ends
    }

    fn write_run(
        &mut self,
        items: &[Item],
        ends: &[usize],
        extent: Extent,
    ) -> Result<ManifestEntry, Error> {
        let mut entry = self.shape(ends.len(), items.len());
        (entry.run, entry.blkno) = (self.next_run.into(), extent.blkno);
        self.next_run += 1;
        let (volume, run) = (self.volume.volume(), entry.run());
        let mut blocks = vec![Block::ZERO; extent.len() as usize];
        let mut places = (0u32..).zip(&mut blocks).map(|(index, block)| {
            (RunBlock { blkno: extent.start().plus(index.into()), run, index }, block)
        });
        let (mut sum, mut firsts, mut start) = (Block::ZERO, Vec::new(), 0);
        for (end, (at, block)) in ends.iter().zip(places.by_ref()) {
            let mut writer = ItemsWriter::new(block);
            for item in &items[start..*end] {
                writer.push(&item.0.into(), &value(item));
                run::count(&mut entry, &item.0.into(), &value(item));
            }
            parity::accumulate(&mut sum, writer.seal(&volume, &at));
            firsts.push(KeyBytes::from(items[start].0));
            start = *end;
        }
        let indexes = firsts.chunks(INDEX_KEYS).take(entry.index_blocks.get().into());
        for (keys, (at, block)) in indexes.zip(places.by_ref()) {
            let mut writer = IndexWriter::new(block);
            keys.iter().for_each(|key| writer.push(key));
            writer.seal(&volume, &at);
        }
        let filters = places.by_ref().take(entry.filter_blocks.get().into());
        let mut filters: Vec<_> =
            filters.map(|(at, block)| (at, FilterWriter::new(block))).collect();
        for (key, _) in items {
            let hash = filter_hash(&self.volume.fields().name_key, &(*key).into());
            filters[filter_block(hash, entry.filter_blocks.get().into()) as usize].1.insert(hash);
        }
        for (at, writer) in filters {
            writer.seal(&volume, &at);
        }
        if let Some((stripe, (_, block))) = entry.stripe().zip(places.next()) {
            parity::seal(&mut sum, &volume, &stripe);
            *block = sum;
        }
        self.overlay.write(Stage::Data, extent.start(), &blocks)?;
        Ok(entry)
    }
}
