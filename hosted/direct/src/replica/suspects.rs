//! The bad data that a replica finds on its source.
//!
//! A replica reads blocks that no program may touch for months, so it is often the first to see
//! that one has gone bad. It names those *suspects* to the source. But the replica's host is not
//! trusted with the source's health, so the source reads them itself.
//!
//! # Invariants
//!
//! * A block is confirmed only if the snapshot has it in that place of that file, and it is
//!   unreadable or fails its checksum.

use super::checksums::{Batch, Checksums};
use super::disk::Disk;
use super::error::Error;
use super::host::Host;
use super::items::{Items, Mapped};
use super::remote::Remote;
use crate::read::device::{Device, read_each, read_one};
use outrider_core::format::bad_data::{BadRange, BadRanges, Fault};
use outrider_core::format::key::FileBlock;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::super_block::Super;
use outrider_core::mutant;

/// The most blocks that the source reads of one range. A scrub finds any others.
const RANGE_BLOCKS_MAX: u32 = 64;

/// Names these blocks of a snapshot to the source. Returns whether it has listed the bad ones.
pub(super) fn tell_source(
    remote: &mut Remote<'_>,
    snapshot: &Snapshot,
    suspects: &[Mapped],
    host: &mut dyn Host,
) -> Result<bool, Error> {
    mutant!(SourceNotTold => return Ok(false));
    let mut ranges = <BadRanges>::default();
    for mapped in suspects {
        ranges.insert(mapped.as_bad(Fault::Corrupt));
    }
    if ranges.all().is_empty() || !remote.takes_reports() {
        return Ok(false);
    }

    match remote.suspect(snapshot.era, ranges.all()) {
        Err(Error::Refused(why)) => {
            host.warn(&format!("the source has not listed its bad data: {why}"));
            Ok(false)
        }
        told => told.map(|()| true),
    }
}

/// Reads the suspects of a snapshot from the source's device, and returns those that are bad.
pub(super) fn confirm(
    device: &mut dyn Device,
    volume: &Super,
    snapshot: &Snapshot,
    suspects: &[BadRange],
) -> Result<BadRanges, Error> {
    let disk = Disk::new(device);
    let items = Items::new(disk.clone(), volume);
    let manifest = items.manifest(Some(snapshot))?;

    let fault_of = |block: &BadRange| -> Result<Option<Fault>, Error> {
        mutant!(SourceTrustsReplica => return Ok(Some(Fault::Corrupt)));
        if !items.maps(&manifest, block)? {
            return Ok(None);
        }
        if read_one(&mut disk.clone(), block.blkno).is_err() {
            return Ok(Some(Fault::Unreadable));
        }

        let mut checksums = Checksums::new(&items, &manifest);
        let Some(file) = checksums.file(block.ino)? else { return Ok(None) };
        let mut batch = Batch::default();
        checksums.add(file, &mut file.units(&(block.first.0..block.end())), &mut batch)?;
        batch.verify(&mut |start, blocks| drop(read_each(&mut disk.clone(), start, blocks)));
        Ok((batch.len() > 0).then_some(Fault::Corrupt))
    };

    let mut confirmed = BadRanges::default();
    for range in suspects {
        for offset in (0..range.blocks.min(RANGE_BLOCKS_MAX)).map(u64::from) {
            let first = FileBlock(range.first.0 + offset);
            let block = BadRange { first, blkno: range.blkno.plus(offset), blocks: 1, ..*range };
            if first <= FileBlock::MAX
                && let Some(fault) = fault_of(&block)?
            {
                confirmed.insert(BadRange { fault, ..block });
            }
        }
    }
    Ok(confirmed)
}
