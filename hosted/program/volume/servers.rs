//! The state of a volume's servers, found by watching their quorum blocks.
//!
//! # Invariants
//!
//! * The watch ends once every server that should be running has written, or after one lease.

pub(crate) mod address;
pub(crate) mod slot_writer;

use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::exclusive::in_use::QuorumBlocks;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::{Incarnation, Slot, State, parse};
use outrider_core::format::super_block::Super;
use outrider_core::quorum::Slots;
use outrider_hal::Endpoint;
use outrider_hosted::platform::clock::Polling;
use std::net::Ipv6Addr;
use std::time::Duration;

/// Poll interval for the quorum blocks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Stands for an address that was lost with its quorum block.
const UNKNOWN: Endpoint = Endpoint { addr: Ipv6Addr::UNSPECIFIED, port: 0 };

/// A configured server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ServerSlot {
    pub(crate) slot: Slot,
    /// Its listening address.
    pub(crate) at: Endpoint,
    pub(crate) state: SlotState,
    /// The volume features that its last server has published as supported.
    pub(crate) features_known: Option<u64>,
}

/// A server's state, according to its quorum block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SlotState {
    /// It has never run.
    New,
    /// It was shut down cleanly.
    Stopped,
    /// It is running.
    Running,
    /// It has stopped writing its block, without a clean shutdown.
    Down,
    /// Its block is corrupt, which prevents elections.
    Corrupt,
}

/// Watches the blocks of all servers except `runs`, which is known to be running.
pub(crate) fn watch(
    reader: &DeviceReader,
    volume: &Super,
    runs: Option<Slot>,
) -> Result<Vec<ServerSlot>, Failure> {
    watch_slots(reader, volume, Slots::of(volume), runs)
}

/// Like [`watch`], for slots that need not be those of the volume's servers.
pub(crate) fn watch_slots(
    reader: &DeviceReader,
    volume: &Super,
    slots: Slots,
    runs: Option<Slot>,
) -> Result<Vec<ServerSlot>, Failure> {
    watch_for(reader, volume, slots, runs, watch_time(volume))
}

/// A running server writes every half lease; a whole lease allows for delays.
pub(crate) fn watch_time(volume: &Super) -> Duration {
    Duration::from_millis(volume.fields().limits.lease_ms.get().into())
}

/// Like [`watch_slots`]. With less than [`watch_time`], a running server may appear to be down.
pub(crate) fn watch_for(
    reader: &DeviceReader,
    volume: &Super,
    slots: Slots,
    runs: Option<Slot>,
    time: Duration,
) -> Result<Vec<ServerSlot>, Failure> {
    let first = QuorumBlocks::read(reader)?;
    let polling = Polling::start(time, POLL_INTERVAL);
    let mut voters = Vec::new();
    for (slot, block) in first.iter().filter(|(slot, _)| slots.contains(*slot)) {
        let at = first.address(volume, slot).map_or(UNKNOWN, |address| address.endpoint);
        let record = parse(block, &volume.volume(), QUORUM_BLKNO, slot);
        let published = record.ok().flatten().and_then(|record| record.published);
        let features_known = published.map(|published| published.features_known);

        let state = match record {
            _ if runs == Some(slot) => SlotState::Running,
            Ok(None) => SlotState::New,
            Ok(Some(record)) if record.incarnation == Incarnation::default() => SlotState::New,
            Ok(Some(record)) if record.state == State::Stopped => SlotState::Stopped,
            Ok(Some(_)) => SlotState::Down,
            // A running server may still rewrite it.
            Err(_) => SlotState::Corrupt,
        };
        voters.push(ServerSlot { slot, at, state, features_known });
    }
    let is_awaited =
        |voter: &ServerSlot| matches!(voter.state, SlotState::Down | SlotState::Corrupt);
    while voters.iter().any(is_awaited) && polling.pause() {
        let now = QuorumBlocks::read(reader)?;
        for ((slot, before), (_, after)) in first.iter().zip(now.iter()) {
            if before.0 != after.0
                && let Some(voter) = voters.iter_mut().find(|voter| voter.slot == slot)
            {
                voter.state = SlotState::Running;
            }
        }
    }
    Ok(voters)
}
