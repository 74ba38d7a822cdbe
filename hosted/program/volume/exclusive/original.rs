//! The proof that a server on this host serves other storage than a given device: the original of a
//! copy, or the reverse. Both have the same key, and hence the same slot locks.
//!
//! # Invariants
//!
//! * Silence is no proof: a slot's lock may be held by a paused server, or by another offline
//!   command, through another path to the same storage.
//! * The proof is two writes by this host to the slot's quorum block on the server's device,
//!   between two equal reads of that block on the given device. The second write shows that the
//!   first was flushed, and no page cache answers the second read.

use super::holders::{device_number, files_of_servers};
use crate::volume::device::DeviceReader;
use crate::volume::device::page_cache;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::{Slot, parse, seq_after};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::greeting::Machine;
use outrider_hosted::platform::clock::Polling;
use std::path::Path;
use std::time::Duration;

/// Poll interval for a write to the quorum block.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Whether this host's server of `slot` is seen to write to other storage than that of `path`.
/// Takes up to two leases. Whatever cannot be read proves nothing.
pub(super) fn serves_other_storage(path: &Path, volume: &Super, slot: Slot, here: Machine) -> bool {
    let blkno = slot.blkno(QUORUM_BLKNO);
    let read = || DeviceReader::open(path).and_then(|reader| reader.read(blkno)).ok();
    let Some(before) = read() else { return false };
    // The host id depends on the key, so only a holder of the same slot lock records it.
    let version = |device: &DeviceReader| {
        let block = device.read(blkno).ok()?;
        let record = parse(&block, &volume.volume(), QUORUM_BLKNO, slot).ok()??;
        ((record.host, record.boot) == (here.host, here.boot)).then_some(record.seq)
    };
    let files = files_of_servers().into_iter();
    let files = files.filter(|file| file.is_file() || device_number(file).is_some());
    let devices = files.filter_map(|file| DeviceReader::open(&file).ok());
    let served: Vec<_> = devices.filter_map(|device| Some((version(&device)?, device))).collect();
    let lease = Duration::from_millis(volume.fields().limits.lease_ms.get().into());
    let polling = Polling::start(lease * 2, POLL_INTERVAL);
    let is_written_twice = |(first, device): &(u64, DeviceReader)| {
        version(device).is_some_and(|now| now != *first && now != seq_after(*first))
    };
    while !served.is_empty() && polling.pause() {
        if served.iter().any(is_written_twice) {
            return page_cache::drop_all(path).is_empty()
                && read().is_some_and(|after| after.0 == before.0);
        }
    }
    false
}
