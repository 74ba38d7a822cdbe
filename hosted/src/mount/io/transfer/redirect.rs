//! Redirected writes, which fill new blocks from the request and from the shared blocks.
//!
//! # Invariants
//!
//! * All new blocks go to the device in one write, and only if every copied byte was read.
//! * An unreadable block does not fail a write that replaces all of it.

use super::partial::OldBlocks;
use super::{BLOCK, DataDevice, block_start, caching};
use crate::fuse::Buffer;
use outrider_core::client::op::{BlockCopy, IoRange, Place, Transfer};
use outrider_hal::IoError;

/// Whether a range lies in exactly the new blocks of a copy, and the old blocks have numbers.
fn is_consistent(range: &IoRange, copy: BlockCopy) -> bool {
    let place = range.place;
    place == Place::Blocks(copy.to.start())
        && range.blocks() == copy.to.len()
        && copy.from.0.checked_add(copy.to.len()).is_some()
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
        let data = range.at.checked_sub(base).and_then(|skip| data.get(skip as usize..));
        let data = data.and_then(|rest| rest.get(..range.len as usize));
        let data = data.filter(|_| is_consistent(range, copy)).ok_or(IoError::OutOfRange)?;

        // The bytes around the range are those that a write in place would keep.
        let in_place = IoRange { place: Place::Blocks(copy.from), ..*range };
        let mut old = OldBlocks::new();
        self.add_old_blocks(transfer, &in_place, &mut old).map_err(|(_, error)| error)?;

        let len = copy.to.len() as usize * BLOCK;
        let mut blocks = Buffer::new(len);
        for (blkno, block) in old {
            blocks[(blkno - copy.from.0) as usize * BLOCK..][..BLOCK].copy_from_slice(&block);
        }
        blocks[(range.at - block_start(range.at)) as usize..][..data.len()].copy_from_slice(data);

        let all = IoRange { at: 0, len: len as u32, place: Place::Blocks(copy.to.start()) };
        self.write_over(OldBlocks::new(), &[all], caching(transfer), (0, blocks), has_lease).1
    }
}
