//! Decides which checksums of file data stay in force.
//!
//! # Invariants
//!
//! * A checksum stays only if it, its inode and the file's extents are certain and unchanged. Any
//!   other could make sound data unreadable. So could one that a lost single sum has overridden.
//! * The valid items of a file whose checksums are off need no correction, since they mean nothing.

use super::holes::{between, of_kind};
use super::input::check_limit;
use super::view::{Item, View};
use super::work::Work;
use crate::repair::error::Error;
use crate::repair::report::Change;
use outrider_core::format::checksums::{ChecksumItem, Unit};
use outrider_core::format::item::{FileKind, Inode};
use outrider_core::format::key::{FsKind, Key};
use std::collections::BTreeSet;

/// Whether the inode can keep this checksum item or single sum.
pub(super) fn may_stay(view: &View<'_>, inode: &Inode, item: &Item) -> bool {
    let single = item.key.fourth.checked_sub(1);
    let singles = between(Key { fourth: 1, ..item.key }, Key { fourth: u8::MAX, ..item.key });
    let may_be_overridden = view.has_marks && single.is_none() && view.holes.may_hold(singles);
    let is_current = item.version.is_certain && !may_be_overridden;

    inode.kind == FileKind::Regular
        && inode.checksums.unit.is_some()
        && (is_current || !inode.checksums.is_on)
        && item.version.bytes().is_some_and(|value| ChecksumItem::parse_part(single, value).is_ok())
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
        let (inode, mut scan, mut removed) = (case.inode, work.view.scan(items)?, BTreeSet::new());
        while let Some(item) = scan.next_live(&mut work.view)? {
            if !inode.is_some_and(|inode| may_stay(&work.view, &inode, &item)) {
                // Without a single sum, the older value in its item would count again.
                removed.extend([item.key, Key { fourth: 0, ..item.key }]);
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
