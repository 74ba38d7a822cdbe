//! The verification of the root rings, and the choice of the newest root.
//!
//! # Invariants
//!
//! * Without redundancy, every bad ring block is reported: it may have held the newest root.
//! * With redundancy, that is the case only if both blocks of a position are bad. A single bad
//!   block is reported only if it should hold a copy of the newest root. Any other is unused, and
//!   only the round that next needs it may overwrite it.
//! * A blank or older copy counts as bad only if the newest root was confirmed before the rings
//!   were read. Until then, its write may be in flight or lost to a power failure.

use super::finding::{FindingQueue, Id, Problem};
use crate::error::Corruption;
use crate::format::extent::Extent;
use crate::format::layout::{RING_BLOCKS, ROOT_BLKNO};
use crate::format::root::Root;
use crate::format::super_block::Super;
use crate::format::{Block, BlockNo, CommitNo, Term};

type Rank = (Term, CommitNo);

/// A ring block: blank, the rank of its root, or bad.
pub(super) type Contents = Result<Option<Rank>, Problem>;

/// What the rings have shown so far.
#[derive(Default)]
pub(super) struct Rings {
    pub(super) newest: Option<Root>,
    /// The block of the first ring whose mirror is read next.
    first: Option<(BlockNo, Contents)>,
    /// The block that should be a copy of `newest`, if it is not.
    flawed: Option<(BlockNo, Contents)>,
    /// The positions that hold a valid root.
    pub(super) roots: u64,
}

/// The address of ring read `number`, if there are that many. A root's mirror follows it.
pub(super) fn address(volume: &Super, number: u64) -> Option<BlockNo> {
    let copies = 1 + u64::from(volume.is_redundant());
    let first = (number / copies < RING_BLOCKS).then(|| ROOT_BLKNO.plus(number / copies))?;
    if number.is_multiple_of(copies) { Some(first) } else { volume.other_root_copy(first) }
}

impl Rings {
    /// Verifies a ring block.
    pub(super) fn verify(&mut self, volume: &Super, blkno: BlockNo, block: &Block) -> Contents {
        let Some(root) = Root::open_or_blank(block, volume, blkno)? else { return Ok(None) };
        root.keep_if_newest(&mut self.newest);
        Ok(Some(root.rank()))
    }

    /// Records the final result for a block. Blocks come in the order of [`address`].
    pub(super) fn record(
        &mut self,
        volume: &Super,
        blkno: BlockNo,
        contents: Contents,
        log: &mut FindingQueue,
    ) {
        if volume.is_redundant() && self.first.is_none() {
            self.first = Some((blkno, contents));
            return;
        }
        let copies = [self.first.take(), Some((blkno, contents))];
        let copies = || copies.into_iter().flatten();
        let Some(best) = copies().filter_map(|(_, contents)| contents.ok()).max() else {
            for (blkno, wrong) in copies().filter_map(|(at, read)| Some((at, read.err()?))) {
                log.put(Id::Ring, Extent::new(blkno, 1), wrong);
            }
            return;
        };
        self.roots += u64::from(best.is_some());
        if best.is_some() && best == self.newest.as_ref().map(Root::rank) {
            self.flawed = copies().find(|(_, contents)| *contents != Ok(best));
        }
    }

    /// Reports a bad copy of the newest root, after all blocks have been recorded.
    pub(super) fn check_copies(&self, confirmed: Rank, log: &mut FindingQueue) {
        let (Some(root), Some((blkno, contents))) = (&self.newest, self.flawed) else { return };
        // The root that mkfs writes has no term, and is complete before the volume exists.
        let is_complete = root.rank() <= confirmed || root.term() == Term::NONE;
        let wrong = match contents {
            Err(wrong) => wrong,
            Ok(_) if is_complete => Corruption::Stale.into(),
            Ok(_) => return,
        };
        log.put(Id::RootCopy, Extent::new(blkno, 1), wrong);
    }
}
