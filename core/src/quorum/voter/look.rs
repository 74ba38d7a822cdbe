//! The look before each write of the own block: whether the device still holds the volume.
//!
//! # Invariants
//!
//! * The super block and the [head](crate::format::head) are read side by side: a look takes as
//!   long as one read.
//! * What can't be read shows nothing else in the volume's place.
//!
//! What this module deliberately doesn't know: what is written afterwards.

use crate::arena::{Arena, ArenaFull};
use crate::format::head::{HEAD_BLKNOS, Head};
use crate::format::layout::SUPER_BLKNO;
use crate::format::super_block::is_super_of;
use outrider_hal::{Block, BlockNo, BlockOp, Completion};

const PLACES: [BlockNo; READS] = [HEAD_BLKNOS[0], HEAD_BLKNOS[1], SUPER_BLKNO];
/// Reads of a look.
pub(super) const READS: usize = HEAD_BLKNOS.len() + 1;

/// One look after another.
pub(super) struct Look<'m> {
    /// Those of places that are not being read.
    blocks: [Option<&'m mut Block>; READS],
    /// Places whose read is submitted.
    sent: usize,
    head: Head,
    is_gone: bool,
}

impl<'m> Look<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<Look<'m>, ArenaFull> {
        let mut blocks = arena.slice(READS as u32, |_| Block::ZERO)?.iter_mut();
        let blocks = core::array::from_fn(|_| blocks.next());
        Ok(Look { blocks, sent: READS, head: Head::default(), is_gone: false })
    }

    pub(super) fn begin(&mut self) {
        (self.sent, self.is_gone) = (0, false);
    }

    /// Whether [`poll_read`](Self::poll_read) has something.
    pub(super) fn has_reads(&self) -> bool {
        self.sent < READS
    }

    /// The next read, and which of the look's it is.
    pub(super) fn poll_read(&mut self) -> Option<(u64, BlockOp<'m>)> {
        let nth = self.sent;
        let block = self.blocks.get_mut(nth)?.take().expect("the last look is over");
        self.sent += 1;
        Some((nth as u64, BlockOp::Read(PLACES[nth], block)))
    }

    /// Takes a read's completion. With the last: whether the volume of this number is gone.
    pub(super) fn handle_read(
        &mut self,
        nth: u64,
        done: Completion<'m>,
        fsid: u64,
    ) -> Option<bool> {
        let BlockOp::Read(blkno, block) = done.op else { unreachable!("it only reads") };
        self.is_gone |= match done.result {
            Err(_) => false,
            Ok(()) if blkno == SUPER_BLKNO => !is_super_of(block, fsid),
            Ok(()) => self.head.shows_taken(blkno, block),
        };
        self.blocks[nth as usize] = Some(block);
        (!self.has_reads() && self.blocks.iter().all(Option::is_some)).then_some(self.is_gone)
    }
}
