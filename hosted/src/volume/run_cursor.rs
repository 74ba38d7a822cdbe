//! Sequential reading of the items of a run, one block at a time.

use crate::failure::Failure;
use crate::volume::reader::{Run, Volume};
use outrider_core::error::Corruption;
use outrider_core::format::Block;
use outrider_core::format::key::KeyBytes;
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
        let blkno = self.run.entry.extent().start().plus(self.next.into());
        let at = RunBlock { blkno, run: self.run.entry.run(), index: self.next };
        let block = self.volume.block(&self.run, self.next)?;
        let corrupt = |what| self.volume.corrupt(blkno, what);
        let items = Items::open(&block, &self.volume.super_block.volume(), &at).map_err(corrupt)?;
        if self.last.is_some_and(|last| last >= *items.get(0).0) {
            return Err(corrupt(Corruption::Order));
        }
        self.last = Some(*items.get(items.count() - 1).0);
        (self.block, self.next, self.item) = (Some(block), self.next + 1, 0);
        Ok(true)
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
