//! Counts of references to blocks, from which the table of shared blocks is built.
//!
//! # Invariants
//!
//! * Memory grows with the number of distinct boundaries, not with the number of clones.
//! * Each boundary of a counted extent is a boundary of a record, or lies in a record of count 1.
//!   Deleting a clone therefore splits no record that stays.

use outrider_core::format::BlockNo;
use outrider_core::format::extent::Extent;
use outrider_core::format::records::Pool;
use outrider_core::format::references::{COUNT_MAX, SharedExtent};
use outrider_core::format::wire::message::PoolPart;
use std::collections::BTreeMap;

/// A number for each block, initially 0. It is stored as its change at each boundary.
#[derive(Debug, Clone, Default)]
pub(crate) struct Counts(BTreeMap<BlockNo, i64>);

impl Counts {
    pub(crate) fn add(&mut self, extent: Extent, times: i64) {
        *self.0.entry(extent.start()).or_default() += times;
        *self.0.entry(extent.end()).or_default() -= times;
    }

    /// Applies an entry of the queue or of a journal, if file data gains or loses a reference.
    pub(crate) fn apply(&mut self, part: PoolPart) {
        let is_lost = matches!(part.pool, Pool::Drop | Pool::Exposed);
        let times = i64::from(part.pool == Pool::Add) - i64::from(is_lost);
        if times != 0 {
            self.add(part.extent(), times);
        }
    }

    pub(crate) fn minus(&self, other: &Counts) -> Counts {
        let mut changes = self.0.clone();
        other.0.iter().for_each(|(at, change)| *changes.entry(*at).or_default() -= change);
        Counts(changes)
    }

    /// The ranges between two boundaries whose number is at least `min`, which must be positive.
    pub(crate) fn at_least(&self, min: i64) -> impl Iterator<Item = (Extent, i64)> {
        let mut count = 0;
        self.0.iter().zip(self.0.keys().skip(1)).filter_map(move |((start, change), end)| {
            count += change;
            (count >= min).then(|| (Extent::between(*start, *end), count))
        })
    }

    /// The records of the table that has these counts, in key order.
    pub(crate) fn table(&self) -> Vec<SharedExtent> {
        let mut table: Vec<SharedExtent> = Vec::new();
        for (extent, count) in self.at_least(1) {
            if let Some(last) = table.last_mut().filter(|last| (last.count, count) == (1, 1))
                && let Some(joined) = last.extent.joined(&extent)
            {
                last.extent = joined;
            } else {
                table.push(SharedExtent {
                    extent,
                    count: count.try_into().unwrap_or(COUNT_MAX),
                    hold: None,
                });
            }
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::{BlockNo, Counts, Extent, Pool, PoolPart};
    use outrider_core::format::snapshots::Era;

    #[test]
    fn exposed_blocks_lose_a_reference_like_dropped_ones() {
        let blocks = Extent::new(BlockNo(100), 4);
        for (pool, left) in
            [(Pool::Add, 3), (Pool::DropRun, 2), (Pool::Drop, 1), (Pool::Exposed, 1)]
        {
            let mut counts = Counts::default();
            counts.add(blocks, 2);
            counts.apply(PoolPart { pool, start: 100, count: 4, birth: Era(0) });
            assert_eq!(Vec::from_iter(counts.at_least(1)), [(blocks, left)], "{pool:?}");
        }
    }
}
