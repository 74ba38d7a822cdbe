//! A volume's [list of bad data](outrider_core::format::bad_data). Commands read it from the
//! device, and change it through the leader.
//!
//! # Invariants
//!
//! * An entry is removed only as it was read before its file was verified. So no report that
//!   arrives meanwhile is lost.
//! * The [heirs](Heir) of an entry are recorded before it is removed, unless the operator accepts
//!   them.

use super::bad_blocks::{send_report, with_leader};
use super::checksums::{Files, Found};
use super::pin::RootPin;
use crate::failure::Failure;
use crate::volume::metadata::files_with_bad_blocks::{self, Heir};
use crate::volume::metadata::lookups::Lookups;
use crate::volume::metadata::reader::Volume;
use outrider_api::checksums::ChecksumAction;
use outrider_api::{BLOCK_BYTES, Error, Extent, ExtentKind, Ino};
use outrider_core::format::BlockNo;
use outrider_core::format::admin_block::AdminState;
use outrider_core::format::bad_data::{BadRange, BadRanges, Fault};
use outrider_core::format::key::FileBlock;
use outrider_core::format::snapshots::SnapshotState;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::ClientRequest;
use outrider_hosted::platform::clock::Polling;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The longest wait for a commit that has the changes which a mount has shown.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(15);
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(250);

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

/// Whether an heir is the entry's own file, with the blocks in the same place.
fn is_listed_by(entry: &BadRange, Heir { range, .. }: &Heir) -> bool {
    entry.ino == range.ino && entry.is_mapped_by(range.first, range.blkno, range.blocks.into())
}

/// Why a listed file may be bad although it has passed its verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Doubt {
    /// It still has doubtful blocks, which mounts withhold.
    Withheld,
    /// A corrupt range has lost its checksum, so its repair cannot be verified.
    LostChecksum,
}

/// The list of a device, as it was when it was opened.
pub(crate) struct BadData {
    path: PathBuf,
    volume: Volume,
    pub(crate) entries: Entries,
}

impl BadData {
    pub(crate) fn open(path: &Path) -> Result<BadData, Failure> {
        let volume = Volume::open(path)?;
        Ok(BadData { entries: entries(&volume.admin_state()?), path: path.to_owned(), volume })
    }

    /// Removes the entries of files that a mount has shown to be sound or deleted, and lists the
    /// other files that still have their bad blocks. This reads all items of the volume.
    pub(crate) fn release(&self, inos: &[Ino]) -> Result<(), Failure> {
        let mut entries = self.entries_of(inos);
        let mut heirs = self.await_heirs(&entries)?;

        // The device contradicts the mount, which may hide the file's snapshot.
        let is_still_bad = |entry: &&BadRange| heirs.iter().any(|heir| is_listed_by(entry, heir));
        let still_bad = Vec::from_iter(entries.iter().filter(is_still_bad).map(|entry| entry.ino));
        entries.retain(|entry| !still_bad.contains(&entry.ino));
        heirs.retain(|heir| entries.contains(&heir.origin));

        self.replace(entries, &heirs)
    }

    /// Removes these files from the list, whatever their data is. `shown` are the heirs that a
    /// report has. The other heirs of the same entries stay listed.
    pub(crate) fn accept(&self, inos: &[Ino], shown: &[Heir]) -> Result<(), Failure> {
        let (accepted, mut others): (Vec<Heir>, Vec<Heir>) =
            shown.iter().partition(|heir| inos.contains(&heir.range.ino));

        let mut entries = self.entries_of(inos);
        for heir in accepted {
            if !entries.contains(&heir.origin) {
                entries.push(heir.origin);
            }
        }

        others.retain(|heir| entries.contains(&heir.origin));
        self.replace(entries, &others)
    }

    /// Removes the entries of these files, without regard to their heirs.
    pub(crate) fn forget(&self, inos: &[Ino]) -> Result<(), Failure> {
        self.remove(&self.entries_of(inos))
    }

    fn entries_of(&self, inos: &[Ino]) -> Vec<BadRange> {
        inos.iter().filter_map(|ino| self.entries.get(ino)).flatten().copied().collect()
    }

    /// The heirs of entries whose own files are sound or deleted. The change that has made them so
    /// may be uncommitted, together with a new clone. So this waits while the device has them bad.
    fn await_heirs(&self, entries: &[BadRange]) -> Result<Vec<Heir>, Failure> {
        if entries.is_empty() {
            return Ok(Vec::new());
        }

        let polling = Polling::start(COMMIT_TIMEOUT, COMMIT_POLL_INTERVAL);
        let is_own = |heir: &Heir| entries.iter().any(|entry| is_listed_by(entry, heir));
        loop {
            let found = self.search(entries);
            if found.as_ref().is_ok_and(|heirs| !heirs.iter().any(is_own)) || !polling.pause() {
                return found.map_err(|Failure { what, .. }| {
                    Failure::new(format!("cannot find the files that share bad blocks: {what}"))
                });
            }
        }
    }

    fn search(&self, entries: &[BadRange]) -> Result<Vec<Heir>, Failure> {
        let _pin = RootPin::begin(&self.volume.device, &self.volume.super_block);
        let lookups = Lookups::open(&self.path, None)?;
        let root = lookups.volume.newest_root()?;

        // Such a snapshot already holds blocks, but has no manifest to search.
        let snapshots = lookups.volume.snapshots(&root)?;
        if snapshots.iter().any(|snapshot| snapshot.state == SnapshotState::Creating) {
            return Err(Failure::new("a snapshot is being created; try again later"));
        }
        files_with_bad_blocks::search(&lookups, &root, entries)
    }

    /// Replaces entries with those for their heirs.
    fn replace(&self, entries: Vec<BadRange>, heirs: &[Heir]) -> Result<(), Failure> {
        let mut ranges: BadRanges = BadRanges::default();
        for Heir { range, origin } in heirs {
            assert!(entries.contains(origin), "an heir replaces one of the entries");
            ranges.insert(*range);

            // The heir may also have the ranges of that file which have found no room.
            let mut of_origin = self.entries.get(&origin.ino).into_iter().flatten();
            if let Some(more) = of_origin.find(|entry| entry.fault == Fault::More) {
                ranges.insert(BadRange { ino: range.ino, ..*more });
            }
        }

        // Entries without heirs go first, which makes room.
        let has_heirs = |entry: &BadRange| heirs.iter().any(|heir| heir.origin == *entry);
        let (inherited, ended): (Vec<_>, Vec<_>) = entries.into_iter().partition(has_heirs);
        self.remove(&ended)?;
        self.record(ranges.all())?;
        self.remove(&inherited)
    }

    fn remove(&self, ranges: &[BadRange]) -> Result<(), Failure> {
        self.send(&Vec::from_iter(ranges.iter().map(|range| ClientRequest::ForgetBadData(*range))))
    }

    pub(crate) fn record(&self, ranges: &[BadRange]) -> Result<(), Failure> {
        self.send(&Vec::from_iter(ranges.iter().map(|range| ClientRequest::RecordBadData(*range))))
    }

    fn send(&self, requests: &[ClientRequest<'_>]) -> Result<(), Failure> {
        if requests.is_empty() {
            return Ok(());
        }
        let sent = with_leader(&self.volume.device, &self.volume.super_block, |connection| {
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

    /// Verifies a listed file. That includes its listed ranges that have no checksums.
    pub(crate) fn verify(
        &self,
        files: &Files,
        ino: Ino,
        found: &mut Found,
    ) -> Result<Option<Doubt>, Error> {
        // The blocks of a deleted file are freed a little later.
        if files.volume.stat(ino)?.nlink == 0 {
            return Err(Error::Stale);
        }

        files.verify(ino, found)?;
        if !found.is_sound() {
            return Ok(None);
        }
        let (entries, extents) = (&self.entries[&ino], files.volume.extents(ino)?);
        let state = files.volume.checksums(ino, 0..0, ChecksumAction::Show)?;
        let has_more = entries.iter().any(|entry| entry.fault == Fault::More);
        let mapped = entries.iter().flat_map(|entry| {
            let ranges = ranges_of(ino, &extents, bytes(entry), entry.fault);
            ranges.filter(|it| entry.is_mapped_by(it.first, it.blkno, it.blocks.into()))
        });
        let (doubtful, others): (Vec<_>, Vec<_>) =
            mapped.partition(|range| range.fault == Fault::Doubtful);
        let (corrupt, mut to_read): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|range| range.fault == Fault::Corrupt);
        // Checksums that are off without an operator's exclusion were dropped, not repaired.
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
        let has_lost_checksum = !state.is_excluded && corrupt.iter().any(is_unprotected);
        Ok(match found.is_sound() {
            true if !doubtful.is_empty() => Some(Doubt::Withheld),
            true if has_lost_checksum => Some(Doubt::LostChecksum),
            _ => None,
        })
    }
}
