//! The handler that finds cloned blocks with one reference, and removes their record.
//!
//! # Invariants
//!
//! * It changes no count, because a block without a record has the count 1. So a late or repeated
//!   request is harmless.
//! * It runs after all entries that were queued before it. The client has the file's write lock, so
//!   no later entry can raise a count of 1.

use crate::btree::Item;
use crate::error::Error;
use crate::format::BlockNo;
use crate::format::extent::Extent;
use crate::format::records::BlockKey;
use crate::format::references::SharedExtent;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::UnshareRecord;
use crate::mutant;
use crate::server::request::{Context, Halt, Progress};
use crate::store::edits::TreeKey;
use zerocopy::IntoBytes;

/// Narrows the blocks of a request to those of its answer.
pub(in crate::server) fn unshare(
    cx: &mut Context<'_, '_>,
    request: &mut UnshareRecord,
) -> Result<Progress, Halt> {
    let (asked, blkno, blocks) = (request.blocks, BlockNo(request.blkno.get()), cx.volume_blocks);
    if asked.is_empty() || !asked.is_inside(blocks) {
        return Err(Halt::Refuse(ErrorCode::Invalid));
    }
    let within = |start: BlockNo, end: BlockNo| {
        Extent::between(start.max(asked.start()), end.min(asked.end()))
    };
    let parse = |item: Item<'_>| {
        SharedExtent::parse(item.key, item.value, blocks)
            .map_err(|what| Error::Corrupt { blkno: item.leaf, what })
    };
    let (table, cache, key) = (&cx.store.trees.shared, &mut cx.store.cache, BlockKey::at(blkno));
    let next = table.next(key.as_bytes(), cache, cx.pins)?.map(parse).transpose()?;
    let Some(record) = next.filter(|it| it.extent.contains(blkno)) else {
        let before = table.prev(key.as_bytes(), cache, cx.pins)?.map(parse).transpose()?;
        let start = before.map_or(asked.start(), |it| it.extent.end());
        request.blocks = within(start, next.map_or(asked.end(), |it| it.extent.start()));
        return Ok(Progress::AlreadyDone);
    };
    let is_shared = record.count != 1;
    mutant!(SharedBlocksUnshared => let is_shared = false);
    if is_shared {
        request.blocks = Extent::NONE;
        return Ok(Progress::AlreadyDone);
    }
    let part = within(record.extent.start(), record.extent.end());
    let (head, tail) = record.extent.without(&part);
    let splits = !head.is_empty() && !tail.is_empty();
    if splits && cx.store.trees.free.free_blocks() < cx.store.floors().lend() {
        return Err(Halt::Refuse(ErrorCode::NoSpace));
    }
    let rests = [head, tail].map(|extent| (extent, SharedExtent { extent, ..record }.emit()));
    let mut edits = cx.store.edits();
    if tail.is_empty() {
        edits.delete(TreeKey::Shared(record.key()));
    }
    for (extent, value) in rests.iter().filter(|it| !it.0.is_empty()) {
        edits.put(TreeKey::Shared(BlockKey::of(extent)), value.as_bytes());
    }
    cx.store.apply(&edits, cx.pins)?;
    request.blocks = part;
    Ok(Progress::Done)
}
