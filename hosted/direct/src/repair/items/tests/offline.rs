//! Files with offline data. None of it ever reads as zeros under the file's name.

use super::sample;
use super::volume::Volume;
use crate::repair::items::holes::of_kind;
use crate::repair::report::Change::DataLost;
use crate::repair::report::Outcome::Moved;
use outrider_core::format::Ino;
use outrider_core::format::item::Mapping;
use outrider_core::format::key::{FsKind, Key, KeyRange};

/// The sample after the release of `/d/f`, and the run that has the release.
fn released() -> (Volume, Ino, usize) {
    let (mut volume, _, file) = sample();
    volume.put_extent(file, 0, 2, Mapping::Offline);
    volume.update(file, |it| (it.online_blocks, it.offline_blocks, it.sealed) = (0, 2, true));
    volume.free.push(super::volume::blocks(1000, 2));
    let run = volume.commit();
    (volume, file, run)
}

#[test]
fn offline_file_keeps_its_version_and_regains_its_seal() {
    let (mut volume, file, _) = released();
    assert_eq!(volume.repair().volume.items, volume.items);
    let before = volume.inode(file).unwrap();
    volume.edit(file, |inode| inode.sealed = false);
    let repaired = volume.repair();
    let after = repaired.volume.inode(file).unwrap();
    assert!(after.sealed && after.is_offline() && after.data_version == before.data_version);
    assert_eq!(repaired.volume.find("/d/f"), Some(file));
}

#[test]
fn lost_offline_extent_is_lost_data() {
    let (mut volume, file, run) = released();
    volume.lose(run, of_kind(file, FsKind::Extent));
    volume.repair().assert(file, Moved, &["/d/f"], &[DataLost]);
}

#[test]
fn lost_release_is_lost_data() {
    let (mut volume, file, run) = released();
    volume.lose(run, KeyRange::inode(file));
    let repaired = volume.repair();
    assert!(repaired.file(file).changes.contains(&DataLost));
    assert_eq!(repaired.volume.find("/d/f"), None);
}

#[test]
fn offline_file_without_its_inode_stays_offline_under_a_new_version() {
    let (mut volume, file, run) = released();
    let before = volume.inode(file).unwrap();
    [0, run].into_iter().for_each(|run| volume.lose_keys(run, [Key::inode(file)]));
    let repaired = volume.repair();
    let after = repaired.volume.inode(file).unwrap();
    assert!(after.sealed && after.offline_blocks == 2 && after.data_version > before.data_version);
    assert_eq!(repaired.lost(), [file]);
}
