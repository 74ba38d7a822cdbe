//! Merging of requests for adjacent blocks into one transfer.

use outrider_hal::{BlockOp, BlockRequest};
use std::collections::VecDeque;

/// Most blocks in one transfer.
pub(super) const MERGED_MAX: usize = 64;

pub(super) type Requests = VecDeque<BlockRequest<'static>>;

/// Removes the oldest request and, with `merge`, those for adjacent blocks. Returns them in block
/// order.
pub(super) fn take_adjacent(waiting: &mut Requests, merge: bool) -> Option<Requests> {
    let mut taken = Requests::from([waiting.pop_front()?]);
    while merge && taken.len() < MERGED_MAX {
        let next = |end: &BlockRequest<'_>, by: i64| {
            let (writes, at) = target(&end.op)?;
            let wanted = Some((writes, at.checked_add_signed(by)?));
            waiting.iter().position(|request| target(&request.op) == wanted)
        };
        if let Some(at) = next(&taken[taken.len() - 1], 1) {
            taken.extend(waiting.remove(at));
        } else if let Some(at) = next(&taken[0], -1) {
            waiting.remove(at).into_iter().for_each(|request| taken.push_front(request));
        } else {
            break;
        }
    }
    Some(taken)
}

/// Whether the operation is a write, and its block. `None` for a flush or a discard.
pub(super) fn target(op: &BlockOp<'_>) -> Option<(bool, u64)> {
    match op {
        BlockOp::Read(blkno, _) => Some((false, blkno.0)),
        BlockOp::Write(blkno, _) => Some((true, blkno.0)),
        BlockOp::Flush | BlockOp::Discard(..) => None,
    }
}

/// The requests' buffers.
pub(super) fn blocks(requests: &mut Requests) -> impl Iterator<Item = &mut [u8]> {
    requests.iter_mut().filter_map(|request| match &mut request.op {
        BlockOp::Read(_, block) | BlockOp::Write(_, block) => Some(&mut block.0[..]),
        BlockOp::Flush | BlockOp::Discard(..) => None,
    })
}
