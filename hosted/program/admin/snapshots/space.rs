//! What snapshots cost: the blocks that they hold, and the reserve of the newest.
//!
//! A block returns only when all snapshots that hold it are deleted, so no snapshot has a size of
//! its own. This module finds what a set of them frees, and the smallest set that frees enough.
//! See `docs/internals/storage/snapshots.md`.
//!
//! # Invariants
//!
//! * The snapshots that hold a block are consecutive. So a deletion frees the sum of what each of
//!   its groups of neighbours frees.

use crate::admin::pin::RootPin;
use crate::failure::Failure;
use crate::volume::metadata::reader::Volume;
use outrider_core::format::references::SharedExtent;
use outrider_core::format::snapshots::{Era, Snapshot};
use outrider_core::format::super_block::Super;
use outrider_core::store::reserves::Floors;
use outrider_direct::read::walk::Tree;
use std::collections::BTreeMap;
use std::ops::Range;

/// A volume with fewer free blocks is full. Commits and compactions vary the count by up to this.
pub(crate) const FULL_BLOCKS: u64 = 256;

/// The costs of a volume's snapshots, in blocks.
#[derive(Debug, Clone, Default)]
pub(crate) struct Costs {
    /// Each snapshot, oldest first, with the reserve that it needs while it is the newest.
    reserves: Vec<(Era, i64)>,
    /// The held blocks, by their birth and their death.
    held: BTreeMap<(Era, Era), i64>,
}

impl Costs {
    /// The reserves of these snapshots.
    pub(crate) fn new(volume: &Super, all: &[Snapshot]) -> Costs {
        let holding = all.iter().filter(|snapshot| snapshot.is_holding());
        let reserves =
            holding.map(|snapshot| (snapshot.era, reserve(volume, snapshot.run_blocks))).collect();
        Costs { reserves, held: BTreeMap::new() }
    }

    /// Adds their held blocks, for which it reads the whole table.
    pub(crate) fn read_held(&mut self, volume: &Volume) -> Result<(), Failure> {
        self.read_extents(volume, 0)
    }

    /// Adds only the held blocks in extents of at `least` this length.
    pub(crate) fn read_extents(&mut self, volume: &Volume, least: u64) -> Result<(), Failure> {
        let _pin = RootPin::begin(&volume.device, &volume.super_block);
        volume.each(&volume.newest_root()?, Tree::Shared, &mut |key, value| {
            let record = SharedExtent::parse(key, value, volume.super_block.blocks())?;
            let blocks = record.held_blocks().cast_signed();
            if let Some(hold) = record.hold
                && record.extent.len() >= least
            {
                self.add_held(hold.birth, hold.death, blocks);
            }
            Ok(())
        })
    }

    /// Adds blocks that the snapshots after `birth` and up to `death` hold.
    pub(crate) fn add_held(&mut self, birth: Era, death: Era, blocks: i64) {
        // Rounding to the snapshots that exist bounds the size of the map.
        let holders = &self.reserves[self.holders((birth, death))];
        if let Some((first, last)) = holders.first().zip(holders.last()) {
            *self.held.entry((Era(first.0.0 - 1), last.0)).or_default() += blocks;
        }
    }

    /// Adds the newest snapshot.
    pub(crate) fn push(&mut self, era: Era, reserve: i64) {
        self.reserves.push((era, reserve));
    }

    /// The reserve that is in effect.
    pub(crate) fn reserve(&self) -> i64 {
        self.reserve_before(self.reserves.len())
    }

    fn reserve_before(&self, end: usize) -> i64 {
        self.reserves[..end].last().map_or(0, |(_, reserve)| *reserve)
    }

    fn holders(&self, (birth, death): (Era, Era)) -> Range<usize> {
        let [start, end] =
            [birth, death].map(|era| self.reserves.partition_point(|(other, _)| *other <= era));
        start..end.max(start)
    }

    /// Removes these snapshots, and returns what that frees. That is negative if it leaves a
    /// snapshot with a larger reserve as the newest.
    pub(crate) fn remove(&mut self, eras: &[Era]) -> i64 {
        let total = |costs: &Costs| costs.held.values().sum::<i64>() + costs.reserve();
        let before = total(self);

        // Blocks that have no holder left are not added again.
        self.reserves.retain(|(era, _)| !eras.contains(era));
        for ((birth, death), blocks) in std::mem::take(&mut self.held) {
            self.add_held(birth, death, blocks);
        }
        before - total(self)
    }

    /// What deleting these snapshots would free.
    pub(crate) fn freed_by(&self, eras: &[Era]) -> i64 {
        self.clone().remove(eras)
    }

    /// The same costs if the reserve stays as it is, because a new snapshot will need it.
    pub(crate) fn without_reserves(&self) -> Costs {
        let reserves = self.reserves.iter().map(|(era, _)| (*era, 0)).collect();
        Costs { reserves, held: self.held.clone() }
    }

    /// The snapshots whose deletion frees at least `goal` blocks, if any do. It takes the fewest of
    /// the last class, then the fewest of the one before, and so on.
    pub(crate) fn choose(&self, classes: &[Vec<Era>], goal: i64) -> Option<Vec<Era>> {
        let gains = self.gains();
        let mut chosen = Vec::new();
        for (rank, class) in classes.iter().enumerate().rev() {
            // Earlier classes and the chosen snapshots cost nothing. All others must stay.
            let cheaper = [classes[..rank].concat(), chosen.clone()].concat();
            let price = |(era, _): &(Era, i64)| {
                if class.contains(era) { Some(1) } else { cheaper.contains(era).then_some(0) }
            };
            let prices = Vec::from_iter(self.reserves.iter().map(price));

            let positions = cheapest(&gains, &prices, goal)?;
            let eras = positions.into_iter().map(|at| self.reserves[at].0);
            chosen.extend(eras.filter(|era| class.contains(era)));
        }
        chosen.sort_unstable();
        Some(chosen)
    }

    /// At `[start][end]`, what deleting the snapshots at those positions frees.
    fn gains(&self) -> Vec<Vec<i64>> {
        let count = self.reserves.len();
        let mut gains = vec![vec![0; count + 1]; count + 1];
        for (eras, blocks) in &self.held {
            let holders = self.holders(*eras);
            gains[holders.start][holders.end] += blocks;
        }

        // A range also frees what the ranges in it free. One that includes the newest snapshot
        // changes the reserve.
        for start in (0..count).rev() {
            gains[start][count] += self.reserves[start].1 - self.reserve_before(start);
            for end in start + 1..=count {
                gains[start][end] +=
                    gains[start + 1][end] + gains[start][end - 1] - gains[start + 1][end - 1];
            }
        }
        gains
    }
}

/// The reserve of a snapshot whose runs have this many blocks.
pub(crate) fn reserve(volume: &Super, run_blocks: u64) -> i64 {
    Floors::of(volume).with_snapshots(run_blocks).snapshots().cast_signed()
}

/// The positions that gain `goal` at the lowest price. Among those it takes the highest gain, and
/// then the oldest. A position without a price is not taken.
fn cheapest(gains: &[Vec<i64>], prices: &[Option<usize>], goal: i64) -> Option<Vec<usize>> {
    let count = prices.len();
    // At `[budget][start]`: the highest gain from `start` on, the first position that it leaves
    // out, and the budget that remains there.
    let mut best: Vec<Vec<(i64, usize, usize)>> = Vec::new();
    let mut budget = (0..=prices.iter().flatten().sum()).find(|&budget| {
        best.push(vec![(0, count, 0); count + 2]);
        for start in (0..count).rev() {
            // Either `start` is left out, or all from there to some `end` are taken.
            let mut top = (best[budget][start + 1].0, start, budget);
            let mut left = budget;
            for end in start + 1..=count {
                let Some(rest) = prices[end - 1].and_then(|price| left.checked_sub(price)) else {
                    break;
                };
                left = rest;
                top = top.max((gains[start][end] + best[left][end + 1].0, end, left));
            }
            best[budget][start] = top;
        }
        best[budget][0].0 >= goal
    })?;

    // Follow the choices of the first budget that reaches the goal.
    let mut chosen = Vec::new();
    let mut start = 0;
    while start < count {
        let (_, end, left) = best[budget][start];
        chosen.extend(start..end);
        start = end + 1;
        budget = left;
    }
    Some(chosen)
}

#[cfg(test)]
mod tests {
    use super::{Costs, Era};
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn choice_is_as_small_as_that_of_a_full_search(
            snapshots in vec((0..3, 0..4_i64), 0..7),
            held in vec((0..7_u32, 1..4_u32, 1..10_i64), 0..12),
            goal in 1..20_i64,
        ) {
            let mut costs = Costs::default();
            (1..).zip(&snapshots).for_each(|(era, it)| costs.push(Era(era), it.1));
            held.iter().for_each(|it| costs.add_held(Era(it.0), Era(it.0 + it.1), it.2));
            let class = |rank| (1..).zip(&snapshots).filter(move |it| it.1.0 == rank);
            let classes = [0, 1].map(|rank| Vec::from_iter(class(rank).map(|it| Era(it.0))));
            let all = classes.concat();
            let subset = |bits: u32| all.iter().copied().filter(move |it| bits >> it.0 & 1 == 1);
            let sets = (0..64).map(|bits| Vec::from_iter(subset(2 * bits)));
            let enough = Vec::from_iter(sets.filter(|it| costs.freed_by(it) >= goal));
            let dear = |set: &[Era]| {
                Vec::from_iter(classes[1].iter().filter(|it| set.contains(it)))
            };
            let chosen = costs.choose(&classes, goal);
            prop_assert_eq!(chosen.is_none(), enough.is_empty());
            for (chosen, other) in chosen.iter().cycle().zip(&enough) {
                prop_assert!(costs.freed_by(chosen) >= goal);
                prop_assert!(chosen.iter().all(|it| all.contains(it)));
                prop_assert!(dear(chosen).len() <= dear(other).len());
                prop_assert!(dear(chosen) != dear(other) || chosen.len() <= other.len());
            }
        }
    }
}
