//! A volume's [list of bad data](outrider_core::format::bad_data). Commands read it from the
//! device, and change it through the leader.
//!
//! # Invariants
//!
//! * An entry is removed only as it was read before its file was verified. So no report that
//!   arrives meanwhile is lost.

use super::bad_blocks::{send_report, with_leader};
use super::checksums::{Files, Found};
use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::reader::Volume;
use outrider_api::checksums::ChecksumAction;
use outrider_api::{BLOCK_BYTES, Error, Extent, ExtentKind, Ino};
use outrider_core::format::BlockNo;
use outrider_core::format::admin_block::AdminState;
use outrider_core::format::bad_data::{BadRange, BadRanges, Fault};
use outrider_core::format::key::FileBlock;
use outrider_core::format::wire::message::ClientRequest;
use outrider_core::format::wire::{ErrorCode, Kind};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

/// The entries of each inode. Inode 0 stands for the files that found no room.
pub(crate) type Entries = BTreeMap<Ino, Vec<BadRange>>;

/// The list in this version of the admin block.
pub(crate) fn entries(state: &AdminState) -> Entries {
    let mut entries = Entries::new();
    state.ranges.all().iter().for_each(|range| entries.entry(range.ino).or_default().push(*range));
    entries
}

/// The bytes of a range in its file.
pub(crate) fn bytes(range: &BadRange) -> Range<u64> {
    range.first.0 * BLOCK_BYTES..range.end().saturating_mul(BLOCK_BYTES)
}

/// The blocks of data that a file with these extents has among these bytes.
fn ranges_of(
    ino: Ino,
    extents: &[Extent],
    bytes: Range<u64>,
    fault: Fault,
) -> impl Iterator<Item = BadRange> {
    extents.iter().filter(|it| it.kind == ExtentKind::Online).filter_map(move |it| {
        let first = it.block.max(bytes.start / BLOCK_BYTES);
        let end = (it.block + it.blocks).min(bytes.end.div_ceil(BLOCK_BYTES));
        let blocks = u32::try_from(end.checked_sub(first)?).ok().filter(|blocks| *blocks > 0)?;
        let blkno = BlockNo(it.device_block? + first - it.block);
        Some(BadRange { ino, first: FileBlock(first), blkno, blocks, fault })
    })
}

/// Adds what was found in a file to the ranges that are to be recorded.
pub(crate) fn collect(all: &mut BadRanges, ino: Ino, extents: &[Extent], found: &Found) {
    for (fault, list) in [(Fault::Corrupt, &found.corrupt), (Fault::Unreadable, &found.unreadable)]
    {
        let ranges = list.iter().flat_map(|bytes| ranges_of(ino, extents, bytes.clone(), fault));
        ranges.for_each(|range| _ = all.insert(range));
    }
}

/// The list of a device, as it was when it was opened.
pub(crate) struct BadData {
    volume: Volume,
    pub(crate) entries: Entries,
}

impl BadData {
    pub(crate) fn open(device: &Path) -> Result<BadData, Failure> {
        let device = DeviceReader::open(device)?;
        let volume = Volume { super_block: device.volume()?, device };
        Ok(BadData { entries: entries(&volume.admin_state()?), volume })
    }

    /// Removes the entries of these files.
    pub(crate) fn forget(&self, inos: &[Ino]) -> Result<(), Failure> {
        let ranges = inos.iter().filter_map(|ino| self.entries.get(ino)).flatten();
        self.send(&Vec::from_iter(ranges.map(|range| ClientRequest::ForgetBadData(*range))))
    }

    pub(crate) fn record(&self, ranges: &[BadRange]) -> Result<(), Failure> {
        self.send(&Vec::from_iter(ranges.iter().map(|range| ClientRequest::RecordBadData(*range))))
    }

    fn send(&self, requests: &[ClientRequest<'_>]) -> Result<(), Failure> {
        if requests.is_empty() {
            return Ok(());
        }
        let sent = with_leader(&self.volume.device, &self.volume.super_block, |connection| {
            if !connection.knows(Kind::RecordBadData) {
                return Err("the leader's version keeps none; upgrade the servers".to_owned());
            }
            requests.iter().try_for_each(|request| {
                send_report(connection, request, |_| Some(()))?.map_err(|error| match error {
                    ErrorCode::Busy => "the volume is frozen or busy; try again later".to_owned(),
                    error => format!("{error}; check the device, and the leader's path to it"),
                })
            })
        });
        let name = self.volume.device.name();
        sent.map_err(|why| {
            Failure::new(format!("cannot change the list of bad data of {name}: {why}"))
        })
    }

    /// Verifies a listed file. That includes its listed ranges that have no checksums. Returns
    /// whether a corrupt range has lost its checksum, so that its repair cannot be verified.
    pub(crate) fn verify(&self, files: &Files, ino: Ino, found: &mut Found) -> Result<bool, Error> {
        files.verify(ino, found)?;
        if !found.is_sound() {
            return Ok(false);
        }
        let (entries, extents) = (&self.entries[&ino], files.volume.extents(ino)?);
        let state = files.volume.checksums(ino, 0..0, ChecksumAction::Show)?;
        let has_more = entries.iter().any(|entry| entry.fault == Fault::More);
        let mapped = entries.iter().flat_map(|entry| {
            let ranges = ranges_of(ino, &extents, bytes(entry), entry.fault);
            ranges.filter(|it| entry.is_mapped_by(it.first, it.blkno, it.blocks.into()))
        });
        let (corrupt, mut to_read): (Vec<_>, Vec<_>) =
            mapped.partition(|it| it.fault == Fault::Corrupt);
        // Version 0.4 turns a file's checksums off by itself, which repairs nothing.
        if !state.is_on && !state.is_excluded {
            found.corrupt.extend(corrupt.iter().map(bytes));
        }
        if has_more && entries.iter().any(|entry| entry.fault == Fault::Unreadable) {
            to_read = ranges_of(ino, &extents, 0..state.size, Fault::Unreadable).collect();
        }
        for range in to_read {
            let is_bad = |skip: &u64| self.volume.device.read(range.blkno.plus(*skip)).is_err();
            let bad =
                (0..range.blocks.into()).find(is_bad).map(|it| (range.first.0 + it) * BLOCK_BYTES);
            found.unreadable.extend(bad.map(|at| at..at + BLOCK_BYTES));
        }
        let is_unprotected = |range| files.is_protected(ino, bytes(range)) != Ok(true);
        Ok(found.is_sound() && !state.is_excluded && corrupt.iter().any(is_unprotected))
    }
}
