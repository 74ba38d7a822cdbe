//! Export and import of the loans. The successor is the same client, so everything stays lent.

use super::{JournalLoan, Loans, part};
use crate::format::export::{ImportError, Sink, Tag, known, narrow};
use crate::format::extent::Extent;
use crate::format::records::Pool;
use crate::format::wire::message::PoolPartRecord;
use crate::format::{BlockNo, Ino};
use crate::mutant::{Mutant, is_active};

/// The pools from which a client returns space.
const RETURNED_POOLS: [Pool; 5] =
    [Pool::Data, Pool::Runs, Pool::Inodes, Pool::RunIds, Pool::Journal];

fn parse_extent(start: u64, len: u64) -> Result<Extent, ImportError> {
    let extent = Extent::new(BlockNo(start), narrow::<u32>(len)?.into());
    (len > 0 && extent.checked_end().is_some()).then_some(extent).ok_or(ImportError::Invalid)
}

fn parse_pool(number: u64) -> Result<Pool, ImportError> {
    RETURNED_POOLS.into_iter().find(|pool| *pool as u64 == number).ok_or(ImportError::Unknown)
}

impl Loans<'_> {
    /// Whether a transaction has yet to report blocks or inode numbers as used or freed.
    #[must_use]
    pub fn has_uncommitted(&self) -> bool {
        !self.blocks.used.is_durable()
            || !self.blocks.freed.is_durable()
            || !self.inos.used.extents().is_empty()
    }

    /// Whether a request is outstanding.
    #[must_use]
    pub fn is_requesting(&self) -> bool {
        self.pending.is_some()
    }

    /// Exports the loans. Nothing is uncommitted, and no request is outstanding.
    pub fn export(&self, sink: &mut Sink<'_>) {
        if !is_active(Mutant::ReloadForgetsLoanNumber) {
            sink(Tag::Loans, &[self.number]);
        }
        let pools = [
            (Pool::Data, self.blocks.free_extents()),
            (Pool::Runs, self.runs.extents()),
            (Pool::RunIds, self.ids.extents()),
        ];
        for (pool, extents) in pools {
            extents.iter().for_each(|it| sink(Tag::Lent, &[pool as u64, it.start().0, it.len()]));
        }
        for it in &self.returned {
            sink(Tag::Returned, &[it.pool.into(), it.start.get(), it.count.get().into(), 1]);
        }
        for it in &self.to_return {
            sink(Tag::Returned, &[it.pool as u64, it.start, it.count.into(), 0]);
        }
        for (dir, numbers) in self.inos.groups() {
            sink(Tag::InodeGroup, &[dir.0, numbers.start, numbers.end]);
        }
        if let Some(JournalLoan { blocks, run_ids: ids }) = self.journal {
            sink(Tag::JournalLoan, &[blocks.start().0, blocks.len(), ids.start().0, ids.len()]);
        }
    }

    /// Imports one of the records that [`export`](Self::export) makes.
    pub fn import(&mut self, tag: Tag, fields: &[u64]) -> Result<(), ImportError> {
        let is_added = match tag {
            Tag::Loans => {
                [self.number] = known(fields)?;
                true
            }
            Tag::Lent => {
                let [pool, start, len] = known(fields)?;
                let extent = parse_extent(start, len)?;
                match parse_pool(pool)? {
                    Pool::Data => self.blocks.add_loan(extent),
                    Pool::Runs => self.runs.add(extent).is_ok(),
                    Pool::RunIds => self.ids.add(extent).is_ok(),
                    _ => return Err(ImportError::Invalid),
                }
            }
            Tag::Returned => {
                let [pool, start, len, is_listed] = known(fields)?;
                let returned = part(parse_pool(pool)?, &parse_extent(start, len)?);
                match is_listed {
                    0 => self.to_return.push(returned).is_ok(),
                    _ => self.returned.push(PoolPartRecord::new(returned)).is_ok(),
                }
            }
            Tag::InodeGroup => {
                let [dir, first, end] = known(fields)?;
                if first >= end || self.inos.has_some_of(first, end) {
                    return Err(ImportError::Invalid);
                }
                self.inos.restore_group(Ino(dir), first..end)
            }
            Tag::JournalLoan => {
                let [start, len, first_id, ids] = known(fields)?;
                let (blocks, run_ids) = (parse_extent(start, len)?, parse_extent(first_id, ids)?);
                (self.journal, self.journal_wanted) = (Some(JournalLoan { blocks, run_ids }), 0);
                true
            }
            _ => return Err(ImportError::Unknown),
        };
        is_added.then_some(()).ok_or(ImportError::Full)
    }
}
