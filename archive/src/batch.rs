//! The inodes of the next catalog, as read from the volume.
//!
//! # Invariants
//!
//! * An inode has one line, and a later reading replaces an earlier one.
//! * The directories above each inode are in the batch too, or in `unreadable`.

use crate::catalog::Entry;
use crate::context::Context;
use crate::error::{Error, Result, unless_stale};
use crate::names::Text;
use crate::record::{Attributes, Mark};
use crate::volume::{Ino, LOCK_FILE, Position, ROOT};
use rustix::fs::FileType;
use std::collections::{BTreeMap, BTreeSet};

/// The feeds stop adding to a batch that has this many bytes of names and attributes.
const BYTES_ENOUGH: usize = 16 << 20;

#[derive(Debug)]
pub(crate) struct Line {
    pub(crate) entry: Entry,
    /// If its copied version is online but has no mark: the marks of other versions.
    pub(crate) unmarked: Option<Vec<Mark>>,
    /// If it has data without a copy, and no retry is scheduled: its place in the data feed.
    pub(crate) uncopied: Option<Position>,
    order: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Batch {
    lines: BTreeMap<Ino, Line>,
    pub(crate) unreadable: BTreeSet<Ino>,
    readings: usize,
    bytes: usize,
}

impl Batch {
    pub(crate) fn is_large(&self) -> bool {
        self.bytes >= BYTES_ENOUGH
    }

    /// In the order of reading.
    pub(crate) fn lines(&self) -> Vec<&Line> {
        let mut lines: Vec<&Line> = self.lines.values().collect();
        lines.sort_by_key(|line| line.order);
        lines
    }

    pub(crate) fn add_if_absent(&mut self, cx: &Context<'_>, now_ms: u64, ino: Ino) -> Result<()> {
        match self.lines.contains_key(&ino) {
            true => Ok(()),
            false => self.add(cx, now_ms, ino),
        }
    }

    /// Reads an inode, and those of its ancestors that the batch lacks.
    pub(crate) fn add(&mut self, cx: &Context<'_>, now_ms: u64, ino: Ino) -> Result<()> {
        let mut wanted = vec![ino];
        while let Some(ino) = wanted.pop() {
            self.readings += 1;
            match unless_stale(describe(cx, ino, self.readings)).map(Option::flatten) {
                Ok(Some(line)) => {
                    let Entry { links, xattrs, target, .. } = &line.entry;
                    self.bytes += target.0.len()
                        + links.iter().map(|(_, name)| name.0.len()).sum::<usize>()
                        + xattrs.iter().map(|(_, value)| value.0.len()).sum::<usize>();
                    let parents: BTreeSet<Ino> = links.iter().map(|(parent, _)| *parent).collect();
                    self.lines.insert(ino, line);
                    wanted.extend(parents.iter().filter(|dir| !self.lines.contains_key(dir)));
                }
                Ok(None) => drop(self.lines.remove(&ino)),
                Err(error) => {
                    // The fault is the inode's only if the mount works.
                    cx.volume.sync()?;
                    cx.report().add_problem(now_ms, ino, &error);
                    self.unreadable.insert(ino);
                }
            }
        }
        Ok(())
    }
}

/// `None` if the inode has no name.
fn describe(cx: &Context<'_>, ino: Ino, order: usize) -> Result<Option<Line>> {
    let volume = cx.volume;
    if ino == volume.lock_file() {
        return Ok(None);
    }
    let stat = volume.stat(ino)?;
    let mut links = if ino == ROOT { Vec::new() } else { volume.links(ino)? };
    links.retain(|(parent, name)| *parent != ROOT || name != LOCK_FILE.as_bytes());
    if ino != ROOT && links.is_empty() {
        return Ok(None);
    }
    if stat.kind() == FileType::Directory {
        // A rename during the listing can show both names.
        links.truncate(1);
    }
    let mut attributes = Attributes::list(volume, ino)?;
    let has_data = stat.kind() == FileType::RegularFile && stat.size > 0;
    let mut copy = if has_data { attributes.newest(volume, ino)? } else { None };
    while has_data && copy.is_none() && !attributes.records.is_empty() {
        // A newer copy has just replaced that record.
        attributes = Attributes::list(volume, ino)?;
        copy = attributes.newest(volume, ino)?;
    }
    let mut xattrs = Vec::new();
    for name in attributes.others {
        xattrs.extend(volume.xattr(ino, &name)?.map(|value| (Text(name), Text(value))));
    }
    let is_current = copy.as_ref().is_some_and(|copy| copy.version >= stat.version);
    let is_marked = attributes.marks.iter().any(|mark| mark.version >= stat.version);
    let needs_copy = has_data && !is_current && stat.offline_blocks == 0;
    let entry = Entry {
        ino,
        mode: stat.mode,
        uid: stat.uid,
        gid: stat.gid,
        size: if has_data { stat.size } else { 0 },
        atime: stat.atime,
        mtime: stat.mtime,
        crtime: stat.crtime,
        links: links.into_iter().map(|(parent, name)| (parent, Text(name))).collect(),
        rdev: stat.rdev,
        immutable: stat.immutable,
        append_only: stat.append_only,
        target: match stat.kind() {
            FileType::Symlink => Text(volume.read_link(ino)?),
            _ => Text::default(),
        },
        xattrs,
        outdated: copy.is_some() && !is_current,
        copy,
    };
    if let Some(fault) = entry.fault() {
        return Err(Error::Refused(format!("a catalog cannot hold it: {fault}")));
    }
    Ok(Some(Line {
        entry,
        unmarked: (is_current && !is_marked && stat.online_blocks > 0).then_some(attributes.marks),
        uncopied: (needs_copy && attributes.retries.is_empty())
            .then_some(Position(stat.data_seq, ino)),
        order,
    }))
}
