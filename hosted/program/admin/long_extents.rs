//! The shortage of long free extents, which can stop new metadata whatever `df` shows.

use crate::admin::connection::AdminConnection;
use crate::admin::snapshots::space::FULL_BLOCKS;
use crate::failure::Failure;
use crate::volume::metadata::reader::Volume;
use outrider_core::format::wire::message::{ClientRequest, LoanPurpose, ServerAnswer};
use outrider_core::store::reserves::{Floors, LONG_BLOCKS, RUN_BLOCKS_MIN};

/// The space that must be freed for metadata.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shortage {
    pub(crate) blocks: u64,
    /// Shorter extents do not help.
    pub(crate) extent_blocks_min: u64,
}

/// The free blocks in long extents. A full volume reports none.
pub(crate) fn query(connection: &mut AdminConnection<'_>) -> Result<Option<u64>, String> {
    if connection.space()?.blocks_free < FULL_BLOCKS {
        return Ok(None);
    }
    connection.request(&ClientRequest::LongBlocks, |answer| match answer {
        ServerAnswer::LongBlocks(blocks) => Some(Some(*blocks)),
        _ => None,
    })
}

impl Shortage {
    /// The shortage with this many blocks in `long` extents. It begins at the top of their reserve
    /// if no fragments can take runs or if calls `are_failing`, and otherwise within it.
    pub(crate) fn measure(
        volume: &Volume,
        long: Option<u64>,
        are_failing: bool,
    ) -> Result<Option<Shortage>, Failure> {
        let floors = Floors::of(&volume.super_block);
        let enough = floors.long(LoanPurpose::Grow) + FULL_BLOCKS;
        let Some(long) = long.filter(|it| *it < enough) else { return Ok(None) };
        let root = volume.newest_root()?;
        if root.fields().free_blocks.get() < long + FULL_BLOCKS {
            // What `df` shows is lent to mounts, not fragmented.
            return Ok(None);
        }
        let has_fragments = volume.has_free(&root, RUN_BLOCKS_MIN..LONG_BLOCKS, FULL_BLOCKS)?;
        let (least, extent_blocks_min) = match (has_fragments, are_failing) {
            (false, _) => (enough, RUN_BLOCKS_MIN),
            (true, true) => (enough, LONG_BLOCKS),
            (true, false) => (floors.long(LoanPurpose::Convert), LONG_BLOCKS),
        };
        let missing = least.checked_sub(long).filter(|it| *it > 0);
        Ok(missing.map(|it| Shortage { blocks: it + FULL_BLOCKS, extent_blocks_min }))
    }
}
