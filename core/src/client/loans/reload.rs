//! Saving and restoring the loans. The successor is the same client, so everything stays lent.

use super::{JournalLoan, Loans, part};
use crate::client::fs::pools::admission::Effect;
use crate::format::BlockNo;
use crate::format::extent::Extent;
use crate::format::records::Pool;
use crate::format::reload::{Record, RestoreError, Sink};
use crate::format::wire::message::PoolPartRecord;
use crate::mutant;

/// The pools from which a client returns space.
const RETURNED_POOLS: [Pool; 5] =
    [Pool::Data, Pool::Runs, Pool::Inodes, Pool::RunIds, Pool::Journal];

fn parse_pool(number: u64) -> Result<Pool, RestoreError> {
    RETURNED_POOLS.into_iter().find(|pool| *pool as u64 == number).ok_or(RestoreError::Unknown)
}

fn parse_effect(number: u64) -> Result<Effect, RestoreError> {
    let effects = [Effect::Grows, Effect::Converts, Effect::Frees];
    effects.into_iter().find(|effect| *effect as u64 == number).ok_or(RestoreError::Unknown)
}

impl Loans<'_> {
    /// Whether a transaction has yet to report blocks or inode numbers as used or freed.
    #[must_use]
    pub fn has_uncommitted(&self) -> bool {
        !self.blocks.used.is_durable()
            || !self.blocks.freed.is_durable()
            || !self.blocks.references.uncommitted().is_empty()
            || !self.inos.used.extents().is_empty()
    }

    /// Whether a request is outstanding.
    #[must_use]
    pub fn is_requesting(&self) -> bool {
        self.pending.is_some()
    }

    /// Saves the loans. Nothing is uncommitted, and no request is outstanding.
    pub fn save(&self, sink: &mut Sink<'_>) {
        let number = self.number;
        mutant!(ReloadForgetsLoanNumber => let number = 0);
        let serves = self.blocks.runs.serves() as u64;
        mutant!(ReloadForgetsReserve => let serves = 0);
        sink(Record::Loans { number, serves });
        // The successor would not know what the blocks are for.
        let returns = self.blocks.is_reserve();
        mutant!(ReloadForgetsOverwriteReserve => let returns = false);
        for &extent in self.blocks.free_extents() {
            let pool = Pool::Data as u64;
            sink(match returns {
                true => Record::Returned { pool, extent, is_listed: false },
                false => Record::Lent { pool, extent },
            });
        }
        let pools = [(Pool::Runs, self.runs.extents()), (Pool::RunIds, self.ids.extents())];
        for (pool, extents) in pools {
            extents.iter().for_each(|&extent| sink(Record::Lent { pool: pool as u64, extent }));
        }
        for it in &self.returned {
            let extent = Extent::new(BlockNo(it.start.get()), it.count.get().into());
            sink(Record::Returned { pool: it.pool.into(), extent, is_listed: true });
        }
        for it in &self.to_return {
            let extent = Extent::new(BlockNo(it.start), it.count.into());
            sink(Record::Returned { pool: it.pool as u64, extent, is_listed: false });
        }
        for (dir, numbers) in self.inos.groups() {
            sink(Record::InodeGroup { dir, first: numbers.start, end: numbers.end });
        }
        if let Some(JournalLoan { blocks, run_ids }) = self.journal {
            sink(Record::JournalLoan { blocks, run_ids });
        }
    }

    /// Restores one of the records that [`save`](Self::save) makes.
    pub fn restore(&mut self, record: &Record) -> Result<(), RestoreError> {
        let is_added = match *record {
            Record::Loans { number, serves } => {
                self.blocks.runs.restore(parse_effect(serves)?);
                self.number = number;
                true
            }
            Record::Lent { pool, extent } => match parse_pool(pool)? {
                Pool::Data => self.blocks.add_loan(extent),
                Pool::Runs => self.runs.add(extent).is_ok(),
                Pool::RunIds => self.ids.add(extent).is_ok(),
                _ => return Err(RestoreError::Invalid),
            },
            Record::Returned { pool, extent, is_listed } => {
                let returned = part(parse_pool(pool)?, &extent);
                match is_listed {
                    false => self.to_return.push(returned).is_ok(),
                    true => self.returned.push(PoolPartRecord::new(returned)).is_ok(),
                }
            }
            Record::InodeGroup { dir, first, end } => {
                if first >= end || self.inos.has_some_of(first, end) {
                    return Err(RestoreError::Invalid);
                }
                self.inos.restore_group(dir, first..end)
            }
            Record::JournalLoan { blocks, run_ids } => {
                (self.journal, self.journal_wanted) = (Some(JournalLoan { blocks, run_ids }), 0);
                true
            }
            _ => return Err(RestoreError::Unknown),
        };
        is_added.ok_or(RestoreError::Full)
    }
}
