//! The additions and drops of references to shared blocks that are not committed yet.
//!
//! # Invariants
//!
//! * They form a list, in the order of their changes. A set would merge two drops of one block.
//! * The first `in_flight` entries belong to the transaction in flight, and do not change.

use super::EXTENT_BLOCKS_MAX;
use crate::arena::{Arena, ArenaFull};
use crate::format::extent::Extent;
use crate::format::snapshots::Era;
use crate::format::wire::message::{Pool, PoolPart};
use crate::mutant;

/// The entries of the transaction in flight, followed by those of the open one.
pub struct TxnReferences<'m> {
    entries: &'m mut [PoolPart],
    len: usize,
    in_flight: usize,
}

impl<'m> TxnReferences<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, max: usize) -> Result<TxnReferences<'m>, ArenaFull> {
        let unused = PoolPart::new(Pool::Add, 0, 0);
        Ok(TxnReferences { entries: arena.slice(max as u32, |_| unused)?, len: 0, in_flight: 0 })
    }

    /// The entries of both transactions.
    #[must_use]
    pub fn uncommitted(&self) -> &[PoolPart] {
        &self.entries[..self.len]
    }

    /// The entries of the open transaction.
    #[must_use]
    pub fn open(&self) -> &[PoolPart] {
        &self.entries[self.in_flight..self.len]
    }

    /// Appends an entry, for which the caller has checked the room.
    pub(super) fn push(&mut self, pool: Pool, blocks: Extent, birth: Era) {
        assert!(blocks.len() <= EXTENT_BLOCKS_MAX);
        let entry = PoolPart { pool, start: blocks.start().0, count: blocks.len() as u32, birth };
        mutant!(DropsMerged if pool == Pool::Drop && self.open().contains(&entry) => return);
        self.entries[self.len] = entry;
        self.len += 1;
    }

    /// Adds a reference. If the blocks `continue` an extent, they may extend its addition. Others
    /// get their own, so that the leader's records end where the extents do.
    pub(in crate::client) fn add(&mut self, blocks: Extent, continues: bool) {
        if let Some(last) = self.entries[self.in_flight..self.len].last_mut()
            && continues
            && last.pool == Pool::Add
            && let Some(joined) = last.extent().joined(&blocks)
            && let Ok(count) = u32::try_from(joined.len())
        {
            last.count = count;
        } else {
            self.push(Pool::Add, blocks, Era(0));
        }
    }

    /// Moves the open transaction to in flight, and starts an empty one.
    pub fn cut(&mut self) {
        self.in_flight = self.len;
    }

    /// Records that the transaction in flight is durable.
    pub fn on_durable(&mut self) {
        self.entries.copy_within(self.in_flight..self.len, 0);
        self.len -= core::mem::take(&mut self.in_flight);
    }

    /// Returns the entries of the failed transaction to the open one.
    pub fn restore(&mut self) {
        mutant!(ReferencesNotRestored => self.on_durable());
        self.in_flight = 0;
    }
}
