//! The space budget of the next compaction: its maximum size, and the placement of its outputs.

use crate::error::Stop;
use crate::format::run::SEGMENT_BLOCKS;
use crate::lsm::picker::Bounds;
use crate::mutant;
use crate::server::request::Context;
use crate::store::finalize::{FREE_MIN, RESERVE_TARGET};
use crate::store::reserves::{Floors, MERGE_BLOCKS_MAX, MERGE_BLOCKS_MIN, long_floor};

/// A volume is fragmented if it has this many free blocks in fragments, and few in long extents.
const FRAGMENT_BLOCKS_MIN: u64 = 4 * SEGMENT_BLOCKS;
/// Inputs of a compaction into fragments. The rest of a manifest change is left for the outputs.
const FRAGMENT_INPUTS_MAX: usize = 10;
/// Outputs of the length of the longest extent that a compaction can count on.
const OUTPUTS_MIN: u64 = 10;

/// The placement policy for the outputs of a compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) struct Placement {
    /// Blocks that must stay free.
    pub(super) floor: u64,
    /// The shortest extents that suffice are used, so that long ones stay free.
    pub(super) uses_fragments: bool,
}

impl Default for Placement {
    fn default() -> Placement {
        Placement { floor: FREE_MIN, uses_fragments: false }
    }
}

/// The free space, as measured before a compaction is chosen.
#[derive(Debug, Clone, Copy)]
pub(super) struct SpaceBudget {
    floors: Floors,
    /// With fewer free blocks in long extents, runs go into fragments.
    long_wanted: u64,
    free: u64,
    /// Free blocks in long extents, counted up to the amount that affects the budget.
    long: u64,
    longest: u64,
}

impl SpaceBudget {
    pub(super) fn measure(cx: &mut Context<'_, '_>) -> Result<SpaceBudget, Stop> {
        let floors = cx.store.floors().for_long_extents();
        let long_wanted = cx.store.floors().long_wanted();
        let (space, cache) = (&mut cx.store.trees.free, &mut cx.store.cache);
        let enough = long_wanted + 2 * MERGE_BLOCKS_MAX;
        let longest = space.find(cx.volume_blocks, cache, cx.pins)?;
        Ok(SpaceBudget {
            floors,
            long_wanted,
            free: space.free_blocks(),
            long: space.count_long(enough, cache, cx.pins)?,
            longest: longest.map_or(0, |extent| extent.len()),
        })
    }

    fn is_fragmented(&self) -> bool {
        mutant!(FragmentsUnused => return false);
        self.long < self.long_wanted && self.free.saturating_sub(self.long) >= FRAGMENT_BLOCKS_MIN
    }

    fn spare(&self, floor: u64) -> u64 {
        self.free.saturating_sub(floor).min(self.long.saturating_sub(long_floor(floor)))
    }

    /// Whether only the server can compact: it takes space as it needs it, and may use the reserve.
    pub(super) fn is_tight(&self) -> bool {
        self.is_fragmented()
            || self.spare(self.floors.lend()) < MERGE_BLOCKS_MIN + 2 * SEGMENT_BLOCKS
    }

    /// The placement for a client's compaction, or the server's. While deletes wait, the server may
    /// also use the blocks that the commit reserve holds beyond its usual size.
    pub(super) fn placement(&self, is_remote: bool, is_urgent: bool) -> Placement {
        let floor = match (is_remote, is_urgent) {
            (true, _) => self.floors.lend(),
            (false, false) => self.floors.commits(),
            (false, true) => self.floors.commits() - RESERVE_TARGET,
        };
        Placement { floor, uses_fragments: self.is_fragmented() }
    }

    /// The largest inputs whose outputs fit, with `extra` blocks on top.
    pub(super) fn bounds(&self, placement: Placement, extra: u64) -> Bounds {
        let spare = self.spare(placement.floor).saturating_sub(extra + SEGMENT_BLOCKS / 2);
        let blocks = spare - spare / 16;
        Bounds {
            blocks: match self.longest {
                SEGMENT_BLOCKS.. => blocks,
                longest => blocks.min(longest * OUTPUTS_MIN),
            },
            runs: if placement.uses_fragments { FRAGMENT_INPUTS_MAX } else { usize::MAX },
        }
    }
}
