//! The device check before each write of the own block: verifies that the device still holds the
//! volume.
//!
//! # Invariants
//!
//! * The super block and the [head](crate::format::head) blocks are read in parallel, so a check
//!   takes as long as one read.
//! * A failed read is no evidence that the volume was replaced, and does not set `is_gone`.

use crate::arena::{Arena, ArenaFull};
use crate::format::head::{HEAD_BLKNOS, Head};
use crate::format::layout::SUPER_BLKNO;
use crate::format::super_block::is_super_of;
use outrider_hal::{Block, BlockNo, BlockOp, Completion};

const BLKNOS: [BlockNo; READS] = [HEAD_BLKNOS[0], HEAD_BLKNOS[1], SUPER_BLKNO];
/// Number of reads in a device check.
pub(super) const READS: usize = HEAD_BLKNOS.len() + 1;

/// The state of a device check, reused for each check.
pub(super) struct DeviceCheck<'m> {
    /// The buffer for each read; `None` while that read is in flight.
    blocks: [Option<&'m mut Block>; READS],
    /// Number of reads submitted.
    sent: usize,
    head: Head,
    is_gone: bool,
}

impl<'m> DeviceCheck<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<DeviceCheck<'m>, ArenaFull> {
        let mut blocks = arena.slice(READS as u32, |_| Block::ZERO)?.iter_mut();
        let blocks = core::array::from_fn(|_| blocks.next());
        Ok(DeviceCheck { blocks, sent: READS, head: Head::default(), is_gone: false })
    }

    pub(super) fn begin(&mut self) {
        (self.sent, self.is_gone) = (0, false);
    }

    /// Returns true if [`poll_read`](Self::poll_read) would return a read.
    pub(super) fn has_reads(&self) -> bool {
        self.sent < READS
    }

    /// Returns the next read and its index within the check.
    pub(super) fn poll_read(&mut self) -> Option<(u64, BlockOp<'m>)> {
        let nth = self.sent;
        let block = self.blocks.get_mut(nth)?.take().expect("the previous check has finished");
        self.sent += 1;
        Some((nth as u64, BlockOp::Read(BLKNOS[nth], block)))
    }

    /// Handles a read completion. After the last one, returns whether the volume `fsid` is gone
    /// from the device.
    pub(super) fn handle_read(
        &mut self,
        nth: u64,
        done: Completion<'m>,
        fsid: u64,
    ) -> Option<bool> {
        let BlockOp::Read(blkno, block) = done.op else {
            unreachable!("a device check only reads")
        };
        self.is_gone |= match done.result {
            Err(_) => false,
            Ok(()) if blkno == SUPER_BLKNO => !is_super_of(block, fsid),
            Ok(()) => self.head.shows_reuse(blkno, block),
        };
        self.blocks[nth as usize] = Some(block);
        (!self.has_reads() && self.blocks.iter().all(Option::is_some)).then_some(self.is_gone)
    }
}
