//! Decides which checksums of file data stay in force.
//!
//! # Invariants
//!
//! * A checksum stays only if it, its inode and the file's extents are certain and unchanged. Any
//!   other could make sound data unreadable.
//! * The valid items of a file whose checksums are off need no correction, since they mean nothing.

use super::holes::of_kind;
use super::input::check_limit;
use super::work::Work;
use crate::repair::error::Error;
use crate::repair::report::Change;
use outrider_core::format::checksums::{ChecksumItem, Unit};
use outrider_core::format::item::{FileKind, Inode};
use outrider_core::format::key::FsKind;

/// Whether the inode can keep a checksum item with this value.
pub(super) fn may_stay(inode: &Inode, value: &[u8], is_certain: bool) -> bool {
    inode.kind == FileKind::Regular
        && inode.checksums.unit.is_some()
        && (is_certain || !inode.checksums.is_on)
        && ChecksumItem::parse(value).is_ok()
}

pub(super) fn decide(work: &mut Work<'_>) -> Result<(), Error> {
    for ino in work.inos() {
        let items = of_kind(ino, FsKind::Checksums);
        if !work.view.has_live(items)? {
            continue;
        }
        let case = work.case(ino)?;
        let content = |inode: Inode| (inode.size, inode.online_blocks);
        let is_intact = case.is_certain
            && !case.is_data_changed
            && case.old.map(content) == case.inode.map(content);
        if let Some(inode) = case.inode.as_mut().filter(|it| it.kind == FileKind::Regular)
            && !is_intact
        {
            inode.checksums.is_on = false;
            inode.checksums.unit.get_or_insert(Unit::Small);
            case.changes.insert(Change::ChecksumsRemoved);
        }
        let (inode, mut scan, mut removed) = (case.inode, work.view.scan(items)?, Vec::new());
        while let Some(item) = scan.next_live(&mut work.view)? {
            let stays = |(inode, value)| may_stay(&inode, value, item.version.is_certain);
            if !inode.zip(item.version.bytes()).is_some_and(stays) {
                removed.push(item.key);
                check_limit(removed.len())?;
            }
        }
        for key in removed {
            work.view.set(key, None)?;
            work.case(ino)?.changes.extend(inode.map(|_| Change::ChecksumsRemoved));
        }
    }
    Ok(())
}
