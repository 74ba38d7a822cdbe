//! The doubted regions of a file, and the blocks in them that a doubt concerns.
//!
//! A doubt can last for as long as a dead host is not fenced. Meanwhile the file's blocks are
//! replaced one by one, and the new ones have sound checksums. Their birth tells them apart: each
//! doubt has the newest birth that its writer may have overwritten.
//!
//! Writers that fail one after another have different bounds. The regions with the same bound form
//! a *layer*.
//!
//! # Invariants
//!
//! * A region is in at most one layer. The layers are in descending order of their bounds.
//! * No change lowers the bound of a region that stays.

use super::regions::Regions;
use crate::format::snapshots::Era;
use crate::mutant;
use core::cmp::Reverse;
use heapless::Vec;

/// The bounds that are kept apart. For a further one, the two oldest are merged.
pub const LAYERS: usize = 3;

/// Regions in which the blocks are in doubt that were born up to an era.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Layer {
    pub(super) regions: Regions,
    pub(super) newest: Era,
}

/// See the module. Unused layers come last, and are all zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Doubts(pub(super) [Layer; LAYERS]);

impl Doubts {
    /// The doubts of at most one more layer than there is room for, in any order.
    pub(super) fn of(layers: impl IntoIterator<Item = Layer>) -> Doubts {
        let mut sorted: Vec<Layer, { LAYERS + 1 }> = layers.into_iter().collect();
        sorted.sort_unstable_by_key(|layer| Reverse(layer.newest));

        let mut doubts = Doubts::default();
        let mut used = 0;
        for Layer { regions, newest } in sorted {
            let regions = regions.without(doubts.regions());
            if regions.is_empty() {
                continue;
            }

            let is_merged = used == LAYERS || used > 0 && doubts.0[used - 1].newest == newest;
            mutant!(DoubtsShareOneBound => let is_merged = used > 0);
            if is_merged {
                doubts.0[used - 1].regions = doubts.0[used - 1].regions | regions;
            } else {
                doubts.0[used] = Layer { regions, newest };
                used += 1;
            }
        }
        doubts
    }

    /// Whether it has no region.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0[0].regions.is_empty()
    }

    /// All its regions.
    #[must_use]
    pub fn regions(&self) -> Regions {
        self.0.iter().fold(Regions::EMPTY, |all, layer| all | layer.regions)
    }

    /// The newest birth that is in doubt in any region.
    #[must_use]
    pub fn newest(&self) -> Era {
        self.0[0].newest
    }

    /// The newest birth that is in doubt in this region; `None` if that is not doubted.
    #[must_use]
    pub fn newest_in(&self, number: u64) -> Option<Era> {
        self.0.iter().find(|layer| layer.regions.contains(number)).map(|layer| layer.newest)
    }

    /// The same with the blocks of these regions that were born up to this era.
    #[must_use]
    pub fn with(self, regions: Regions, newest: Era) -> Doubts {
        Doubts::of(self.0.into_iter().chain([Layer { regions, newest }]))
    }

    /// The same with each layer's regions changed.
    #[must_use]
    pub(super) fn map(self, change: impl Fn(Regions) -> Regions) -> Doubts {
        Doubts::of(self.0.map(|layer| Layer { regions: change(layer.regions), ..layer }))
    }
}
