//! Decides on the corrections that make the items of a volume consistent.
//!
//! A run without its bad block would uncover older values and deleted files. So the newest readable
//! version of each key is either *certain* or *uncertain* ([`holes`]). One pass over all items
//! finds the inodes and entries that are uncertain or inconsistent ([`survey`]). Only those are
//! then read again, and each step sees the corrections of the steps before it:
//!
//! | step | afterwards |
//! |---|---|
//! | [`entries`] | each directory entry has three equal items, or none |
//! | [`inodes`] | each inode is kept, rebuilt or removed, and has only items that fit its type |
//! | [`extents`] | only cloned extents share blocks |
//! | [`checksums`] | no checksum in force is outdated |
//! | [`xattrs`] | attributes are complete, and no permission outlives a lost ACL |
//! | [`tree`] | names are unique, and each linked inode is reachable from the root |
//! | [`totals`] | inodes agree with their items, and the indices with the inodes |
//! | [`usage`] | the usage counters of quotas agree with the inodes |
//! | [`tags`] | the entries and totals of tags agree with the attributes |
//!
//! # Invariants
//!
//! * Each uncertain value is confirmed by a certain item, covered by a correction, or reported.
//! * The owner and mode of an uncertain inode are never used. Blocks that may have been another
//!   file's are readable only by root.
//! * An inode whose own items are certain and consistent is not changed, unless it loses a name or,
//!   as a directory, an entry.
//! * Consistent items without holes get no correction.
//! * Memory is a few bits per block, 17 bytes per directory, an entry for each boundary of cloned
//!   extents, and tables that grow only with the corruption, each up to [`LIMIT`](input::LIMIT)
//!   entries.

mod checksums;
mod differences;
mod entries;
mod extents;
mod holes;
mod inodes;
mod input;
mod marks;
mod paths;
mod sharing;
mod survey;
mod tags;
mod totals;
mod tree;
mod usage;
mod view;
mod work;
mod xattrs;

pub(crate) use holes::Holes;
pub(crate) use input::{Input, ItemBlocks, Plan, Source};

use super::error::Error;
use super::report::{Note, NoteKind};
use outrider_core::format::Seq;
use view::View;
use work::Work;

/// Reads the items and plans their corrections. Nothing is written.
pub(crate) fn plan(blocks: &mut dyn ItemBlocks, input: &Input<'_>) -> Result<Plan, Error> {
    let mut view = View::new(blocks, input.sources, input.name_key);
    view.has_marks = input.has_marks;
    let mut survey = survey::run(&mut view, input)?;
    let mut work = Work::new(view, input);
    for ino in &survey.suspects {
        work.case(*ino)?;
    }
    for (ino, key) in &survey.unmatched_index {
        work.case(*ino)?.unmatched_index.push(*key);
    }
    entries::resolve(&mut work, &survey.positions, &mut survey.name_hashes)?;
    let gaps = paths::gaps(&mut work)?;
    inodes::decide(&mut work)?;
    let space = extents::decide(&mut work, survey.data, survey.sharing)?;
    inodes::remove_without_data(&mut work)?;
    checksums::decide(&mut work)?;
    marks::decide(&mut work)?;
    xattrs::decide(&mut work)?;

    let highest = work.inos().into_iter().rfind(|ino| input::is_usable(ino.0));
    let highest = survey.highest_ino.max(highest.map_or(0, |ino| ino.0));
    let mut next_ino = input.next_ino.max(highest + 1);
    tree::connect(&mut work, &survey.name_hashes, survey.directories, &mut next_ino)?;
    let closed = input.has_reused_blocks.then(|| xattrs::close_root(&mut work)).transpose()?;
    let seq = Seq(input.next_seq.max(survey.highest_seq + 1));
    let settled = totals::settle(&mut work, seq, survey.charges.is_complete)?;
    let quota_notes = usage::settle(&mut work, survey.charges)?;
    let tag_note = tags::settle(&mut work, &survey.tags)?;
    let next_seq = seq.0.checked_add(settled.is_seq_used.into()).ok_or(Error::NoNumbers)?;

    let (files, gaps) = paths::report(&mut work, gaps, next_ino)?;
    let notes = (settled.index_entries > 0).then(|| Note {
        kind: NoteKind::Index,
        blkno: None,
        text: format!("index entries derived again from the inodes: {}", settled.index_entries),
        may_lose_data: false,
    });
    Ok(Plan {
        corrections: work.view.into_corrections(),
        copies: space.copies,
        data: space.data,
        released: space.released,
        needs_clones: survey.has_allocated || !space.shared.is_empty(),
        has_exposed_snapshots: survey.has_exposed_snapshots,
        shared: space.shared,
        next_ino,
        next_seq,
        files,
        gaps,
        notes: [closed, notes, survey.counts_note]
            .into_iter()
            .flatten()
            .chain(quota_notes)
            .chain(tag_note)
            .collect(),
        inodes: survey.inodes + settled.inodes_added - settled.inodes_removed,
    })
}

#[cfg(test)]
mod tests;
