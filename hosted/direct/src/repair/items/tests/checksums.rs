//! Files with checksums. None that may be outdated stays in force.

use super::sample;
use super::volume::Volume;
use crate::repair::items::holes::of_kind;
use crate::repair::report::Change::{ChecksumsDoubted, ChecksumsRemoved};
use crate::repair::report::Outcome::{Corrected, Moved};
use outrider_core::format::Ino;
use outrider_core::format::checksums::{ChecksumState, Unit};
use outrider_core::format::key::{FsKind, Key};
use outrider_core::format::marks::Mark;

/// The sample with two checksum items for `/d/f`, in run 1.
fn protected() -> (Volume, Ino, Ino) {
    let (mut volume, dir, file) = sample();
    volume.edit(file, |inode| inode.checksums = ChecksumState::on(Unit::Small));
    volume.items.extend([0, 1].map(|index| (Key::checksums(file, index), vec![1; 8])));
    volume.commit();
    (volume, dir, file)
}

#[test]
fn lost_removal_does_not_bring_a_checksum_back() {
    let (mut volume, _, file) = protected();
    assert_eq!(volume.repair().volume.items, volume.items);
    volume.items.remove(&Key::checksums(file, 0));
    let run = volume.commit();
    volume.lose_keys(run, [Key::checksums(file, 0)]);
    let repaired = volume.repair();
    repaired.assert(file, Corrected, &["/d/f"], &[ChecksumsRemoved]);
    assert_eq!(repaired.volume.items, volume.items);
}

#[test]
fn lost_inode_or_extent_turns_checksums_off() {
    for (runs, kind) in [(0..1, FsKind::Extent), (0..3, FsKind::Inode), (2..3, FsKind::Inode)] {
        let (mut volume, _, file) = protected();
        volume.edit(file, |inode| inode.checksums.removals = 1);
        volume.commit();
        runs.for_each(|run| volume.lose(run, of_kind(file, kind)));
        let repaired = volume.repair();
        // The report of a moved file lists only what it has lost.
        let report = repaired.file(file);
        assert_eq!(report.changes.contains(&ChecksumsRemoved), report.outcome != Moved, "{kind:?}");
        assert!(!repaired.volume.inode(file).unwrap().checksums.is_on);
    }
}

#[test]
fn checksums_without_a_file_are_removed() {
    let (mut volume, dir, _) = protected();
    let owners = [dir, Ino(77)];
    volume.items.extend(owners.map(|ino| (Key::checksums(ino, 0), vec![1; 4])));
    let repaired = volume.repair();
    assert_eq!(owners.map(|ino| repaired.volume.count(ino, FsKind::Checksums)), [0, 0]);
}

#[test]
fn lost_single_sum_does_not_bring_an_older_checksum_back() {
    let (mut volume, _, file) = protected();
    volume.has_marks = true;
    volume.items.insert(Key::single_sum(file, 1), vec![2; 4]);
    let run = volume.commit();
    volume.lose_keys(run, [Key::single_sum(file, 1)]);

    let repaired = volume.repair();
    repaired.assert(file, Corrected, &["/d/f"], &[ChecksumsRemoved]);
    let is_kept =
        [0, 1].map(|index| repaired.volume.items.contains_key(&Key::checksums(file, index)));
    assert_eq!(is_kept, [false, true]);
}

#[test]
fn file_that_may_have_lost_its_mark_is_reported_and_in_doubt() {
    let (mut volume, _, file) = protected();
    volume.has_marks = true;
    let whole = Mark::of_whole_file(volume.inode(file).unwrap().size).emit().to_vec();
    volume.items.insert(Key::mark(file), whole.clone());
    let run = volume.commit();
    assert_eq!(volume.plan().files, []);
    volume.lose_keys(run, [Key::mark(file)]);

    let repaired = volume.repair();
    repaired.assert(file, Corrected, &["/d/f"], &[ChecksumsDoubted]);
    assert_eq!(repaired.volume.items[&Key::mark(file)], whole);
    assert!(repaired.volume.items.contains_key(&Key::marked(file)));
}
