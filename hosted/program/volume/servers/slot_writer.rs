//! Writes to the quorum block of a slot whose server is not running.
//!
//! # Invariants
//!
//! * On a volume in use, a block is written only by a voter that has entered its slot as a server
//!   does.

use crate::failure::Failure;
use crate::volume::device::direct::DirectDevice;
use crate::volume::device::reservation::refused_write;
use crate::volume::device::{DeviceReader, carved, drive};
use crate::volume::exclusive::in_use::QuorumBlocks;
use outrider_core::format::address::Address;
use outrider_core::format::layout::{QUORUM_BLKNO, spare_blkno};
use outrider_core::format::quorum::{Published, SLOTS, Slot, SlotRecord, seq_after};
use outrider_core::format::super_block::Super;
use outrider_core::node::{More, OnDevice};
use outrider_core::quorum::{
    Config, Identity, Notice, Refusal, Role, Slots, Timing, Voter, VoterBlocks, slot_address,
};
use outrider_direct::{Device, Retrying};
use outrider_hal::{Block, BlockRequest, Clock, Completion};
use outrider_hosted::platform::clock::{BootClock, Polling};
use outrider_hosted::platform::disk::Access;
use outrider_hosted::sys::waiting::Waiting;
use std::path::Path;
use std::slice::from_ref;
use std::time::Duration;

/// Pause between two runs of a voter that has nothing to do.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for a voter whose I/O keeps failing. It exceeds the wait for a corrupt block.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(300);

/// Records the host names of the servers of a volume that is not in use. The super block has their
/// numbers.
pub(crate) fn record_names(path: &Path, given: &[Option<Address>; SLOTS]) -> Result<(), Failure> {
    let reader = DeviceReader::open_with_retries(path)?;
    let volume = reader.volume_to_use()?;
    let mut device = DirectDevice::open(path, &volume, Access::ReadWrite)?;
    let records = QuorumBlocks::read_or_zero(&reader).records(&volume);
    reader.check_all_read(Some(&volume))?;
    for (slot, (address, last)) in Slot::ALL.into_iter().zip(given.iter().zip(records)) {
        if address.is_none() || *address == slot_address(&volume, slot, last.as_ref()) {
            continue;
        }
        let (settings, address) = (*volume.settings(), *address);
        let published = Published {
            settings,
            device_blocks: None,
            features_known: 0,
            is_preemptible: false,
            address,
        };
        let record = SlotRecord {
            seq: seq_after(last.map_or(0, |last| last.seq)),
            config_gen: volume.generation(),
            published: Some(published),
            ..last.unwrap_or(SlotRecord::unused(slot, volume.fields().limits.lease_ms.get()))
        };
        let mut block = Box::new(Block::ZERO);
        record.emit(&mut block, &volume.volume(), QUORUM_BLKNO);
        let written = Retrying::new(&mut device).write(slot.blkno(QUORUM_BLKNO), from_ref(&block));
        device.interruption(path).map_or(Ok(()), Err)?;
        written.and_then(|()| device.flush()).map_err(|_| {
            Failure::new(format!(
                "cannot record the host names on {}, which is failing; see the system log, then \
                 set them with outrider tune -Q",
                reader.name()
            ))
        })?;
    }
    Ok(())
}

/// A voter that enters its slot and stops at once.
struct Visitor {
    voter: Voter<'static>,
    device_blocks: u64,
    end: Option<Notice>,
}

impl OnDevice<'static> for Visitor {
    fn step(&mut self) -> More {
        self.voter.set_device_size(self.device_blocks);
        if self.voter.role() != Role::Starting {
            self.voter.stop();
        }
        while let Some(notice) = self.voter.poll_notice(BootClock.now()) {
            if matches!(notice, Notice::Stopped(_) | Notice::Refused(_)) {
                self.end.get_or_insert(notice);
            }
        }
        More::No
    }

    fn poll_request(&mut self) -> Option<BlockRequest<'static>> {
        self.voter.poll_request(BootClock.now())
    }

    fn on_completed(&mut self, completion: Completion<'static>) {
        self.voter.handle_completion(BootClock.now(), completion);
    }
}

/// Marks the slot of a dead server as stopped. The caller holds the slot's locks.
pub(crate) fn release(
    path: &Path,
    volume: &Super,
    slot: Slot,
    identity: Identity,
) -> Result<Result<(), Refusal>, Failure> {
    let reader = DeviceReader::open_with_retries(path)?;
    let address = QuorumBlocks::read_or_zero(&reader).address(volume, slot);
    reader.check_up()?;
    // The settings of a root count only once a leader has confirmed it.
    let volume = volume.with_settings(None);
    let config = Config {
        volume: volume.volume(),
        base: QUORUM_BLKNO,
        spare: spare_blkno(volume.blocks()),
        slot,
        voters: Slots::of(&volume),
        config_gen: volume.generation(),
        timing: Timing::of_lease(volume.fields().limits.lease_ms.get()),
        tag_base: 0,
    };
    let voter = Voter::new(config, identity, carved(VoterBlocks::carve)?);
    let mut voter = voter.expect("a verified super block has valid times");
    voter.learn_settings(volume.settings());
    if let Some(address) = address {
        voter.set_address(address);
    }
    let mut visitor = Visitor { voter, device_blocks: reader.blocks(), end: None };
    let _waiting = Waiting::on(format!("slot {slot} to be free"));
    let polling = Polling::start(RELEASE_TIMEOUT, POLL_INTERVAL);
    loop {
        drive(&mut visitor, path, Access::ReadWrite, |_| {})?;
        match visitor.end {
            Some(Notice::Stopped(Ok(()))) => return Ok(Ok(())),
            Some(Notice::Refused(refusal)) => return Ok(Err(refusal)),
            None if polling.pause() => {}
            Some(_) | None => {
                return Err(refused_write(
                    path,
                    format!(
                        "cannot write the quorum block of slot {slot} of {}; see the system log, \
                         then repeat the command",
                        reader.name()
                    ),
                ));
            }
        }
    }
}
