//! Derives the inodes' link counts and sizes, writes the inodes, and derives their index entries.
//!
//! # Invariants
//!
//! * A changed inode gets a new `meta_seq` and ctime, so that change feeds and backups see it.
//! * An inode whose items were only restored from their other copies is not changed.

use super::input::{ROOT, is_usable};
use super::work::{Work, index_keys};
use crate::repair::error::Error;
use crate::repair::report::Change;
use outrider_core::format::item::{FileKind, Inode, LINKS_MAX};
use outrider_core::format::key::Key;
use outrider_core::format::{Ino, Seq};

/// What was written.
#[derive(Default)]
pub(super) struct Settled {
    pub(super) is_seq_used: bool,
    pub(super) inodes_added: u64,
    pub(super) inodes_removed: u64,
    /// The corrected index entries of inodes that are not in the report.
    pub(super) index_entries: u64,
}

/// Writes all cases. Changed inodes get the sequence number `seq`. With `counts_all`, the inodes
/// are counted for quotas.
pub(super) fn settle(work: &mut Work<'_>, seq: Seq, counts_all: bool) -> Result<Settled, Error> {
    let mut settled = Settled::default();
    for ino in work.inos() {
        let inode = match work.case(ino)?.inode {
            Some(inode) => {
                let counted = inode.counted || counts_all;
                Some(finish(work, ino, Inode { counted, ..inode }, seq)?)
            }
            None => None,
        };
        let record = inode.map(|inode| inode.emit());
        work.view.set(Key::inode(ino), record.as_deref())?;

        let case = work.case(ino)?;
        settled.is_seq_used |= inode.is_some_and(|inode| inode.meta_seq == seq);
        settled.inodes_added += u64::from(inode.is_some() && case.old.is_none());
        settled.inodes_removed += u64::from(inode.is_none() && case.old.is_some());
        let is_reported = !case.changes.is_empty();
        let wanted: Vec<Key> = inode.iter().flat_map(|inode| index_keys(ino, inode)).collect();
        let mut keys = case.unmatched_index.clone();
        keys.extend(case.old.iter().flat_map(|old| index_keys(ino, old)));
        keys.retain(|key| !wanted.contains(key));
        let removed = keys.into_iter().map(|key| (key, None));
        for (key, value) in removed.chain(wanted.into_iter().map(|key| (key, Some(&[][..])))) {
            settled.index_entries += u64::from(work.view.set(key, value)? && !is_reported);
        }
    }
    Ok(settled)
}

/// The final version of an inode that is kept.
fn finish(work: &mut Work<'_>, ino: Ino, mut inode: Inode, seq: Seq) -> Result<Inode, Error> {
    let mut links = work.names(ino)?.len() as u64;
    match inode.kind {
        FileKind::Directory => {
            let (name_bytes, subdirs) = work.directory_totals(ino)?;
            inode.size = name_bytes;
            links = if links > 0 || ino == ROOT { 2 + subdirs } else { 0 };
        }
        FileKind::Regular | FileKind::Symlink => {}
        FileKind::Fifo | FileKind::CharDevice | FileKind::BlockDevice | FileKind::Socket => {
            inode.size = 0;
        }
    }
    inode.nlink = links.min(LINKS_MAX.into()) as u32;
    let now = work.input.now;
    let case = work.case(ino)?;
    if inode.kind == FileKind::Regular && (case.is_data_changed || !is_usable(inode.data_seq.0)) {
        inode.data_seq = seq;
        inode.data_version = inode.data_version.saturating_add(1);
    }
    if case.is_changed || case.old != Some(inode) || !is_usable(inode.meta_seq.0) {
        (inode.meta_seq, inode.ctime) = (seq, now);
        if inode.kind == FileKind::Directory && case.changes.contains(&Change::EntriesChanged) {
            inode.mtime = now;
        }
        if case.changes.iter().all(|change| *change == Change::EntryRebuilt) {
            case.changes.insert(Change::CountsCorrected);
        }
    }
    case.inode = Some(inode);
    Ok(inode)
}
