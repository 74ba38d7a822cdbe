//! Decides whether an inode is kept, rebuilt or removed, and removes items that do not fit it.
//!
//! A certain entry in a change index proves that the inode exists. If it matches an uncertain
//! inode, it also proves that no change with a later sequence number is lost. It does not prove
//! that the inode is the newest: one sequence number can cover several durable versions, by way of
//! a journal or of two clients. So even then the owner and the mode are not used.
//!
//! # Invariants
//!
//! * Directory entries have been resolved, so each remaining one is certain or confirmed.
//! * An inode's type, device number and symlink target never change, so uncertain ones are valid.
//! * An inode that was certainly deleted or unlinked is removed without a report.

use super::holes::{between, of_index, of_kind};
use super::input::{ROOT, is_usable};
use super::work::{Work, index_keys};
use crate::repair::error::Error;
use crate::repair::report::Change;
use outrider_core::format::Ino;
use outrider_core::format::item::{
    FileKind, Inode, Protection, VALUE_BYTES_MAX, parse_symlink_part, symlink_parts,
};
use outrider_core::format::key::{FsKind, IndexKind, Key};

/// How far a rebuilt inode's counters skip ahead of all that is readable, past numbers that only
/// lost items had.
pub(super) const COUNTER_MARGIN: u64 = 1 << 20;

/// The same for `data_version`, which counts writes.
const VERSION_MARGIN: u64 = 1 << 40;

pub(super) fn decide(work: &mut Work<'_>) -> Result<(), Error> {
    for ino in work.inos() {
        let case = work.case(ino)?;
        if !is_usable(ino.0) {
            case.inode = None;
            case.changes.insert(Change::InodeLost);
        } else if case.inode.is_none_or(|inode| ino == ROOT && inode.kind != FileKind::Directory) {
            rebuild(work, ino)?;
        }
        match work.case(ino)?.inode {
            Some(inode) => fit_items(work, ino, &inode)?,
            None => remove(work, ino)?,
        }
    }
    Ok(())
}

/// Removes the files that may have been deleted, and of which no data are left either.
pub(super) fn remove_without_data(work: &mut Work<'_>) -> Result<(), Error> {
    for ino in work.inos() {
        let case = work.case(ino)?;
        let is_empty = |inode: Inode| {
            inode.kind == FileKind::Regular && inode.online_blocks + inode.offline_blocks == 0
        };
        if case.changes.contains(&Change::MaybeDeleted) && case.inode.is_some_and(is_empty) {
            remove(work, ino)?;
        }
    }
    Ok(())
}

/// What other items tell about an inode whose own item is uncertain or missing.
struct Evidence {
    kind: Option<FileKind>,
    names: usize,
    /// It has a name or an entry.
    is_linked: bool,
    /// It has attributes, extents or a target; and one of them is certain.
    has_items: bool,
    has_certain_items: bool,
    /// It has an entry in a change index; and one of them is certain.
    is_indexed: bool,
    is_certainly_indexed: bool,
}

fn evidence(work: &mut Work<'_>, ino: Ino) -> Result<Evidence, Error> {
    let names = work.names(ino)?;
    let has_entries = work.view.has_live(of_kind(ino, FsKind::Readdir))?;
    let extents = work.view.live(of_kind(ino, FsKind::Extent))?;
    let target = work.view.live(of_kind(ino, FsKind::Symlink))?;
    let xattrs = work.view.live(of_kind(ino, FsKind::Xattr))?;
    let items = || extents.iter().chain(&target).chain(&xattrs);
    let case = work.case(ino)?;
    let kinds = [
        (ino == ROOT).then_some(FileKind::Directory),
        case.kind,
        names.first().map(|name| name.kind),
        has_entries.then_some(FileKind::Directory),
        extents.first().map(|_| FileKind::Regular),
        target.first().map(|_| FileKind::Symlink),
        case.uncertain_names.first().map(|name| name.kind),
    ];
    let mut index = case.unmatched_index.clone();
    index.extend(case.old.iter().flat_map(|old| index_keys(ino, old)));
    let (mut is_indexed, mut is_certainly_indexed) = (false, false);
    for key in index.into_iter().filter(|key| *key != Key::orphan(ino)) {
        let version = work.view.get(key)?;
        is_indexed |= version.is_live();
        is_certainly_indexed |= version.is_live() && version.is_certain;
    }
    Ok(Evidence {
        kind: kinds.into_iter().flatten().next(),
        names: names.len(),
        is_linked: ino == ROOT || has_entries || !names.is_empty(),
        has_items: items().next().is_some(),
        has_certain_items: items().any(|item| item.version.is_certain),
        is_indexed,
        is_certainly_indexed,
    })
}

/// Decides on an inode that is not certain to exist. Its `inode` stays `None` if it is to be
/// removed.
fn rebuild(work: &mut Work<'_>, ino: Ino) -> Result<(), Error> {
    let evidence = evidence(work, ino)?;
    let orphan = work.view.get(Key::orphan(ino))?;
    let holes = &work.view.holes;
    let is_index_complete = !holes.may_hold(of_index(IndexKind::MetaSeq))
        || evidence.kind == Some(FileKind::Regular)
            && !holes.may_hold(of_index(IndexKind::DataSeq));
    let case = work.case(ino)?;
    case.kind = evidence.kind;
    let exists = evidence.is_linked
        || evidence.has_certain_items
        || evidence.is_certainly_indexed && !case.is_certain;
    let is_deleted = !exists && (case.is_certain || is_index_complete && !evidence.is_indexed);
    if is_deleted || !evidence.is_linked && orphan.is_certain && orphan.is_live() {
        return Ok(());
    }
    case.changes.insert(Change::InodeLost);
    let is_certainly_live = evidence.is_linked || exists && orphan.is_certain;
    if !is_certainly_live {
        case.changes.insert(Change::MaybeDeleted);
    }
    let Some(kind) = evidence.kind else { return Ok(()) };
    let old = case.old.filter(|old| old.kind == kind);
    let is_worth_keeping = match kind {
        FileKind::Regular => exists || evidence.has_items,
        FileKind::Directory | FileKind::Symlink => exists,
        FileKind::Fifo | FileKind::CharDevice | FileKind::BlockDevice | FileKind::Socket => {
            exists && old.is_some()
        }
    };
    if !is_worth_keeping {
        return Ok(());
    }
    let mut is_confirmed = |key: Option<Key>| -> Result<bool, Error> {
        let Some(key) = key else { return Ok(false) };
        work.view.get(key).map(|version| version.is_certain && version.is_live())
    };
    let file = old.filter(|old| old.kind == FileKind::Regular);
    let has_size = is_confirmed(file.map(|old| Key::data_seq(old.data_seq, ino)))?;
    let is_current = is_confirmed(file.map(|old| Key::meta_seq(old.meta_seq, ino)))?
        && has_size
        && file.is_some_and(|old| old.nlink as usize == evidence.names);

    let base = old.unwrap_or(Inode::empty(kind, work.input.now));
    let case = work.case(ino)?;
    case.inode = Some(Inode {
        truncating: base.truncating && has_size,
        protection: Protection::NONE,
        data_version: base.data_version.saturating_add(VERSION_MARGIN),
        nlink: base.nlink.max(1),
        ..base
    });
    case.make_private();
    (case.is_certain, case.has_size) = (false, has_size);
    (case.is_changed, case.is_data_changed) = (true, true);
    case.must_move = kind != FileKind::Directory && !is_current;
    Ok(())
}

/// Removes an inode's names and all its items, but for the extents and the inode item.
fn remove(work: &mut Work<'_>, ino: Ino) -> Result<(), Error> {
    for name in work.names(ino)? {
        work.unlink(name, None)?;
    }
    remove_entries(work, ino)?;
    work.delete(of_kind(ino, FsKind::Xattr))?;
    work.delete(of_kind(ino, FsKind::Symlink))?;
    let case = work.case(ino)?;
    case.inode = None;
    case.lose_uncertain_names();
    case.changes.remove(&Change::AccessRestricted);
    Ok(())
}

/// Removes the entries of an inode that is not a directory. Returns whether there were any.
fn remove_entries(work: &mut Work<'_>, ino: Ino) -> Result<bool, Error> {
    let entries = work.entries(of_kind(ino, FsKind::Readdir))?;
    let has_entries = !entries.is_empty();
    for entry in entries {
        work.unlink(entry, Some(Change::NameLost))?;
    }
    Ok(has_entries)
}

fn fit_items(work: &mut Work<'_>, ino: Ino, inode: &Inode) -> Result<(), Error> {
    let mut has_removed = false;
    if inode.kind == FileKind::Directory {
        fit_next_position(work, ino, inode)?;
    } else {
        has_removed |= remove_entries(work, ino)?;
    }
    let mut first_extra = 0;
    if inode.kind == FileKind::Symlink {
        let Some(size) = target_size(work, ino, inode)? else {
            if inode.nlink > 0 || !work.names(ino)?.is_empty() {
                work.case(ino)?.changes.insert(Change::TargetLost);
            }
            return remove(work, ino);
        };
        work.case(ino)?.inode = Some(Inode { size, ..*inode });
        first_extra = symlink_parts(size);
    }
    let last = of_kind(ino, FsKind::Symlink).last();
    has_removed |= work.delete(between(Key::symlink(ino, first_extra), last))?;
    if has_removed {
        let case = work.case(ino)?;
        case.is_changed = true;
        case.changes.insert(Change::ItemsRemoved);
    }
    Ok(())
}

/// Raises a directory's next position above those in use.
fn fit_next_position(work: &mut Work<'_>, dir: Ino, inode: &Inode) -> Result<(), Error> {
    let is_certain = work.case(dir)?.is_certain;
    let mut next = inode.next_readdir_pos;
    let above = between(Key::readdir(dir, next), of_kind(dir, FsKind::Readdir).last());
    let mut scan = work.view.scan(above)?;
    while let Some(item) = scan.next(&mut work.view)? {
        if item.version.is_live() || !is_certain {
            next = item.key.second + 1;
        }
    }
    if !is_certain {
        next = next.saturating_add(COUNTER_MARGIN);
    }
    work.case(dir)?.inode = Some(Inode { next_readdir_pos: next, ..*inode });
    Ok(())
}

/// The length of a symlink's target, if it is complete.
fn target_size(work: &mut Work<'_>, ino: Ino, inode: &Inode) -> Result<Option<u64>, Error> {
    let parts = work.view.live(of_kind(ino, FsKind::Symlink))?;
    let stored: usize = parts.iter().filter_map(|part| part.version.bytes()).map(<[u8]>::len).sum();
    // Without the inode, only a short last part shows that no other follows.
    let size = match inode.size {
        0 if stored.is_multiple_of(VALUE_BYTES_MAX) => return Ok(None),
        0 => stored as u64,
        size => size,
    };
    let is_complete = (0..symlink_parts(size)).all(|number| {
        let part = parts.get(usize::from(number)).filter(|it| it.key == Key::symlink(ino, number));
        let value = part.and_then(|part| part.version.bytes());
        value.is_some_and(|value| parse_symlink_part(value, number, size).is_ok())
    });
    Ok(is_complete.then_some(size))
}
