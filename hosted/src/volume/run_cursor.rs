//! Sequential reading of the items of a run, one block at a time.

use crate::failure::Failure;
use crate::volume::reader::{Run, Volume};
use outrider_core::error::Corruption;
use outrider_core::format::Block;
use outrider_core::format::key::KeyBytes;
use outrider_core::format::parity::{self, Stripe};
use outrider_core::format::run::{Items, RunBlock, Value as Stored};

/// A cursor over the items of a run.
pub(crate) struct RunCursor<'v> {
    volume: &'v Volume,
    run: Run,
    block: Option<Box<Block>>,
    /// The index of the next block; `item` is the index of the current item in `block`.
    next: u32,
    item: u16,
    last: Option<KeyBytes>,
}

impl<'v> RunCursor<'v> {
    pub(crate) fn new(volume: &'v Volume, run: &Run) -> RunCursor<'v> {
        RunCursor { volume, run: *run, block: None, next: 0, item: 0, last: None }
    }

    /// Reads the next block if necessary. Returns false at the end of the run.
    pub(crate) fn fill(&mut self) -> Result<bool, Failure> {
        if self.block.as_ref().is_some_and(|block| self.item < Items::opened(block).count()) {
            return Ok(true);
        }
        if self.next >= u32::from(self.run.entry.item_blocks.get()) {
            self.block = None;
            return Ok(false);
        }
        let block = self.read(self.next).or_else(|failure| {
            let recovered = self.run.entry.stripe().and_then(|stripe| self.recover(&stripe));
            if recovered.is_some() {
                eprintln!("outrider: {}; using the run's parity block", failure.what);
            }
            recovered.ok_or(failure)
        })?;
        let items = Items::opened(&block);
        if self.last.is_some_and(|last| last >= *items.get(0).0) {
            return Err(self.volume.corrupt(self.at(self.next).blkno, Corruption::Order));
        }
        self.last = Some(*items.get(items.count() - 1).0);
        (self.block, self.next, self.item) = (Some(block), self.next + 1, 0);
        Ok(true)
    }

    fn at(&self, index: u32) -> RunBlock {
        let blkno = self.run.entry.extent().start().plus(index.into());
        RunBlock { blkno, run: self.run.entry.run(), index }
    }

    /// Reads and verifies an item block.
    fn read(&self, index: u32) -> Result<Box<Block>, Failure> {
        let (at, block) = (self.at(index), self.volume.block(&self.run, index)?);
        Items::open(&block, &self.volume.super_block.volume(), &at)
            .map_err(|what| self.volume.corrupt(at.blkno, what))?;
        Ok(block)
    }

    /// Recomputes the next block. `None` if another block of the stripe is bad too.
    fn recover(&self, stripe: &Stripe) -> Option<Box<Block>> {
        let volume = self.volume.super_block.volume();
        let mut sum = self.volume.block(&self.run, stripe.parity().index).ok()?;
        parity::verify(&sum, &volume, stripe).ok()?;
        for index in (0..stripe.item_blocks.into()).filter(|index| *index != self.next) {
            parity::accumulate(&mut sum, &*self.read(index).ok()?);
        }
        parity::reconstruct(&mut sum, &volume, &self.at(self.next)).ok()?;
        Some(sum)
    }

    /// The current item, after [`fill`](Self::fill).
    pub(crate) fn get(&self) -> Option<(&KeyBytes, Stored<'_>)> {
        Some(Items::opened(self.block.as_ref()?).get(self.item))
    }

    /// Moves past the current item.
    pub(crate) fn advance(&mut self) {
        self.item += 1;
    }
}
