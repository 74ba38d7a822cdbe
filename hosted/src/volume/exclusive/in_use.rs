//! Detection of running servers on any host, by watching their quorum blocks.
//!
//! # Invariants
//!
//! * A running server rewrites its block at least twice in the time for which it is watched.

use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use outrider_core::format::address::Address;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::{SLOTS, Slot, SlotRecord, State, parse};
use outrider_core::format::super_block::Super;
use outrider_core::format::{CommitNo, Term};
use outrider_core::quorum::{ManualFence, slot_address};
use outrider_hal::Block;
use outrider_hosted::sys::host::legacy_host_id;
use std::time::Duration;

/// The quorum blocks of all slots, read at about the same time.
pub(crate) struct QuorumBlocks([Box<Block>; SLOTS]);

impl QuorumBlocks {
    /// Reads the blocks from the device.
    pub(crate) fn read(reader: &DeviceReader) -> Result<QuorumBlocks, Failure> {
        let blocks: Result<Vec<_>, _> =
            Slot::ALL.iter().map(|slot| reader.read(slot.blkno(QUORUM_BLKNO))).collect();
        Ok(QuorumBlocks(blocks?.try_into().expect("one block per slot")))
    }

    /// Like [`read`](Self::read), but an unreadable block is all zeros, and so counts as corrupt.
    pub(crate) fn read_or_zero(reader: &DeviceReader) -> QuorumBlocks {
        let read = |slot: Slot| reader.read(slot.blkno(QUORUM_BLKNO));
        QuorumBlocks(Slot::ALL.map(|slot| read(slot).unwrap_or_else(|_| Box::new(Block::ZERO))))
    }

    /// Each slot with its block.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Slot, &Block)> {
        Slot::ALL.into_iter().zip(self.0.iter().map(Box::as_ref))
    }

    /// The record of each slot whose block is valid and not blank.
    pub(crate) fn records(&self, volume: &Super) -> [Option<SlotRecord>; SLOTS] {
        let record =
            |slot: Slot| parse(&self.0[slot.index()], &volume.volume(), QUORUM_BLKNO, slot);
        Slot::ALL.map(|slot| record(slot).ok().flatten())
    }

    /// The last address of a slot.
    pub(crate) fn address(&self, volume: &Super, slot: Slot) -> Option<Address> {
        slot_address(volume, slot, self.records(volume)[slot.index()].as_ref())
    }

    /// The slot's last server, if it ran on this host under the host ID of version 0.1. The caller
    /// holds the slot lock, which proves that this server has exited, so no manual fence is needed.
    pub(crate) fn exited_here(&self, volume: &Super, slot: Slot) -> Option<ManualFence> {
        let (_, block) = self.iter().find(|(at, _)| *at == slot)?;
        let last = parse(block, &volume.volume(), QUORUM_BLKNO, slot).ok()??;
        (Some(last.host) == legacy_host_id(volume))
            .then_some(ManualFence::Incarnation(last.incarnation))
    }

    /// The newest commit that any server has seen confirmed, with its term.
    pub(crate) fn confirmed(&self, volume: &Super) -> (Term, CommitNo) {
        let record = |(slot, block)| parse(block, &volume.volume(), QUORUM_BLKNO, slot).ok()?;
        self.iter().filter_map(record).map(|record| record.confirmed).max().unwrap_or_default()
    }

    /// Waits for two leases and rereads the blocks. Returns a slot whose block changed, if any.
    pub(crate) fn writer(&self, reader: &DeviceReader, lease_ms: u32) -> Option<Slot> {
        std::thread::sleep(Duration::from_millis(u64::from(lease_ms) * 2));
        let after = QuorumBlocks::read_or_zero(reader);
        let mut pairs = self.iter().zip(after.iter());
        pairs.find(|((_, before), (_, after))| before.0 != after.0).map(|((slot, _), _)| slot)
    }

    /// The slot of a running server on any host, if there is one. Takes two leases, unless all
    /// servers were shut down cleanly.
    pub(crate) fn running_server(&self, reader: &DeviceReader, volume: &Super) -> Option<Slot> {
        let usual = volume.fields().limits.lease_ms.get();
        let lease_ms = |(slot, block)| match parse(block, &volume.volume(), QUORUM_BLKNO, slot) {
            Ok(None) => None,
            Ok(Some(record)) if record.state == State::Stopped => None,
            Ok(Some(record)) => Some(record.lease_ms),
            // A server in this slot would rewrite the block.
            Err(_) => Some(usual),
        };
        self.writer(reader, self.iter().filter_map(lease_ms).max()?)
    }
}

/// Like [`QuorumBlocks::running_server`], but fails if a block is unreadable.
pub(crate) fn running_server(
    reader: &DeviceReader,
    volume: &Super,
) -> Result<Option<Slot>, Failure> {
    Ok(QuorumBlocks::read(reader)?.running_server(reader, volume))
}
