//! The choice of the free extent that a loan is taken from.
//!
//! # Invariants
//!
//! * A loan leaves the [floor](crate::store::reserves) of its purpose free, and the corresponding
//!   long floor free in long extents.
//! * Fragments are lent for new metadata only while the long extents still hold the reserve for
//!   deletes. The fragments that remain may be too short for any run.

use super::{find_for_run, part_for_run};
use crate::block::{Cache, Pins};
use crate::error::Stop;
use crate::format::extent::Extent;
use crate::format::layout::FIRST_BLKNO;
use crate::format::wire::message::LoanPurpose;
use crate::mutant;
use crate::store::reserves::{Floors, LONG_BLOCKS, RUN_BLOCKS_MIN, long_floor, run_zone};
use crate::store::trees::Trees;

/// Clients that state no purpose cannot work with shorter extents for runs.
const UNSTATED_PIECE_MIN: u64 = 16;

/// A free extent, and the part of it that is lent.
pub(super) type Placed = Option<(Extent, Extent)>;

/// Up to `wanted` blocks for file data: the best fit if it lies before the zone for runs, else the
/// first extent of the volume. The loan has `lent` blocks so far.
pub(super) fn place_data(
    purpose: LoanPurpose,
    (wanted, lent): (u64, u64),
    floors: Floors,
    trees: &Trees,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Placed, Stop> {
    let free = &trees.free;
    let (floor, zone) = (floors.for_long_extents().data(), run_zone(free.volume_blocks()));
    let mut wanted = wanted.min(floors.spare_for_data(purpose, free.free_blocks(), lent));
    if wanted == 0 {
        return Ok(None);
    }
    let mark = pins.mark();
    let best = free.find(wanted, cache, pins)?;
    let mut found = match best.filter(|best| best.start().0 + best.len().min(wanted) <= zone.0) {
        Some(best) => Some(best),
        None => free.find_at(FIRST_BLKNO, cache, pins)?,
    };
    pins.drop_to(mark);
    if found.is_some_and(|found| found.len() >= LONG_BLOCKS) {
        let long = free.count_long(LONG_BLOCKS, long_floor(floor) + wanted, cache, pins)?;
        match long.saturating_sub(long_floor(floor)) {
            0 => found = free.find_shorter(LONG_BLOCKS, cache, pins)?,
            spare => wanted = wanted.min(spare),
        }
    }
    Ok(found.map(|whole| (whole, whole.split(wanted).0)))
}

/// Up to `wanted` blocks for runs.
pub(super) fn place_run(
    purpose: LoanPurpose,
    wanted: u64,
    floors: Floors,
    trees: &Trees,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Placed, Stop> {
    let wanted = wanted.min(trees.free.free_blocks().saturating_sub(floors.runs(purpose)));
    let floors = floors.for_long_extents();
    let (free, floor) = (&trees.free, floors.runs(purpose));
    let piece_min = match purpose {
        LoanPurpose::Unstated => wanted.clamp(1, UNSTATED_PIECE_MIN),
        LoanPurpose::Prefetch
        | LoanPurpose::Grow
        | LoanPurpose::Convert
        | LoanPurpose::Delete
        | LoanPurpose::Overwrite => RUN_BLOCKS_MIN,
    };
    mutant!(FragmentsUnused => let piece_min = wanted.clamp(1, UNSTATED_PIECE_MIN));
    if wanted < piece_min {
        return Ok(None);
    }
    let long = free.count_long(LONG_BLOCKS, floor + wanted, cache, pins)?;
    let grows = matches!(purpose, LoanPurpose::Prefetch | LoanPurpose::Grow);
    let long_spare = long.saturating_sub(long_floor(floor));
    // Growth leaves the long extents between the two floors to compactions while it can.
    if long_spare < piece_min || (grows && long < floor) {
        let keeps_reserve = long >= long_floor(floors.runs(LoanPurpose::Convert));
        let fragment = free.find_shorter(LONG_BLOCKS, cache, pins)?;
        let fragment = fragment.filter(|found| found.len() >= piece_min);
        if let Some(whole) = fragment.filter(|_| keeps_reserve || !grows) {
            return Ok(Some((whole, whole.split(wanted).0)));
        }
    }
    let wanted = wanted.min(long_spare);
    if wanted < piece_min {
        return Ok(None);
    }
    let found = find_for_run(wanted, trees, cache, pins)?;
    Ok(found.map(|whole| (whole, part_for_run(whole, wanted, trees))))
}
