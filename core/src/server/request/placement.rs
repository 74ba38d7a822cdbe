//! The choice of the free extent that a loan is taken from.
//!
//! # Invariants
//!
//! * A loan leaves the [floor](crate::store::reserves) of its purpose free, and the corresponding
//!   long floor free in long extents.
//! * Fragments are lent for new metadata only while the long extents still hold the reserve for
//!   deletes. The fragments that remain may be too short for any run. Held blocks count towards
//!   that reserve, because deleting snapshots needs no space and frees them.
//! * While there are fragments, file data leaves long extents in proportion to the metadata.

use super::{find_for_run, part_for_run};
use crate::block::{Cache, Pins};
use crate::error::Stop;
use crate::format::extent::Extent;
use crate::format::layout::FIRST_BLKNO;
use crate::format::run::SEGMENT_BLOCKS;
use crate::format::wire::message::LoanPurpose;
use crate::mutant;
use crate::store::reserves::{Floors, LONG_BLOCKS, RUN_BLOCKS_MIN, long_floor, run_zone};
use crate::store::trees::Trees;

/// Clients that state no purpose cannot work with shorter extents for runs.
const UNSTATED_PIECE_MIN: u64 = 16;

/// When all extents before the zone are shorter than this, a large loan goes to the zone.
const STREAM_BLOCKS_MIN: u64 = 128;

/// A free extent, and the part of it that is lent.
pub(super) type Placed = Option<(Extent, Extent)>;

/// For small files, a client gets one extent below each of these lengths, and of at least a quarter
/// of it.
const SHORT_LENGTHS: [u64; 5] = [1024, 256, 64, 16, 4];
/// It gets none while it has this many extents, nor beside one that is not this many times longer.
const SHORT_MAX: usize = 8;

/// Up to `wanted` blocks for file data: the best fit before the zone for runs, else the longest
/// extent there. If that is short, the zone gives what metadata can spare. The loan has `lent`
/// blocks so far, and the client has the `borrowed` extents.
pub(super) fn place_data(
    purpose: LoanPurpose,
    (wanted, lent): (u64, u64),
    borrowed: &[Extent],
    floors: Floors,
    trees: &mut Trees,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Placed, Stop> {
    let kept = kept_for_metadata(floors, trees);
    let (zone, free) = (run_zone(trees.free.volume_blocks()), &mut trees.free);
    let mut wanted = wanted.min(floors.spare_for_data(purpose, free.free_blocks(), lent));
    if wanted == 0 {
        return Ok(None);
    }
    let long = free.count_long(kept + wanted, cache, pins)?;
    if long < kept + LONG_BLOCKS {
        let early = free.find_shorter_before(LONG_BLOCKS, zone, cache, pins)?;
        if let Some(whole) = early.or(free.find_shorter(LONG_BLOCKS, cache, pins)?) {
            return Ok(Some((whole, whole.split(wanted).0)));
        }
        wanted = wanted.min(long.saturating_sub(floors.long(LoanPurpose::Grow)));
    } else {
        wanted = wanted.min(long - kept);
    }
    let mut found = free.find_before(wanted, zone, cache, pins)?;
    if found.is_none() {
        found = free.find_shorter_before(u64::MAX, zone, cache, pins)?;
    }
    if found.is_some_and(|whole| whole.len() < wanted.min(STREAM_BLOCKS_MIN))
        && let Some(spare) = spare_in_zone(wanted, kept, trees, cache, pins)?
    {
        return with_short_extents(spare, borrowed, trees, cache, pins);
    }
    let Some(whole) = found.filter(|_| wanted > 0) else {
        let first = trees.free.find_at(FIRST_BLKNO, cache, pins)?.filter(|_| wanted > 0);
        return Ok(first.map(|whole| (whole, whole.split(wanted).0)));
    };
    let (part, _) = whole.split(wanted.min(zone.0 - whole.start().0));
    with_short_extents((whole, part), borrowed, trees, cache, pins)
}

/// Up to `wanted` blocks in a row from the zone, if its longest extent then still has all the
/// blocks that are `kept` for metadata.
fn spare_in_zone(
    wanted: u64,
    kept: u64,
    trees: &Trees,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Placed, Stop> {
    let free = &trees.free;
    let longest = free.find(free.volume_blocks(), cache, pins)?;
    let Some(longest) = longest.filter(|longest| longest.len() >= kept) else { return Ok(None) };

    let second = free.find_shorter(longest.len(), cache, pins)?;
    let (whole, spare) = match second.filter(|second| second.len() >= STREAM_BLOCKS_MIN) {
        Some(second) => (second, second.len()),
        None => (longest, longest.len() - kept),
    };
    Ok((spare >= STREAM_BLOCKS_MIN).then(|| (whole, whole.split(wanted.min(spare)).0)))
}

/// A short extent for small files, if the client lacks one of its length. Otherwise this `part`.
fn with_short_extents(
    (whole, part): (Extent, Extent),
    borrowed: &[Extent],
    trees: &Trees,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Placed, Stop> {
    let (zone, free) = (run_zone(trees.free.volume_blocks()), &trees.free);
    for limit in SHORT_LENGTHS.into_iter().filter(|it| it * SHORT_MAX as u64 <= part.len()) {
        let fits = |it: &Extent| (limit / 4..limit).contains(&it.len());
        if borrowed.len() < SHORT_MAX
            && !borrowed.iter().any(fits)
            && let Some(short) = free.find_shorter_before(limit, zone, cache, pins)?.filter(fits)
        {
            return Ok(Some((short, short)));
        }
    }
    Ok(Some((whole, part)))
}

/// The blocks in long extents that file data takes last: all reserves, and room to rewrite the runs
/// once. Short runs count as whole segments, so that room is at most a quarter of the free space.
fn kept_for_metadata(floors: Floors, trees: &Trees) -> u64 {
    let runs = trees.level_runs.iter().fold(0, |sum: u64, it| sum.saturating_add(*it));
    long_floor(floors.data())
        + runs.saturating_mul(SEGMENT_BLOCKS).min(trees.free.free_blocks() / 4)
}

/// Up to `wanted` blocks for runs.
pub(super) fn place_run(
    purpose: LoanPurpose,
    wanted: u64,
    floors: Floors,
    trees: &mut Trees,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Placed, Stop> {
    let wanted = wanted.min(trees.free.free_blocks().saturating_sub(floors.runs(purpose)));
    let long_wanted = floors.long_wanted();
    let floors = floors.for_long_extents();
    let (free, floor) = (&mut trees.free, floors.runs(purpose));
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
    let long = free.count_long(floor.max(long_wanted) + wanted, cache, pins)?;
    let grows = matches!(purpose, LoanPurpose::Prefetch | LoanPurpose::Grow);
    let long_spare = long.saturating_sub(long_floor(floor));
    // Growth leaves the long extents between the two floors to compactions while it can.
    if long_spare < piece_min || (grows && long < long_wanted) {
        let keeps_reserve = long >= floors.long(LoanPurpose::Delete)
            && long.saturating_add(trees.held_blocks) >= floors.long(LoanPurpose::Convert);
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
