//! The scan of the root rings, with which a leader finds the newest root.
//!
//! # Invariants
//!
//! * A block that is neither blank nor a valid root is read up to [`READS`] times. A torn root
//!   reads the same every time, but a valid one that was corrupted in transit does not, and the
//!   leader must not continue from its predecessor.
//! * An unreadable block may hold the newest root, so the scan fails unless the block at the same
//!   position of the other ring is blank or valid. A confirmed root was written to both.

use crate::error::{Corruption, Error};
use crate::format::bad_block::{BadBlock, Cause};
use crate::format::block::Magic;
use crate::format::layout::{RING_BLOCKS, ROOT_BLKNO};
use crate::format::root::Root;
use crate::format::super_block::Super;
use crate::format::{Block, BlockNo};
use crate::mutant;
use outrider_hal::{BlockResult, IoError};

/// The blocks of both rings.
pub(super) const ROOTS: usize = 2 * RING_BLOCKS as usize;
/// The number of times that a ring block is read if it is neither blank nor a valid root.
const READS: u32 = 3;

const _: () = assert!(ROOTS == u128::BITS as usize);

/// The reason why a ring block was of no use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Corrupt(Corruption),
    Io(IoError),
}

/// A scan in progress. Blocks are numbered in the order of [`Super::root_blknos`].
#[derive(Debug)]
pub(super) struct RingScan {
    /// The number of this pass, from 1.
    pass: u32,
    /// One bit for each block that this pass has yet to read.
    unsent: u128,
    faults: [Option<Fault>; ROOTS],
}

impl RingScan {
    pub(super) fn new(volume: &Super) -> RingScan {
        let is_mirrored = volume.is_redundant();
        mutant!(MirrorRingNotRead => let is_mirrored = false);
        let unsent = if is_mirrored { u128::MAX } else { u64::MAX.into() };
        RingScan { pass: 1, unsent, faults: [None; ROOTS] }
    }

    /// Whether every read of this pass has been submitted.
    pub(super) fn is_submitted(&self) -> bool {
        self.unsent == 0
    }

    /// The number and address of the next block to read. The pass must have one.
    pub(super) fn next_read(&mut self, volume: &Super) -> (usize, BlockNo) {
        let number = self.unsent.trailing_zeros() as usize;
        self.unsent &= !(1 << number);
        (number, address(volume, number))
    }

    /// Records the result of a read, and returns the block's root if it has a valid one.
    pub(super) fn on_read(
        &mut self,
        volume: &Super,
        number: usize,
        block: &Block,
        result: BlockResult,
    ) -> Option<Root> {
        let open = |()| {
            Root::open_or_blank(block, volume, address(volume, number)).map_err(Fault::Corrupt)
        };
        let found = result.map_err(Fault::Io).and_then(open);
        self.faults[number] = found.as_ref().err().copied();
        found.ok().flatten()
    }

    /// Begins another pass over the corrupt blocks. Returns false if none is needed.
    pub(super) fn repeat(&mut self) -> bool {
        if self.pass < READS {
            self.pass += 1;
            for (number, fault) in self.faults.iter().enumerate() {
                self.unsent |= u128::from(matches!(fault, Some(Fault::Corrupt(_)))) << number;
            }
        }
        !self.is_submitted()
    }

    /// Fails if a block was unreadable and has no usable copy.
    pub(super) fn check_readable(&self, volume: &Super) -> Result<(), Error> {
        for (number, fault) in self.faults.iter().enumerate() {
            let other = self.faults[(number + RING_BLOCKS as usize) % ROOTS];
            if let Some(Fault::Io(error)) = *fault
                && (other.is_some() || !volume.is_redundant())
            {
                return Err(Error::Io { blkno: address(volume, number), error });
            }
        }
        Ok(())
    }

    /// The other copy of a root that the scan found, if it is corrupt or unreadable.
    pub(super) fn bad_copy(&self, volume: &Super, root: &Root) -> Option<BadBlock> {
        let blkno = volume.other_root_copy(root.blkno())?;
        let cause = match self.faults[volume.root_blknos().position(|at| at == blkno)?]? {
            Fault::Corrupt(what) => Cause::Corrupt(what),
            Fault::Io(_) => Cause::Unreadable,
        };
        Some(BadBlock { blkno, kind: Magic::Root, seq: root.commit().0, cause, is_recovered: true })
    }
}

fn address(volume: &Super, number: usize) -> BlockNo {
    let first = ROOT_BLKNO.plus(number as u64 % RING_BLOCKS);
    volume.other_root_copy(first).filter(|_| number as u64 >= RING_BLOCKS).unwrap_or(first)
}
