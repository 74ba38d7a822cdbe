//! The part of a scrub that verifies the files of snapshots.
//!
//! # Invariants
//!
//! * It follows the live files, and takes the snapshots from the oldest on. That is the order of
//!   their inode numbers, so one number is the position of the whole scrub.
//! * A range is left out only if the file's version in the previous snapshot was found sound, and
//!   has the same blocks there, all with checksums. So each corrupt version is reported.
//! * A later version proves nothing, nor does the live file, unless it has the same [`Digests`]:
//!   its checksums may have been added after the data went bad.
//! * A sound file whose items are those of the previous snapshot costs no request. If the two
//!   cannot be compared on the device, the snapshot's directories are walked instead.

use crate::admin::checksums::digests::Digests;
use crate::admin::checksums::pass::{Inodes, Pass, failure};
use crate::admin::checksums::{Files, Found};
use crate::admin::snapshot_files;
use crate::admin::snapshots::ready;
use crate::failure::Failure;
use crate::volume::metadata::lookups::Lookups;
use outrider_api::checksums::Unit;
use outrider_api::{BLOCK_BYTES, Error, Extent, ExtentKind, FileKind, Ino, ROOT};
use outrider_core::format::item::Inode;
use outrider_core::format::key::{ItemKey, Key};
use outrider_core::format::snapshots::View;
use outrider_direct::read::walk::Tree;
use outrider_hosted::sync::locked;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use std::ops::Range;
use std::path::Path;
use std::sync::Mutex;

const UNIT_BYTES: u64 = Unit::Large.bytes();

/// The regular files of a snapshot, by their live numbers.
#[derive(Clone, Default)]
struct Contents {
    top: Ino,
    files: Inodes,
    /// `files` lacks none.
    is_complete: bool,
    /// Those that are not known to be sound.
    unverified: Inodes,
    /// Those of the others that have data without checksums, and the bytes of that.
    unprotected: Inodes,
    unprotected_bytes: u64,
}

/// Adds the snapshots' files from this inode on to a pass.
pub(super) fn scrub(
    device: &Path,
    files: &Files,
    known: &Digests,
    pass: &mut Pass,
    from: u64,
    mut on_progress: impl FnMut(u64),
) -> Result<(), Failure> {
    let tops = snapshot_files::tops(&files.volume).map_err(failure(files.volume.path()))?;
    let mut older = Contents::default();
    for (top, path) in &tops[tops.partition_point(|(top, _)| top.0 <= from).saturating_sub(1)..] {
        let mut on_listing = || on_progress(top.0.max(from));
        let derived = older.next(device, files, *top, &mut on_listing).unwrap_or_else(|failure| {
            log::warn(&format!(
                "all files of {} are visited: {}",
                plain(path.display()),
                failure.what
            ));
            None
        });
        let contents = derived.map_or_else(|| Contents::walk(files, pass, *top, on_listing), Ok)?;
        let mut inodes = Inodes::default();
        let shown = contents.unverified.iter().map(|ino| contents.shown(ino));
        shown.filter(|ino| ino.0 >= from).for_each(|ino| inodes.insert(ino));
        let unchanged = contents.files.count() - contents.unverified.count();
        pass.count_unchanged(unchanged, contents.unprotected_bytes);
        let contents = Mutex::new(contents);
        let work = |ino: Ino, found: &mut Found| {
            let twin = locked(&contents).twin(ino);
            match older.files.contains(twin) && !older.unverified.contains(twin) {
                true => verify_changes(files, known, ino, older.shown(twin), found)?,
                false => files.scrub(ino, known, found)?,
            }
            locked(&contents).on_verified(twin, found);
            Ok(())
        };
        pass.run(files, &inodes, work, &mut on_progress)?;
        older = std::mem::take(&mut locked(&contents));
    }
    Ok(())
}

impl Contents {
    /// Lists a snapshot through the mount.
    fn walk(
        files: &Files,
        pass: &mut Pass,
        top: Ino,
        mut on_progress: impl FnMut(),
    ) -> Result<Contents, Failure> {
        let mut new = Contents { top, is_complete: true, ..Contents::default() };
        for (dir, listed) in snapshot_files::walk(&files.volume, top) {
            on_progress();
            for (ino, ..) in listed.iter().flatten().filter(|it| it.2 == FileKind::Regular) {
                new.files.insert(new.twin(*ino));
            }
            new.is_complete &= listed.is_ok();
            pass.note(files, dir, listed.map(drop), &Found::default())?;
        }
        Ok(Contents { unverified: new.files.clone(), ..new })
    }

    /// Derives a later snapshot from the items that differ. `None` if this one is incomplete, or if
    /// either has been deleted.
    fn next(
        &self,
        device: &Path,
        files: &Files,
        top: Ino,
        mut on_progress: impl FnMut(),
    ) -> Result<Option<Contents>, Failure> {
        if !self.is_complete {
            return Ok(None);
        }
        let lookups = Lookups::open(device, None)?;
        let all = ready(&lookups.volume)?;
        let view = |top| View::find(&all, top).filter(|it| it.twin(top) == ROOT);
        let [Some(old), Some(new)] = [self.top, top].map(view) else { return Ok(None) };
        let [old, new] =
            [old, new].map(|it| lookups.manifest(&it.manifest, Tree::SnapshotManifest));
        let (mut next, mut changed) = (Contents { top, ..self.clone() }, Inodes::default());
        let inodes = Key::inode(Ino(0))..=Key::inode(Ino(u64::MAX));
        lookups.diff([&old?, &new?], inodes, |key, values| {
            on_progress();
            match ItemKey::parse(key)? {
                ItemKey::Inode(ino) => {
                    let [old, new] = values.map(|it| it.map(Inode::parse).transpose());
                    let [old, new] = [old?, new?].map(|inode| {
                        let file = inode.filter(|it| it.kind == FileKind::Regular && it.nlink > 0);
                        file.map(|it| (it.size, it.checksums))
                    });
                    if old != new {
                        changed.insert(ino);
                        next.files.set(ino, new.is_some());
                    }
                }
                ItemKey::Extent { ino, .. }
                | ItemKey::Checksums { ino, .. }
                | ItemKey::Mark(ino) => changed.insert(ino),
                _ => {}
            }
            Ok(())
        })?;
        for ino in changed.iter() {
            next.unverified.set(ino, next.files.contains(ino));
            if self.unprotected.contains(ino) {
                on_progress();
                let mut old = Found::default();
                files.count(self.shown(ino), &mut old).map_err(failure(files.volume.path()))?;
                next.unprotected.set(ino, false);
                next.unprotected_bytes = next.unprotected_bytes.saturating_sub(old.unprotected);
            }
        }
        Ok(Some(next))
    }

    fn on_verified(&mut self, twin: Ino, found: &Found) {
        if found.is_sound() {
            self.unverified.set(twin, false);
            self.unprotected.set(twin, found.unprotected > 0);
            self.unprotected_bytes += found.unprotected;
        }
    }

    /// The number under which the mount shows one of its inodes.
    fn shown(&self, twin: Ino) -> Ino {
        Ino(self.top.0.wrapping_add(twin.0).wrapping_sub(ROOT.0))
    }

    fn twin(&self, shown: Ino) -> Ino {
        Ino(shown.0.wrapping_sub(self.top.0).wrapping_add(ROOT.0))
    }
}

/// Verifies the data of a file that a sound older version does not cover.
fn verify_changes(
    files: &Files,
    known: &Digests,
    ino: Ino,
    older: Ino,
    found: &mut Found,
) -> Result<(), Error> {
    let mut own = files.volume.extents(ino)?;
    own.retain(|it| it.kind == ExtentKind::Online);
    // After an error, as for a deleted snapshot, this file's own data is read.
    let covered = files.volume.extents(older).unwrap_or_default();
    let left = subtract(&own, &covered, |Range { start, end }| {
        files.is_protected(older, start * BLOCK_BYTES..end * BLOCK_BYTES) == Ok(true)
    });
    ranges(&left).into_iter().try_for_each(|bytes| files.scrub_range(ino, bytes, known, found))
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
