//! A client's loans from one pool: a set of extents, stored in a few lists of the loan tree.
//!
//! # Invariants
//!
//! * The lists of a client and pool are numbered from 0 without gaps, and their extents ascend.
//! * There are at most [`PARTS_MAX`] lists, so that a request that changes all pools of a client
//!   fits one plan.
//! * Adjacent extents are merged, so a client need not track the boundary between two loans.
//! * A set is read, changed in memory and written as a whole. A failed addition or removal changes
//!   nothing in the tree.

use super::edits::Edits;
use super::trees::Trees;
use crate::block::{Cache, Pins};
use crate::error::{Corruption, Error, Stop};
use crate::format::ClientId;
use crate::format::extent::Extent;
use crate::format::extents::{Extents, NotChanged};
use crate::format::records::{LIST_MAX, LoanKey, Pool, list};
use zerocopy::IntoBytes;

/// The maximum number of lists of one client and pool.
pub const PARTS_MAX: usize = 3;
/// The maximum number of extents of one client and pool.
pub const EXTENTS_MAX: usize = PARTS_MAX * LIST_MAX;
/// A client with this many extents gets no more loans from the pool. The remaining capacity is for
/// the extents that its transactions split.
pub const EXTENTS_HIGH: usize = EXTENTS_MAX / 2;

/// An in-memory copy of a client's loans from one pool.
#[derive(Debug, Default)]
pub struct Loans {
    extents: Extents<[Extent; EXTENTS_MAX]>,
    /// The number of lists in the tree.
    parts: usize,
    /// The set's change count when it was read.
    read: u64,
}

impl Loans {
    /// Reads the set.
    pub fn read(
        &mut self,
        client: ClientId,
        pool: Pool,
        trees: &Trees,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<(), Stop> {
        let node = trees.loans.root().node.blkno();
        let corrupt = |what| Error::Corrupt { blkno: node, what };
        self.extents.clear();
        self.parts = 0;
        while let Some(value) =
            trees.loans.lookup(key(client, pool, self.parts).as_bytes(), cache, pins)?
        {
            for extent in list(value).map_err(corrupt)? {
                if self.extents().last().is_some_and(|last| last.end() > extent.start()) {
                    return Err(corrupt(Corruption::Order).into());
                }
                self.extents.add(*extent).map_err(|_| corrupt(Corruption::Bounds))?;
            }
            self.parts += 1;
        }
        self.read = self.extents.changes();
        Ok(())
    }

    /// The extents, ascending.
    #[must_use]
    pub fn extents(&self) -> &[Extent] {
        self.extents.extents()
    }

    /// The total number of blocks or ids.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.extents.count()
    }

    /// Adds an extent that overlaps no loan.
    pub fn add(&mut self, extent: Extent) -> Result<(), NotChanged> {
        self.extents.add(extent)
    }

    /// Removes an extent, which may be part of a lent one.
    pub fn remove(&mut self, extent: Extent) -> Result<(), NotChanged> {
        self.extents.remove(extent)
    }

    fn is_changed(&self) -> bool {
        self.extents.changes() != self.read
    }

    /// Writes the set, if it was changed.
    pub fn write<'a>(&'a self, client: ClientId, pool: Pool, edits: &mut Edits<'a>) {
        if !self.is_changed() {
            return;
        }
        for (part, list) in self.extents().chunks(LIST_MAX).enumerate() {
            edits.put(key(client, pool, part), list.as_bytes());
        }
        for part in self.extents.len().div_ceil(LIST_MAX)..self.parts {
            edits.delete(key(client, pool, part));
        }
    }
}

fn key(client: ClientId, pool: Pool, part: usize) -> LoanKey {
    LoanKey { client: client.0.into(), pool: pool as u8, part: (part as u16).into() }
}
