//! The part of a scrub that verifies the files of snapshots.
//!
//! # Invariants
//!
//! * It follows the live files, and takes the snapshots from the oldest on. That is the order of
//!   their inode numbers, so one number is the position of the whole scrub.
//! * A range is left out only if the file's version in the previous snapshot was found sound, and
//!   has the same blocks there, all with checksums. So each corrupt version is reported.
//! * A later version proves nothing, nor does the live file: its checksums may have been added
//!   after the data went bad.

use crate::admin::checksums::{Files, Found};
use crate::admin::snapshot_files;
use crate::cli::checksums::pass::{Inodes, Pass, failure};
use crate::failure::Failure;
use outrider_api::checksums::Unit;
use outrider_api::{BLOCK_BYTES, Error, Extent, ExtentKind, FileKind, Ino, ROOT};
use std::ops::Range;

const UNIT_BYTES: u64 = Unit::Large.bytes();

/// Adds the snapshots' files from this inode on to a pass.
pub(super) fn scrub(
    files: &Files,
    pass: &mut Pass,
    from: u64,
    mut on_progress: impl FnMut(u64),
) -> Result<(), Failure> {
    let tops = snapshot_files::tops(&files.volume).map_err(failure(files.volume.path()))?;
    let (mut older_top, mut verified) = (ROOT, Inodes::default());
    for (top, _) in &tops[tops.partition_point(|(top, _)| top.0 <= from).saturating_sub(1)..] {
        let mut inodes = Inodes::default();
        for (dir, listed) in snapshot_files::walk(&files.volume, *top) {
            on_progress(top.0.max(from));
            for (ino, _, kind) in listed.iter().flatten() {
                if *kind == FileKind::Regular && ino.0 >= from {
                    inodes.insert(*ino);
                }
            }
            pass.note(files, dir, listed.map(drop), &Found::default())?;
        }
        let reported = pass.reported().clone();
        let work = |ino: Ino, found: &mut Found| {
            let older = Ino(older_top.0 + (ino.0 - top.0));
            let is_sound = verified.contains(older) && !reported.contains(older);
            verify(files, ino, is_sound.then_some(older), found)
        };
        pass.run(files, &inodes, work, &mut on_progress)?;
        (older_top, verified) = (*top, inodes);
    }
    Ok(())
}

/// Verifies the data of a file that a sound older version does not cover.
fn verify(files: &Files, ino: Ino, older: Option<Ino>, found: &mut Found) -> Result<(), Error> {
    let mut own = files.volume.extents(ino)?;
    own.retain(|it| it.kind == ExtentKind::Online);
    // After an error, as for a deleted snapshot, this file's own data is read.
    let known = older.and_then(|it| files.volume.extents(it).ok()).unwrap_or_default();
    let left = subtract(&own, &known, |Range { start, end }| {
        let bytes = start * BLOCK_BYTES..end * BLOCK_BYTES;
        older.is_some_and(|it| files.is_protected(it, bytes) == Ok(true))
    });
    ranges(&left).into_iter().try_for_each(|bytes| files.verify_range(ino, bytes, found))
}

fn end(extent: &Extent) -> u64 {
    extent.block + extent.blocks
}

/// The parts of `extents` that `known` does not map to the same blocks, or that `covers` rejects.
fn subtract(
    extents: &[Extent],
    known: &[Extent],
    covers: impl Fn(Range<u64>) -> bool,
) -> Vec<Range<u64>> {
    let shift = |it: &Extent| (it.kind, it.device_block.map(|at| at.wrapping_sub(it.block)));
    let mut left = Vec::new();
    for extent in extents {
        let mut next = extent.block;
        let later = known[known.partition_point(|it| end(it) <= next)..].iter();
        for other in later.take_while(|it| it.block < end(extent)) {
            let both = other.block.max(next)..end(other).min(end(extent));
            if shift(other) == shift(extent) && covers(both.clone()) {
                left.push(next..both.start);
                next = both.end;
            }
        }
        left.push(next..end(extent));
    }
    left
}

/// The bytes of these blocks, widened to the largest unit of a checksum and merged.
fn ranges(parts: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut ranges: Vec<Range<u64>> = Vec::new();
    for blocks in parts.iter().filter(|it| !it.is_empty()) {
        let start = blocks.start * BLOCK_BYTES / UNIT_BYTES * UNIT_BYTES;
        let end = (blocks.end * BLOCK_BYTES).next_multiple_of(UNIT_BYTES);
        match ranges.last_mut().filter(|last| last.end >= start) {
            Some(last) => last.end = end,
            None => ranges.push(start..end),
        }
    }
    ranges
}
