//! Redirected writes, which fill new blocks from the request and from the shared blocks.
//!
//! # Invariants
//!
//! * All new blocks go to the device in one write, and only if every copied byte was read.
//! * An unreadable block does not fail a write that replaces all of it.

use super::partial::OldBlocks;
use super::{BLOCK, DataDevice, SMALL_BYTES, block_start, caching};
use crate::fuse::Buffer;
use outrider_core::client::op::{BlockCopy, IoRange, Place, Transfer};
use outrider_hal::IoError;
use std::ops::Range;

/// Where the bytes of a transfer belong among those of its new blocks.
fn position(range: &IoRange, copy: BlockCopy) -> Option<Range<usize>> {
    let Place::Blocks(first) = range.place else { return None };
    let before = first.0.checked_sub(copy.to.start().0)?;
    copy.from.0.checked_add(copy.to.len())?;
    (before.checked_add(range.blocks())? <= copy.to.len()).then(|| {
        let start = before as usize * BLOCK + (range.at - block_start(range.at)) as usize;
        start..start + range.len as usize
    })
}

impl DataDevice {
    /// Performs a transfer with this copy. `data` starts at file offset `base`. None of the new
    /// blocks may be pending. It fails unless `has_lease` is true after its reads.
    pub(in crate::mount) fn redirect(
        &self,
        transfer: &Transfer,
        copy: BlockCopy,
        base: u64,
        data: &[u8],
        has_lease: impl Fn() -> bool,
    ) -> Result<(), IoError> {
        let [range] = &transfer.ranges[..] else { return Err(IoError::OutOfRange) };
        let new = position(range, copy).ok_or(IoError::OutOfRange)?;
        let data = range.at.checked_sub(base).and_then(|skip| data.get(skip as usize..));
        let data = data.and_then(|rest| rest.get(..new.len())).ok_or(IoError::OutOfRange)?;
        let len = copy.to.len() as usize * BLOCK;
        let mut blocks = Buffer::new(len);
        let mut read = |part: Range<usize>| {
            let place = Place::Blocks(copy.from.plus((part.start / BLOCK) as u64));
            let old = IoRange { at: part.start as u64, len: part.len() as u32, place };
            self.fill(&[old], 0, &mut blocks, |_, block, bytes| {
                let cached =
                    transfer.epochs.map(|at| self.cache.copy(block, bytes, at.since, true));
                let done = cached.unwrap_or(0);
                self.read_blocks(block.plus((done / BLOCK) as u64), &mut bytes[done..])
            })
        };
        let (head, tail) = (0..new.start.next_multiple_of(BLOCK), new.end - new.end % BLOCK..len);
        // Reading across a few replaced blocks costs less than a second read.
        let is_near = !head.is_empty() && !tail.is_empty() && range.len <= SMALL_BYTES;
        if !is_near || read(0..len).is_err() {
            [head, tail].into_iter().filter(|part| !part.is_empty()).try_for_each(read)?;
        }
        blocks[new].copy_from_slice(data);
        let all = IoRange { at: 0, len: len as u32, place: Place::Blocks(copy.to.start()) };
        self.write_over(OldBlocks::new(), &[all], caching(transfer), (0, blocks), has_lease).1
    }
}
