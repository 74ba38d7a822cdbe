//! The mapping for readahead, which starts fills that no request waits for.

use outrider_core::client::node::Mount;
use outrider_core::client::op::{Direction, Place, RequestId, Transfer};
use outrider_core::format::BLOCK_BYTES;
use outrider_hal::Instant;

const WINDOW_BLOCKS: u64 = 1024;

/// Maps from the start of a read of a fragmented file, and compares that with its transfer.
pub(super) fn map_ahead(mount: &mut Mount<'_>, now: Instant, id: RequestId, transfer: &Transfer) {
    if transfer.direction != Direction::Read || !transfer.ranges.is_full() {
        return;
    }
    let (first, mut mapped) = (transfer.ranges[0].at / BLOCK_BYTES as u64, Vec::new());
    let window = first..first + WINDOW_BLOCKS;
    mount.map_ahead(now, id, window, &mut |it| mapped.extend(it.start().0..it.end().0));
    let read = transfer.ranges.iter().flat_map(|range| match range.place {
        Place::Blocks(first) => first.0..first.0 + range.blocks(),
        Place::Hole | Place::Unwritten(_) => 0..0,
    });
    assert!(read.zip(mapped).all(|(read, mapped)| read == mapped), "readahead maps other blocks");
}
