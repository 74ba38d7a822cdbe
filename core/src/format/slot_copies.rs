//! State that the leader stores in fixed blocks, outside its commits.
//!
//! Such state needs neither free space nor a feature of the volume, because its addresses are
//! fixed. The [admin block](super::admin_block) and the
//! [health block](super::health_block) are stored in this way.
//!
//! # Invariants
//!
//! * Each quorum slot has two copies, which only its own server writes.
//! * The valid copy with the highest [`Version`] counts, so a deposed leader's late write replaces
//!   nothing.

use super::block::{self, ExpectedHeader, Magic, Volume};
use super::quorum::{SLOTS, Slot};
use super::{Block, BlockNo, Term};
use zerocopy::little_endian::U64;

/// The order of the copies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    /// The highest term in which the state was written.
    pub term: u64,
    /// Counts the changes.
    pub seq: u64,
}

impl Version {
    /// Makes it the next version, which the leader of this term is about to write.
    pub fn advance(&mut self, term: Term) {
        self.term = self.term.max(U64::from(term).get());
        self.seq = self.seq.saturating_add(1);
    }
}

/// Whether a block that was read from `blkno` is a valid copy, or has never been written.
///
/// A crash tears at most one copy. So if neither copy of a slot is intact, the device has lost what
/// may have been the newest state.
#[must_use]
pub fn is_intact(block: &Block, volume: &Volume, blkno: BlockNo) -> bool {
    let expected = ExpectedHeader { magic: Magic::Admin, blkno, seq: None };
    block.0 == Block::ZERO.0 || block::open(block, volume, &expected).is_ok()
}

/// For each slot, whether neither of its copies is [intact](is_intact).
pub type LostSlots = [bool; SLOTS];

/// State with two copies for each slot. Its default is that of a volume which has never had it.
pub trait SlotCopies: Default {
    /// The two copies of slot 0. Those of the other slots follow each.
    const BLKNOS: [BlockNo; 2];

    /// The blocks that a slot's server writes, in that order.
    #[must_use]
    fn copies(slot: Slot) -> [BlockNo; 2] {
        Self::BLKNOS.map(|first| slot.blkno(first))
    }

    /// Its version.
    fn version_mut(&mut self) -> &mut Version;

    /// Takes the state in a block that was read from `blkno`, if that is valid and newer.
    fn keep_if_newer(&mut self, block: &Block, volume: &Volume, blkno: BlockNo);

    /// Called after all copies have been read.
    fn note_lost_slots(&mut self, _lost: LostSlots) {}

    /// Seals it into the block that is to be written at `blkno`.
    fn seal(&self, block: &mut Block, volume: &Volume, blkno: BlockNo);
}
