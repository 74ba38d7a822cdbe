//! The blocks whose reads failed most recently.
//!
//! # Invariants
//!
//! * A block, identified by its address and `seq`, has at most one entry.
//! * An entry is *pending* from a failed read until it is polled, and is not evicted while it is
//!   pending. If all entries are pending, a new block is left out until its next failed read.

use super::{Cache, State};
use crate::error::Error;
use crate::format::BlockNo;
use crate::format::bad_block::{BadBlock, Cause};
use crate::format::block::Magic;
use heapless::Vec;

/// Number of blocks that are remembered.
const ENTRIES_MAX: usize = 16;

struct Entry {
    block: BadBlock,
    is_pending: bool,
}

/// The most recent bad blocks, oldest first.
#[derive(Default)]
pub(super) struct BadBlocks(Vec<Entry, ENTRIES_MAX>);

impl Cache<'_> {
    /// Records an error that a reader has found in the contents of a cached block, for
    /// [`poll_bad_block`](Self::poll_bad_block). Failed reads are recorded without this call.
    pub fn record_failure(&mut self, error: &Error) {
        let Some((blkno, cause)) = Cause::of(error).filter(|(_, cause)| cause.is_in_contents())
        else {
            return;
        };
        let frame = self.find(blkno).map(|id| &self.frames[id.0 as usize]);
        if let Some(frame) = frame.filter(|frame| frame.state == State::Clean) {
            let (kind, seq) = (frame.magic, frame.at.seq());
            let is_recovered = matches!(kind, Magic::RunIndex | Magic::RunFilter);
            self.bad_blocks.add(BadBlock { blkno, kind, seq, cause, is_recovered });
        }
    }
}

impl BadBlocks {
    /// Records a failed read.
    pub(super) fn add(&mut self, block: BadBlock) {
        let unused = || self.0.iter().position(|entry| !entry.is_pending && self.0.is_full());
        if let Some(at) = self.position(block.blkno, block.seq).or_else(unused) {
            self.0.remove(at);
        }
        if !self.0.is_full() {
            self.0.extend([Entry { block, is_pending: true }]);
        }
    }

    /// Returns the oldest pending block.
    pub(super) fn poll(&mut self) -> Option<BadBlock> {
        let entry = self.0.iter_mut().find(|entry| entry.is_pending)?;
        entry.is_pending = false;
        Some(entry.block)
    }

    /// Whether a read of this block has failed recently.
    pub(super) fn contains(&self, blkno: BlockNo, seq: u64) -> bool {
        self.position(blkno, seq).is_some()
    }

    fn position(&self, blkno: BlockNo, seq: u64) -> Option<usize> {
        self.0.iter().position(|entry| entry.block.blkno == blkno && entry.block.seq == seq)
    }
}
