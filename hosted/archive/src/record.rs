//! A file's record of its copy, and the archiver's other attributes of a file.
//!
//! # Invariants
//!
//! * A record is created once and never changed. Its name contains its version, so an agent that
//!   is late cannot replace the record of a newer version.
//! * A record is removed only when the file has a higher version.
//! * A mark names a version too. It says that a committed catalog has that version's record.

use crate::error::{Error, Result, unless_stale};
use crate::names::{CopyId, Hash};
use crate::volume::{BLOCK, Ino, Stat, Time, Volume};
use outrider_api::owner::{COPY_PREFIX, RELEASE_REQUEST};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Every file that has a record has this attribute, by which it is found.
pub(crate) const MARKER: &str = "scoutfs.hide.srch.archive";
/// The index of files that may be released, by the time of their mark.
pub(crate) const RELEASABLE: u8 = 250;
/// The index of files whose copy failed, by the time of the next attempt.
pub(crate) const RETRY: u8 = 251;
/// The file is part of an unfinished restore, so its deletion says nothing about its copy.
pub(crate) const RESTORING: &str = "scoutfs.hide.archive.restoring";
/// A number that tells a file of `restore --at` from the others that share its copy. It is not the
/// archiver's [own](is_own), so catalogs have it, and a rebuild or `restore --lost` passes it on.
pub(crate) const RESTORED: &str = "scoutfs.hide.restored";
/// The index of files that have been found without a good copy.
pub(crate) const BAD: u8 = 252;
pub(crate) const ACCESS_ACL: &str = "system.posix_acl_access";
pub(crate) const CAPABILITY: &str = "security.capability";
pub(crate) const DEFAULT_ACL: &str = "system.posix_acl_default";
/// What is wrong with a file that [is stranded](Attributes::is_stranded).
pub(crate) const STRANDED: &str =
    "it has offline data, but no record of a copy; see outrider archive restore --lost";
/// The most data in one object.
pub(crate) const WINDOW_BYTES_MAX: u64 = 16 << 20;

const PLAIN: &str = "scoutfs.hide.archive.";
const INDEXED: &str = "scoutfs.hide.indx.archive.";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Record {
    pub(crate) id: CopyId,
    pub(crate) version: u64,
    pub(crate) size: u64,
    pub(crate) mtime: Time,
    /// The size without the holes.
    pub(crate) bytes: u64,
    /// Whether an object lists the windows. Otherwise one window is the whole file.
    pub(crate) list: bool,
    /// The hash of that list, or of the only window.
    pub(crate) blake3: Hash,
    /// The rights to the file when it was copied. The records of version 0.2 lack them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) access: Option<Access>,
}

/// What decides the rights to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Access {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mode: u32,
    /// The hash of its access control list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) acl: Option<Hash>,
}

impl Access {
    pub(crate) fn read(volume: &dyn Volume, ino: Ino, stat: &Stat) -> Result<Access> {
        let acl = volume.xattr(ino, ACCESS_ACL.as_bytes())?.map(|acl| Hash::of(&acl));
        Ok(Access { uid: stat.uid, gid: stat.gid, mode: stat.mode, acl })
    }
}

impl Record {
    pub(crate) fn attribute(version: u64) -> String {
        format!("{COPY_PREFIX}{version}")
    }

    pub(crate) fn read(volume: &dyn Volume, ino: Ino, version: u64) -> Result<Option<Record>> {
        let name = Record::attribute(version);
        let Some(value) = volume.xattr(ino, name.as_bytes())? else { return Ok(None) };
        let record = serde_json::from_slice::<Record>(&value).ok();
        match record.filter(|record| record.version == version && record.is_valid()) {
            Some(record) => Ok(Some(record)),
            None => Err(Error::Refused(format!("its attribute {name} is corrupt"))),
        }
    }

    pub(crate) fn is_valid(&self) -> bool {
        let limit = i64::MAX.unsigned_abs();
        (1..=limit).contains(&self.size)
            && self.version <= limit
            && self.mtime.1 < 1_000_000_000
            && self.bytes <= self.size
            && self.access.is_none_or(|access| access.uid != u32::MAX && access.gid != u32::MAX)
            && (self.list || self.bytes == self.size && self.size <= WINDOW_BYTES_MAX)
    }
}

/// One object of a copy: the data of its ranges, one after the other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Window {
    /// Never empty.
    pub(crate) ranges: Vec<Range<u64>>,
    pub(crate) blake3: Hash,
}

impl Window {
    pub(crate) fn start(&self) -> u64 {
        self.ranges[0].start
    }

    pub(crate) fn bytes(&self) -> u64 {
        bytes_of(&self.ranges)
    }

    /// Its parts within these sorted ranges: the offset in the file, and the range in the object.
    pub(crate) fn pieces(&self, wanted: &[Range<u64>]) -> Vec<(u64, Range<usize>)> {
        let (mut pieces, mut at) = (Vec::new(), 0);
        for range in &self.ranges {
            for part in overlapping(wanted, range) {
                let (start, end) = (part.start.max(range.start), part.end.min(range.end));
                let within = |offset: u64| (at + offset - range.start) as usize;
                pieces.push((start, within(start)..within(end)));
            }
            at += range.end - range.start;
        }
        pieces
    }

    /// Whether the windows are in order, in whole blocks, and together hold the record's bytes.
    pub(crate) fn are_valid(windows: &[Window], record: &Record) -> bool {
        let mut end = 0;
        let is_next = |range: &Range<u64>| {
            std::mem::replace(&mut end, range.end) <= range.start
                && range.start < range.end
                && range.start.is_multiple_of(BLOCK)
                && (range.end == record.size
                    || range.end < record.size && range.end.is_multiple_of(BLOCK))
        };
        windows.iter().flat_map(|window| &window.ranges).all(is_next)
            && windows.iter().all(|window| (1..=WINDOW_BYTES_MAX).contains(&window.bytes()))
            && windows.iter().map(Window::bytes).sum::<u64>() == record.bytes
    }
}

pub(crate) fn bytes_of(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

/// Those of the sorted ranges that overlap another.
pub(crate) fn overlapping<'r>(sorted: &'r [Range<u64>], other: &Range<u64>) -> &'r [Range<u64>] {
    let rest = &sorted[sorted.partition_point(|range| range.end <= other.start)..];
    &rest[..rest.partition_point(|range| range.start < other.end)]
}

/// The parts of `within` outside the ranges, which are in order.
pub(crate) fn gaps<'r>(
    within: &Range<u64>,
    ranges: impl IntoIterator<Item = &'r Range<u64>>,
) -> Vec<Range<u64>> {
    let (mut gaps, mut at) = (Vec::new(), within.start);
    for range in ranges {
        gaps.push(at..range.start.min(within.end));
        at = at.max(range.end);
    }
    gaps.push(at..within.end);
    gaps.retain(|gap| !gap.is_empty());
    gaps
}

/// An entry in the index [`RELEASABLE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mark {
    pub(crate) version: u64,
    pub(crate) time_ms: u64,
}

impl Mark {
    pub(crate) fn attribute(self) -> String {
        format!("{INDEXED}v{}.{RELEASABLE}.{}", self.version, self.time_ms)
    }
}

/// Gives a file another place in the order of release.
pub(crate) fn move_mark(volume: &dyn Volume, ino: Ino, mark: Mark, time_ms: u64) -> Result<()> {
    if time_ms == mark.time_ms {
        return Ok(());
    }
    volume.create_xattr(ino, &Mark { time_ms, ..mark }.attribute(), &[])?;
    volume.remove_xattr(ino, &mark.attribute())
}

pub(crate) fn retry_attribute(time_ms: u64) -> String {
    format!("{INDEXED}retry.{RETRY}.{time_ms}")
}

/// Names a copy of a version that has no record yet.
pub(crate) fn partial_attribute(version: u64, id: CopyId) -> String {
    format!("{PLAIN}partial.{id}.{version}")
}

/// The entry of a version in the index [`BAD`].
pub(crate) fn bad_attribute(version: u64) -> String {
    format!("{INDEXED}bad.{BAD}.{version}")
}

/// Whether an attribute is the archiver's own.
pub(crate) fn is_own(name: &[u8]) -> bool {
    [MARKER, RELEASE_REQUEST].iter().any(|own| name == own.as_bytes())
        || [PLAIN, INDEXED].iter().any(|own| name.starts_with(own.as_bytes()))
}

/// The hidden attributes of an inode, sorted by their names.
#[derive(Debug, Default)]
pub(crate) struct Attributes {
    pub(crate) has_marker: bool,
    pub(crate) is_restoring: bool,
    /// The versions that have a record.
    pub(crate) records: Vec<u64>,
    /// The copies that are in progress, each with its version.
    pub(crate) partials: Vec<(u64, CopyId)>,
    pub(crate) marks: Vec<Mark>,
    pub(crate) retries: Vec<u64>,
    /// The versions whose copy is bad.
    pub(crate) bad: Vec<u64>,
    /// Those that are not the archiver's.
    pub(crate) others: Vec<Vec<u8>>,
}

impl Attributes {
    pub(crate) fn list(volume: &dyn Volume, ino: Ino) -> Result<Attributes> {
        let mut found = Attributes::default();
        for name in volume.hidden_xattr_names(ino)? {
            match is_own(&name) {
                // One that this version does not know is left alone.
                true => found.add(&String::from_utf8_lossy(&name)).unwrap_or(()),
                false => found.others.push(name),
            }
        }
        Ok(found)
    }

    fn add(&mut self, name: &str) -> Option<()> {
        self.has_marker |= name == MARKER;
        self.is_restoring |= name == RESTORING;
        let (stem, last) = name.rsplit_once('.')?;
        let last = last.parse().ok()?;
        if name == Record::attribute(last) {
            self.records.push(last);
        } else if name == retry_attribute(last) {
            self.retries.push(last);
        } else if name == bad_attribute(last) {
            self.bad.push(last);
        } else if let Some(id) = stem.strip_prefix(PLAIN).and_then(|it| it.strip_prefix("partial."))
        {
            self.partials.push((last, id.parse().ok()?));
        } else {
            let version = stem.strip_prefix(INDEXED)?.strip_prefix('v')?.split_once('.')?.0;
            self.marks.push(Mark { version: version.parse().ok()?, time_ms: last });
        }
        Some(())
    }

    /// The record of the highest version.
    pub(crate) fn newest(&self, volume: &dyn Volume, ino: Ino) -> Result<Option<Record>> {
        self.records.iter().max().map_or(Ok(None), |version| Record::read(volume, ino, *version))
    }

    /// The copies that a file names, also partial ones, each with its version.
    pub(crate) fn copies(volume: &dyn Volume, ino: Ino) -> Result<Vec<(u64, CopyId)>> {
        // A record is created before its partial copy is removed. One listing could miss both.
        let mut copies = Attributes::list(volume, ino)?.partials;
        for version in Attributes::list(volume, ino)?.records {
            copies.extend(Record::read(volume, ino, version)?.map(|record| (version, record.id)));
        }
        Ok(copies)
    }

    /// Whether a file exists, and has offline data but no record of its version.
    pub(crate) fn is_stranded(volume: &dyn Volume, ino: Ino) -> Result<bool> {
        let attempt = || {
            let stat = volume.stat(ino)?;
            Ok(stat.offline_blocks > 0
                && Record::read(volume, ino, stat.version)?.is_none()
                && volume.stat(ino)?.version == stat.version)
        };
        Ok(unless_stale(attempt())?.unwrap_or(false))
    }

    /// Removes the records and marks of versions below `version`, and the partial copies up to it.
    pub(crate) fn remove_older(&self, volume: &dyn Volume, ino: Ino, version: u64) -> Result<()> {
        let records = self.records.iter().filter(|old| **old < version);
        let marks = self.marks.iter().filter(|mark| mark.version < version);
        let names = records.map(|old| Record::attribute(*old));
        let bad = self.bad.iter().filter(|old| **old < version).map(|old| bad_attribute(*old));
        let partials = self.partials.iter().filter(|(old, _)| *old <= version);
        names
            .chain(partials.map(|(old, id)| partial_attribute(*old, *id)))
            .chain(bad)
            .chain(marks.map(|mark| mark.attribute()))
            .try_for_each(|name| volume.remove_xattr(ino, &name))
    }

    pub(crate) fn remove_retries(&self, volume: &dyn Volume, ino: Ino) -> Result<()> {
        self.retries.iter().try_for_each(|time| volume.remove_xattr(ino, &retry_attribute(*time)))
    }
}
