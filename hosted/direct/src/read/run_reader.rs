//! The reader of a run's item blocks, for repair and for the commands that show items.
//!
//! The reader verifies each block, and rebuilds a bad one from the parity block. The caller reads
//! the device, and decides what follows from a lost block: repair goes on, and `print` stops.
//!
//! # Invariants
//!
//! * Keys ascend across all blocks that are returned.
//! * Single items are not validated: repair drops the invalid ones, and `print` shows them.

use outrider_core::error::Corruption;
use outrider_core::format::block::Volume;
use outrider_core::format::key::KeyBytes;
use outrider_core::format::parity::{self, Stripe};
use outrider_core::format::records::ManifestEntry;
use outrider_core::format::run::{Index, Items, RunBlock};
use outrider_core::format::run_faults::nth_block;
use outrider_core::format::{Block, BlockNo};

/// Reads a block of the device.
pub type Read<'a, E> = dyn Fn(BlockNo) -> Result<Box<Block>, E> + 'a;

/// The reason why a block is bad.
#[derive(Debug, PartialEq, Eq)]
pub enum Fault<E> {
    /// The read has failed with this error.
    Unreadable(E),
    /// The block fails this check.
    Corrupt(Corruption),
}

/// What is left of an item block.
pub enum ItemBlock<E> {
    /// The block as it was read.
    Intact(Box<Block>),
    /// The block as it was computed from the parity block.
    Rebuilt(Box<Block>, Fault<E>),
    /// Its items are unavailable.
    Lost(Fault<E>),
}

/// A pass over the item blocks of a run.
pub struct RunReader {
    volume: Volume,
    entry: ManifestEntry,
    /// `None` without a parity block, and after a rebuild has failed.
    stripe: Option<Stripe>,
    next: u16,
    last: Option<KeyBytes>,
}

impl RunReader {
    /// Begins at the run's first block.
    #[must_use]
    pub fn new(volume: Volume, entry: &ManifestEntry) -> RunReader {
        RunReader { volume, entry: *entry, stripe: entry.stripe(), next: 0, last: None }
    }

    /// Skips the blocks before `key`, as far as the run's index is intact. Call it first.
    pub fn seek<E>(&mut self, key: &KeyBytes, read: &Read<'_, E>) {
        let (items, mut begun) = (self.entry.item_blocks.get(), 0);
        let index = (0..self.entry.index_blocks.get()).map(|nth| u64::from(items) + u64::from(nth));
        for (at, _) in index.filter_map(|nth| nth_block(&self.entry, nth)) {
            let Ok(block) = read(at.blkno) else { break };
            let Ok(index) = Index::open(&block, &self.volume, &at) else { break };
            let count = index.keys().partition_point(|first| first <= key);
            begun += count;
            if count < index.keys().len() {
                break;
            }
        }
        self.next = begun.min(items.into()).saturating_sub(1) as u16;
    }

    /// The next item block, and its position.
    pub fn next_block<E>(&mut self, read: &Read<'_, E>) -> Option<(RunBlock, ItemBlock<E>)> {
        if self.next == self.entry.item_blocks.get() {
            return None;
        }
        let blkno = self.entry.extent().start().plus(self.next.into());
        let at = RunBlock { blkno, run: self.entry.run(), index: self.next.into() };
        self.next += 1;
        let found = match self.verified(&at, read) {
            Ok(block) => ItemBlock::Intact(block),
            Err(fault) => match self.rebuild(&at, read) {
                Some(block) => ItemBlock::Rebuilt(block, fault),
                None => ItemBlock::Lost(fault),
            },
        };
        if let ItemBlock::Intact(block) | ItemBlock::Rebuilt(block, _) = &found {
            let items = Items::opened(block);
            if self.last.is_some_and(|last| last >= *items.get(0).0) {
                return Some((at, ItemBlock::Lost(Fault::Corrupt(Corruption::Order))));
            }
            self.last = Some(*items.get(items.count() - 1).0);
        }
        Some((at, found))
    }

    fn verified<E>(&self, at: &RunBlock, read: &Read<'_, E>) -> Result<Box<Block>, Fault<E>> {
        let block = read(at.blkno).map_err(Fault::Unreadable)?;
        Items::open(&block, &self.volume, at).map_err(Fault::Corrupt)?;
        Ok(block)
    }

    /// `None` if another block of the stripe is bad too.
    fn rebuild<E>(&mut self, bad: &RunBlock, read: &Read<'_, E>) -> Option<Box<Block>> {
        let stripe = self.stripe.take()?;
        let mut sum = read(stripe.parity().blkno).ok()?;
        parity::verify(&sum, &self.volume, &stripe).ok()?;
        for at in (0..stripe.item_blocks).map(|nth| stripe.items(nth)).filter(|at| at != bad) {
            parity::accumulate(&mut sum, &*self.verified(&at, read).ok()?);
        }
        parity::reconstruct(&mut sum, &self.volume, bad).ok()?;
        self.stripe = Some(stripe);
        Some(sum)
    }
}
