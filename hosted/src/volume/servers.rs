//! Which of a volume's servers run: those write their blocks.
//!
//! # Invariants
//!
//! * It takes no longer than until each server that should run has written, and never longer than
//!   one that runs can take.
//!
//! What this module deliberately doesn't know: what a server is good for.

use crate::failure::Failure;
use crate::volume::device::Image;
use crate::volume::exclusive::in_use::QuorumBlocks;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::{Slot, State, parse};
use outrider_core::format::super_block::Super;
use outrider_hal::Endpoint;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How often the blocks are read while one is awaited.
const LOOK: Duration = Duration::from_millis(50);

/// A server that the volume has a slot for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Voter {
    pub(crate) slot: Slot,
    /// Where it listens when it runs.
    pub(crate) at: Endpoint,
    pub(crate) standing: Standing,
}

/// What its block shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    /// It has never run.
    New,
    /// It was stopped in good order.
    Stopped,
    /// It runs.
    Runs,
    /// It ran, and has not written for longer than one that runs takes.
    Silent,
    /// Its block is damaged: what it says is unknown, and so nobody is elected.
    Damaged,
}

/// Watches the blocks of all servers but this one, which is known to run.
pub(crate) fn watch(
    image: &Image,
    volume: &Super,
    runs: Option<Slot>,
) -> Result<Vec<Voter>, Failure> {
    let began = Instant::now();
    let first = QuorumBlocks::read(image)?;
    // A server that runs writes once in half a lease. It may be late.
    let lease = Duration::from_millis(volume.fields().limits.lease_ms.get().into());
    let mut voters = Vec::new();
    for (slot, block) in first.iter() {
        let Some(at) = volume.voter(slot.number()) else { continue };
        let standing = match parse(block, &volume.volume(), QUORUM_BLKNO, slot) {
            _ if runs == Some(slot) => Standing::Runs,
            Ok(None) => Standing::New,
            Ok(Some(ballot)) if ballot.state == State::Stopped => Standing::Stopped,
            Ok(Some(_)) => Standing::Silent,
            // Whoever is in that slot may write it anew.
            Err(_) => Standing::Damaged,
        };
        voters.push(Voter { slot, at, standing });
    }
    let is_awaited = |voter: &Voter| matches!(voter.standing, Standing::Silent | Standing::Damaged);
    while voters.iter().any(is_awaited) && began.elapsed() < lease {
        sleep(LOOK);
        let now = QuorumBlocks::read(image)?;
        for ((slot, before), (_, after)) in first.iter().zip(now.iter()) {
            if before.0 != after.0
                && let Some(voter) = voters.iter_mut().find(|voter| voter.slot == slot)
            {
                voter.standing = Standing::Runs;
            }
        }
    }
    Ok(voters)
}
