//! The shortage of long free extents, which can stop new metadata whatever `df` shows.

use crate::admin::connection::AdminConnection;
use crate::admin::snapshots::space::FULL_BLOCKS;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::Kind;
use outrider_core::format::wire::message::{ClientRequest, LoanPurpose, ServerAnswer};
use outrider_core::store::reserves::Floors;

/// The blocks that must be freed in long extents, if compactions have used their reserve, or if
/// calls `are_failing` at its top. A full volume and an old leader report none.
pub(crate) fn shortage(
    connection: &mut AdminConnection<'_>,
    volume: &Super,
    are_failing: bool,
) -> Result<Option<u64>, String> {
    if connection.space()?.blocks_free < FULL_BLOCKS || !connection.knows(Kind::LongBlocks) {
        return Ok(None);
    }
    let long = connection.request(&ClientRequest::LongBlocks, |answer| match answer {
        ServerAnswer::LongBlocks(blocks) => Some(*blocks),
        _ => None,
    })?;
    let floors = Floors::of(volume);
    let enough = floors.long(LoanPurpose::Grow) + FULL_BLOCKS;
    let least = if are_failing { enough } else { floors.long(LoanPurpose::Convert) };
    Ok((long < least).then(|| least + FULL_BLOCKS - long))
}
