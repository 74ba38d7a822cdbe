//! Detection of running servers on any host, by watching their quorum blocks.
//!
//! # Invariants
//!
//! * A running server rewrites its block at least twice in the time for which it is watched.
//! * An unreadable block is no evidence, neither of a server nor of its absence.

use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use outrider_core::format::address::Address;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::{SLOTS, Slot, SlotRecord, State, parse};
use outrider_core::format::super_block::Super;
use outrider_core::format::{CommitNo, Term};
use outrider_core::quorum::slot_address;
use outrider_hal::Block;
use outrider_hosted::sys::log;
use outrider_hosted::sys::waiting::Waiting;
use std::time::Duration;

/// The quorum blocks of all slots, read at about the same time.
pub(crate) struct QuorumBlocks([Option<Box<Block>>; SLOTS]);

impl QuorumBlocks {
    /// Reads the blocks from the device.
    pub(crate) fn read(reader: &DeviceReader) -> Result<QuorumBlocks, Failure> {
        let blocks: Result<Vec<_>, _> =
            Slot::ALL.iter().map(|slot| reader.read(slot.blkno(QUORUM_BLKNO)).map(Some)).collect();
        Ok(QuorumBlocks(blocks?.try_into().expect("one block per slot")))
    }

    /// Like [`read`](Self::read), but an unreadable block is all zeros, and so counts as corrupt.
    pub(crate) fn read_or_zero(reader: &DeviceReader) -> QuorumBlocks {
        QuorumBlocks(Slot::ALL.map(|slot| reader.read(slot.blkno(QUORUM_BLKNO)).ok()))
    }

    /// The slots whose blocks could not be read.
    pub(crate) fn unreadable(&self) -> impl Iterator<Item = Slot> {
        Slot::ALL.into_iter().filter(|slot| self.0[slot.index()].is_none())
    }

    fn block(&self, slot: Slot) -> &Block {
        self.0[slot.index()].as_deref().unwrap_or(&Block::ZERO)
    }

    /// Each slot with its block.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Slot, &Block)> {
        Slot::ALL.into_iter().map(|slot| (slot, self.block(slot)))
    }

    /// The record of each slot whose block is valid and not blank.
    pub(crate) fn records(&self, volume: &Super) -> [Option<SlotRecord>; SLOTS] {
        let record = |slot: Slot| parse(self.block(slot), &volume.volume(), QUORUM_BLKNO, slot);
        Slot::ALL.map(|slot| record(slot).ok().flatten())
    }

    /// The last address of a slot.
    pub(crate) fn address(&self, volume: &Super, slot: Slot) -> Option<Address> {
        slot_address(volume, slot, self.records(volume)[slot.index()].as_ref())
    }

    /// The newest commit that any server has seen confirmed, with its term.
    pub(crate) fn confirmed(&self, volume: &Super) -> (Term, CommitNo) {
        let record = |(slot, block)| parse(block, &volume.volume(), QUORUM_BLKNO, slot).ok()?;
        self.iter().filter_map(record).map(|record| record.confirmed).max().unwrap_or_default()
    }

    /// Watches the blocks for two leases, unless all servers were shut down cleanly. Returns them
    /// as they are then, or the slot of a running server on any host.
    pub(crate) fn watch(self, reader: &DeviceReader, volume: &Super) -> Result<QuorumBlocks, Slot> {
        let _waiting = Waiting::on("two leases, to detect a running server");
        self.watch_with(|first| {
            std::thread::sleep(Duration::from_millis(u64::from(first.lease_ms(volume)) * 2));
            QuorumBlocks::read_or_zero(reader)
        })
    }

    /// Compares the first readable version of each block with what `read_later` returns.
    fn watch_with(
        mut self,
        mut read_later: impl FnMut(&QuorumBlocks) -> QuorumBlocks,
    ) -> Result<QuorumBlocks, Slot> {
        loop {
            let (later, mut is_watched) = (read_later(&self), true);
            for slot in Slot::ALL {
                match (&mut self.0[slot.index()], &later.0[slot.index()]) {
                    (Some(first), Some(later)) if first.0 != later.0 => return Err(slot),
                    (first @ None, Some(_)) => {
                        first.clone_from(&later.0[slot.index()]);
                        is_watched = false;
                    }
                    (Some(_) | None, _) => {}
                }
            }
            if is_watched {
                return Ok(later);
            }
        }
    }

    /// The longest lease of a server that may be running; 0 if all were shut down cleanly.
    fn lease_ms(&self, volume: &Super) -> u32 {
        let lease_ms = |(slot, block)| match parse(block, &volume.volume(), QUORUM_BLKNO, slot) {
            Ok(None) => 0,
            Ok(Some(record)) if record.state == State::Stopped => 0,
            Ok(Some(record)) => record.lease_ms,
            // A server in this slot would rewrite the block.
            Err(_) => volume.fields().limits.lease_ms.get(),
        };
        self.iter().map(lease_ms).max().unwrap_or(0)
    }

    /// The slot of a running server, for a command that only reads. Warns of unreadable blocks.
    pub(crate) fn running_server(self, reader: &DeviceReader, volume: &Super) -> Option<Slot> {
        let watched = self.watch(reader, volume);
        for slot in watched.iter().flat_map(QuorumBlocks::unreadable) {
            log::warn(&unreadable(reader, slot));
        }
        watched.err()
    }
}

/// Like [`QuorumBlocks::running_server`], but fails if a block is unreadable.
pub(crate) fn running_server(
    reader: &DeviceReader,
    volume: &Super,
) -> Result<Option<Slot>, Failure> {
    match QuorumBlocks::read(reader)?.watch(reader, volume).map(|it| it.unreadable().next()) {
        Ok(None) => Ok(None),
        Ok(Some(slot)) => Err(Failure::new(unreadable(reader, slot) + "; see the system log")),
        Err(slot) => Ok(Some(slot)),
    }
}

/// Describes an unreadable quorum block.
pub(super) fn unreadable(reader: &DeviceReader, slot: Slot) -> String {
    let name = reader.name();
    format!("the quorum block of slot {slot} of {name} is unreadable, so a server may be running")
}

#[cfg(test)]
mod tests {
    use super::{Block, QuorumBlocks, Slot};
    use outrider_hal::BLOCK_BYTES;

    /// Watches successive reads of slot 0, in which `None` fails. Returns whether the block counts
    /// as unreadable, or `None` if a server is seen. All reads must be used.
    fn watch(reads: &[Option<u8>]) -> Option<bool> {
        let mut reads = reads.iter().map(|byte| {
            let byte = |slot: Slot| if slot.index() == 0 { *byte } else { Some(0) };
            QuorumBlocks(Slot::ALL.map(|slot| Some(Box::new(Block([byte(slot)?; BLOCK_BYTES])))))
        });
        let watched = reads.next().unwrap().watch_with(|_| reads.next().unwrap());
        assert!(reads.next().is_none());
        watched.ok().map(|blocks| blocks.unreadable().next().is_some())
    }

    #[test]
    fn unreadable_block_is_no_evidence() {
        assert_eq!(watch(&[Some(1), Some(1)]), Some(false));
        assert_eq!(watch(&[Some(1), Some(2)]), None);
        assert_eq!(watch(&[None, None]), Some(true));
        assert_eq!(watch(&[Some(1), None]), Some(true));
        assert_eq!(watch(&[None, Some(1), Some(1)]), Some(false));
        assert_eq!(watch(&[None, Some(1), Some(2)]), None);
    }
}
