//! Reading one inode from the volume, for its line in a catalog.
//!
//! # Invariants
//!
//! * Nothing that a user can do to an inode makes it fail, or gives it a line without a bound.
//! * A lost record is given back only to the same file, with the same version and size.

use super::{LINK_BYTES, Line, Source};
use crate::catalog::{Catalog, Entry};
use crate::error::{Error, Result};
use crate::mutant::mutant;
use crate::names::{self, Text};
use crate::record::{ACCESS_ACL, Attributes, DEFAULT_ACL, MARKER, RESTORED, Record, bad_attribute};
use crate::report::log;
use crate::volume::{Ino, LINKS_MAX, LOCK_FILE, Position, ROOT, Stat, Volume};
use rustix::fs::FileType;
use rustix::io::Errno;

/// The most bytes of extended attributes in a line.
const XATTR_BYTES_MAX: usize = 1 << 20;
/// The same for names. [`LINKS_MAX`] of them always exceed it.
const NAME_BYTES_MAX: usize = LINKS_MAX * LINK_BYTES;

#[derive(Debug, Default)]
pub(super) struct Describer {
    /// The catalog in which a lost record was last looked up.
    searched: Option<Catalog>,
}

impl Describer {
    /// `None` if the inode has no name.
    pub(super) fn describe(
        &mut self,
        from: Source<'_>,
        ino: Ino,
        order: usize,
    ) -> Result<Option<Line>> {
        let volume = from.cx.volume;
        let stat = volume.stat(ino)?;
        let (links, lacks_names) = links(volume, ino, &stat)?;
        if ino != ROOT && links.is_empty() {
            return Ok(None);
        }
        let mut attributes = Attributes::list(volume, ino)?;
        if stat.offline_blocks > 0 && !attributes.records.contains(&stat.version) {
            self.restore_record(from, ino, &stat, &attributes)?;
            attributes = Attributes::list(volume, ino)?;
        }
        if !attributes.records.is_empty() && !attributes.has_marker {
            volume.create_xattr(ino, MARKER, &[])?;
        }
        let has_data = stat.kind() == FileType::RegularFile && stat.size > 0;
        let mut copy = if has_data { attributes.newest(volume, ino)? } else { None };
        while has_data && copy.is_none() && !attributes.records.is_empty() {
            // A newer copy has just replaced that record.
            attributes = Attributes::list(volume, ino)?;
            copy = attributes.newest(volume, ino)?;
        }
        let (xattrs, lacks_xattrs) = xattrs(volume, ino, attributes.others)?;
        let is_current = copy.as_ref().is_some_and(|copy| copy.version >= stat.version);
        let is_marked = attributes.marks.iter().any(|mark| mark.version >= stat.version);
        let outdated = copy.is_some() && !is_current;
        let key = copy.as_ref().map(|copy| copy.id.key());
        let known = from.inventory.get(ino).filter(|known| known.copy == key);
        let is_distrusted = known.is_some_and(|known| !from.trusts(known));
        let is_restoring = attributes.is_restoring;
        mutant!(UnfinishedRestoreRetires => let is_restoring = false);
        let mut entry = Entry {
            ino,
            mode: stat.mode,
            uid: stat.uid,
            gid: stat.gid,
            project: stat.project,
            size: if has_data { stat.size } else { 0 },
            atime: stat.atime,
            mtime: stat.mtime,
            crtime: stat.crtime,
            links,
            rdev: stat.rdev,
            immutable: stat.immutable,
            append_only: stat.append_only,
            target: match stat.kind() {
                FileType::Symlink => Text(volume.read_link(ino)?),
                _ => Text::default(),
            },
            xattrs,
            incomplete: lacks_names || lacks_xattrs,
            outdated,
            doubtful: is_restoring || outdated && (is_distrusted || stat.offline_blocks > 0),
            copy,
        };
        if outdated {
            entry.outdate(known.and_then(|known| known.owner));
        }
        if let Some(fault) = entry.fault() {
            return Err(Error::Refused(format!("a catalog cannot hold it: {fault}")));
        }
        let is_releasable = is_current && !is_marked && stat.online_blocks > 0;
        Ok(Some(Line {
            entry,
            unmarked: is_releasable.then_some(attributes.marks),
            uncopied: (has_data && !is_current && attributes.retries.is_empty())
                .then_some(Position(stat.data_seq, ino)),
            is_stranded: !is_current && stat.offline_blocks > 0,
            meta_seq: stat.meta_seq,
            order,
        }))
    }

    /// Gives a file the record that its last line has. A repair removes doubtful attributes.
    fn restore_record(
        &mut self,
        from: Source<'_>,
        ino: Ino,
        stat: &Stat,
        attributes: &Attributes,
    ) -> Result<()> {
        let Source { cx, inventory, .. } = from;
        let Some(known) = inventory.get(ino).filter(|it| it.copy.is_some()) else { return Ok(()) };
        let catalog = match self.searched.take().filter(|it| it.header.name == known.catalog) {
            Some(catalog) => catalog,
            None => match Catalog::read(cx.store, known.catalog) {
                // The file is reported as having no copy.
                Err(Error::Object { .. }) => return Ok(()),
                catalog => catalog?,
            },
        };
        let mut lines = self.searched.insert(catalog).entries.iter();
        let line = lines.find(|line| (line.ino, line.crtime) == (ino, stat.crtime));
        let record = line.and_then(|line| line.copy.as_ref());
        if let Some(record) = record.filter(|it| (it.version, it.size) == (stat.version, stat.size))
        {
            if let Some(restored) = line.and_then(Entry::restored) {
                cx.volume.set_xattr(ino, RESTORED, restored)?;
            }
            cx.volume.create_xattr(ino, &Record::attribute(stat.version), &names::json(record))?;
            attributes.remove_retries(cx.volume, ino)?;
            cx.volume.remove_xattr(ino, &bad_attribute(stat.version))?;
            cx.report().problems.retain(|old| old.ino != ino || old.object.is_some());
            log(&format!("inode {ino}: its record was lost; took it from {}", known.catalog));
        }
        Ok(())
    }
}

/// The names that fit in a line, and whether there are more.
fn links(volume: &dyn Volume, ino: Ino, stat: &Stat) -> Result<(Vec<(Ino, Text)>, bool)> {
    if ino == ROOT || ino == volume.lock_file() {
        return Ok((Vec::new(), false));
    }
    let mut links = volume.links(ino)?;
    // A rename during the listing can hide the only name, or show both.
    if links.is_empty() && stat.nlink > 0 {
        links = volume.links(ino)?;
        if links.is_empty() && volume.stat(ino)?.nlink > 0 {
            return Err(Error::Volume { call: "find names", errno: Errno::AGAIN });
        }
    }
    links.retain(|(parent, name)| *parent != ROOT || name != LOCK_FILE.as_bytes());
    if stat.kind() == FileType::Directory {
        links.truncate(1);
    }
    let mut bytes = 0;
    links.retain(|(_, name)| {
        bytes += name.len() + LINK_BYTES;
        bytes <= NAME_BYTES_MAX
    });
    let links = links.into_iter().map(|(parent, name)| (parent, Text(name)));
    Ok((links.collect(), bytes > NAME_BYTES_MAX))
}

/// The attributes that are listed and these hidden ones, or, if they are too many, only the access
/// control lists. The flag says so.
fn xattrs(
    volume: &dyn Volume,
    ino: Ino,
    hidden: Vec<Vec<u8>>,
) -> Result<(Vec<(Text, Text)>, bool)> {
    let read = |names: Vec<Vec<u8>>| {
        let (mut xattrs, mut bytes) = (Vec::new(), 0);
        for name in names {
            let Some(value) = volume.xattr(ino, &name)? else { continue };
            bytes += name.len() + value.len();
            if bytes > XATTR_BYTES_MAX {
                return Ok(None);
            }
            xattrs.push((Text(name), Text(value)));
        }
        Ok(Some(xattrs))
    };
    let all = match volume.xattr_names(ino) {
        Err(error) if error.is(Errno::RANGE) || error.is(Errno::TOOBIG) => None,
        listed => read([listed?, hidden].concat())?,
    };
    match all {
        Some(all) => Ok((all, false)),
        None => {
            let essential = [ACCESS_ACL, DEFAULT_ACL, RESTORED].map(Vec::from);
            Ok((read(essential.into())?.unwrap_or_default(), true))
        }
    }
}
