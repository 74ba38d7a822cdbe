//! Whether servers use a volume: those that run write their blocks, wherever they are.
//!
//! # Invariants
//!
//! * A server that runs writes at least twice in the time for which its block is watched.
//!
//! What this module deliberately doesn't know: who holds the device on this host, and mounts, which
//! write no block.

use crate::failure::Failure;
use crate::volume::device::Image;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::{SLOTS, Slot, State, parse};
use outrider_core::format::super_block::Super;
use outrider_core::format::{CommitNo, Term};
use outrider_core::quorum::Vouched;
use outrider_hal::Block;
use outrider_hosted::sys::host::earlier_name;
use std::time::Duration;

/// The blocks of all slots, as they were read at about one time.
pub(crate) struct QuorumBlocks([Box<Block>; SLOTS]);

impl QuorumBlocks {
    /// Reads them.
    pub(crate) fn read(image: &Image) -> Result<QuorumBlocks, Failure> {
        let blocks: Result<Vec<_>, _> =
            Slot::ALL.iter().map(|slot| image.read(slot.blkno(QUORUM_BLKNO))).collect();
        Ok(QuorumBlocks(blocks?.try_into().expect("a block for each slot")))
    }

    /// Each slot with its block.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Slot, &Block)> {
        Slot::ALL.into_iter().zip(self.0.iter().map(Box::as_ref))
    }

    /// What nobody need vouch for, the slot being locked: its last user has ended, which was this
    /// host under the name that released programs give it.
    pub(crate) fn ended_here(&self, volume: &Super, slot: Slot) -> Option<Vouched> {
        let (_, block) = self.iter().find(|(at, _)| *at == slot)?;
        let last = parse(block, &volume.volume(), QUORUM_BLKNO, slot).ok()??;
        (Some(last.host) == earlier_name(volume)).then_some(Vouched::Gone(last.incarnation))
    }

    /// The newest commit that a voter has seen confirmed, with its term.
    pub(crate) fn confirmed(&self, volume: &Super) -> (Term, CommitNo) {
        let ballot = |(slot, block)| parse(block, &volume.volume(), QUORUM_BLKNO, slot).ok()?;
        self.iter().filter_map(ballot).map(|ballot| ballot.confirmed).max().unwrap_or_default()
    }

    /// Waits for two leases of this length, and reads them again: the slot of a server that has
    /// written its block meanwhile, if there is one.
    pub(crate) fn writer(&self, image: &Image, lease_ms: u32) -> Result<Option<Slot>, Failure> {
        std::thread::sleep(Duration::from_millis(u64::from(lease_ms) * 2));
        let after = QuorumBlocks::read(image)?;
        let mut pairs = self.iter().zip(after.iter());
        Ok(pairs.find(|((_, before), (_, after))| before.0 != after.0).map(|((slot, _), _)| slot))
    }
}

/// The slot of a server that runs, on whichever host, if one does. Takes two leases, unless all
/// have stopped in good order.
pub(crate) fn running_server(image: &Image, volume: &Super) -> Result<Option<Slot>, Failure> {
    let blocks = QuorumBlocks::read(image)?;
    let usual = volume.fields().limits.lease_ms.get();
    let lease_ms = |(slot, block)| match parse(block, &volume.volume(), QUORUM_BLKNO, slot) {
        Ok(None) => None,
        Ok(Some(ballot)) if ballot.state == State::Stopped => None,
        Ok(Some(ballot)) => Some(ballot.lease_ms),
        // Whoever is in that slot writes it anew.
        Err(_) => Some(usual),
    };
    match blocks.iter().filter_map(lease_ms).max() {
        Some(lease_ms) => blocks.writer(image, lease_ms),
        None => Ok(None),
    }
}
