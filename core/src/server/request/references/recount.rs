//! The arithmetic of one addition or drop on a few records, without touching the trees.
//!
//! # Invariants
//!
//! * A record stays until its blocks are freed or unshared, also at the count 1. So an addition
//!   seldom finds a gap within a cloned extent, and otherwise needs at most two more records.
//! * Records of a count above 1 are never merged. So the drop of a whole extent splits only a
//!   record whose blocks it frees, and without snapshots deleting a file needs no space.
//! * Blocks whose birth is below the horizon are held at their last drop. Their death is the era at
//!   that time, because a clone may have entered any snapshot until then.

use crate::btree::UPDATES_MAX;
use crate::format::BlockNo;
use crate::format::extent::Extent;
use crate::format::references::{COUNT_MAX, Hold, SharedExtent};
use crate::format::wire::message::{Pool, PoolPart};
use heapless::Vec;

const WINDOW_MAX: usize = 8;
/// Each record may have a gap before it, and so may the end. Two records may be split.
pub(super) const NEW_MAX: usize = 2 * WINDOW_MAX + 3;

// The rest of the plan is for the list and the free trees.
const _: () = assert!(NEW_MAX + 8 <= UPDATES_MAX as usize);

/// Consecutive records. If it is full, more may follow.
pub(super) type Window = Vec<SharedExtent, WINDOW_MAX>;

/// The effect of an entry, or of its beginning.
#[derive(Debug)]
pub(super) struct Recount {
    pub(super) old: Window,
    pub(super) new: Vec<SharedExtent, NEW_MAX>,
    /// The blocks that have lost their last reference.
    pub(super) freed: Option<Extent>,
    /// The part of the entry that is still to be applied.
    pub(super) rest: Option<PoolPart>,
    /// Blocks without a reference were dropped again. They stay held.
    pub(super) is_dropped_twice: bool,
}

impl Recount {
    /// Plans an entry, given the first records that overlap or adjoin its blocks. Those that lose
    /// their last reference get the `hold`, or are freed.
    pub(super) fn plan(old: Window, entry: PoolPart, hold: Option<Hold>) -> Recount {
        let blocks = entry.extent();
        // The last record of a full window serves only as a neighbour to merge with.
        let limit = old.get(WINDOW_MAX - 1).map_or(blocks.end(), |last| last.extent.start());
        let mut recount =
            Recount { old, new: Vec::new(), freed: None, rest: None, is_dropped_twice: false };
        let mut at = blocks.start();
        recount.keep(BlockNo(0), at);
        while at < limit && recount.freed.is_none() {
            let (end, count) = match recount.old.iter().find(|it| it.extent.end() > at) {
                Some(record) if record.extent.contains(at) => (record.extent.end(), record.count),
                Some(record) => (record.extent.start(), 1),
                None => (limit, 1),
            };
            let extent = Extent::between(at, end.min(limit));
            match (count, entry.pool == Pool::Add) {
                (COUNT_MAX, _) => recount.push(extent, count, None),
                (_, true) => recount.push(extent, count + 1, None),
                (0, false) => {
                    recount.keep(at, extent.end());
                    recount.is_dropped_twice = true;
                }
                (1, false) if hold.is_some() => recount.push(extent, 0, hold),
                (1, false) => recount.freed = Some(extent),
                (_, false) => recount.push(extent, count - 1, None),
            }
            at = extent.end();
        }
        recount.keep(at, BlockNo(u64::MAX));
        let count = (blocks.end().0 - at.0) as u32;
        recount.rest = (count > 0).then_some(PoolPart { start: at.0, count, ..entry });
        recount
    }

    /// Appends what the old records have of these blocks.
    fn keep(&mut self, start: BlockNo, end: BlockNo) {
        for SharedExtent { extent, count, hold } in self.old.clone() {
            let (start, end) = (start.max(extent.start()), end.min(extent.end()));
            if start < end {
                self.push(Extent::between(start, end), count, hold);
            }
        }
    }

    fn push(&mut self, extent: Extent, count: u32, hold: Option<Hold>) {
        if let Some(last) = self.new.last_mut().filter(|it| (it.count, it.hold) == (count, hold))
            && hold.map_or(count == 1, |hold| !hold.is_run)
            && let Some(joined) = last.extent.joined(&extent)
        {
            last.extent = joined;
        } else {
            self.new.push(SharedExtent { extent, count, hold }).expect("at most NEW_MAX records");
        }
    }
}

#[cfg(test)]
mod tests {
    extern crate std;

    use super::*;
    use proptest::prelude::*;
    use std::vec::Vec;

    /// Applies a whole entry, and returns the freed blocks.
    fn apply(table: &mut Vec<SharedExtent>, entry: PoolPart) -> Vec<u64> {
        let (mut next, mut freed) = (Some(entry), Vec::new());
        while let Some(entry) = next {
            let first = table.partition_point(|it| it.extent.end().0 < entry.start);
            let near = table[first..].iter().filter(|it| it.extent.start() <= entry.extent().end());
            let recount = Recount::plan(near.take(WINDOW_MAX).copied().collect(), entry, None);
            table.splice(first..first + recount.old.len(), recount.new);
            freed.extend(recount.freed.iter().flat_map(|it| it.start().0..it.end().0));
            assert_ne!(recount.rest, next, "no progress");
            next = recount.rest;
        }
        freed
    }

    proptest! {
        #[test]
        fn records_have_the_count_of_each_block(
            entries in prop::collection::vec(
                (any::<bool>(), 1u64..100, prop_oneof![4 => 1u32..4, 1 => 1u32..100]), 0..80,
            ),
        ) {
            let (mut table, mut counts) = (Vec::new(), [None::<u32>; 200]);
            for (adds, start, count) in entries {
                let mut freed = Vec::new();
                for block in start..start + u64::from(count) {
                    let before = counts[block as usize].unwrap_or(1);
                    let after = if adds { before + 1 } else { before - 1 };
                    counts[block as usize] = (after > 0).then_some(after);
                    freed.extend((after == 0).then_some(block));
                }
                let pool = if adds { Pool::Add } else { Pool::Drop };
                prop_assert_eq!(apply(&mut table, PoolPart::new(pool, start, count)), freed);
                let mut stored = [None; 200];
                for SharedExtent { extent, count, .. } in &table {
                    stored[extent.start().0 as usize..extent.end().0 as usize].fill(Some(*count));
                }
                prop_assert_eq!(stored, counts);
                for pair in table.windows(2) {
                    let gap = u64::from(pair.iter().all(|it| it.count == 1));
                    prop_assert!(pair[0].extent.end().plus(gap) <= pair[1].extent.start());
                }
            }
        }
    }

    #[test]
    fn highest_count_never_falls() {
        let entry = PoolPart::new(Pool::Add, 5, 2);
        let mut table =
            std::vec![SharedExtent { extent: entry.extent(), count: COUNT_MAX - 1, hold: None }];
        for pool in [Pool::Add, Pool::Add, Pool::Drop] {
            apply(&mut table, PoolPart { pool, ..entry });
            assert_eq!(table[0].count, COUNT_MAX);
        }
    }
}
