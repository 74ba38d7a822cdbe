//! Redundancy takes space, and is enabled only if files can be deleted afterwards.

use super::disk::Disk;
use super::several_blocks::served;
use outrider_core::client::op::FallocateMode;
use outrider_core::format::BLOCK_BYTES;
use outrider_direct::Error;
use outrider_tests::crash::volume::MountedImage;
use outrider_tests::model::User;
use outrider_tests::model::script::{OpenArg, Step, Subject};
use outrider_tests::model::walk::Walk;
use outrider_tests::sim::cluster::volume::{formatted_without_redundancy, volume};
use outrider_tests::sim::disk_image::DiskImage;

const FILE_BLOCKS: u64 = 256;

/// A volume without redundancy that is filled until ENOSPC, and the names of its files.
fn filled() -> (DiskImage, Vec<&'static str>) {
    let (image, volume) = formatted_without_redundancy(1);
    let (cluster, mut names) = (MountedImage::new(image, volume, 1), Vec::new());
    cluster.mount().unwrap();
    let mut walk = Walk::over(cluster.clone());
    let how =
        OpenArg { read: true, write: true, create: Some(0o600), truncate: true, append: false };
    let (len, mode) = (FILE_BLOCKS * BLOCK_BYTES as u64, FallocateMode::Allocate);
    loop {
        let name: &str = format!("{}", names.len()).leak();
        let open = Step::Open { slot: 0, path: vec![name], how };
        let steps = [open, Step::Fallocate { slot: 0, at: 0, len, mode }];
        let is_full = steps.iter().any(|step| walk.run(&User::ROOT, step).is_err());
        drop(walk.run(&User::ROOT, &Step::Close { slot: 0 }));
        if is_full {
            break;
        }
        names.push(name);
    }
    cluster.unmount().unwrap();
    cluster.quiesce().unwrap();
    (cluster.world().borrow().disk().image(), names)
}

/// Deletes as much as a refusal asks for, enables redundancy, and deletes the other files.
pub(super) fn is_emptied_after_tune() -> Result<(), String> {
    let (mut image, names) = filled();
    let mut unlinks: Vec<Step> =
        names.into_iter().map(|name| Step::Unlink { path: vec![name] }).collect();
    let mut disk = Disk::new(&image);
    if let Err(Error::TooFull { missing }) = disk.enable_redundancy() {
        assert!(!disk.is_written());
        let first = unlinks.split_off(unlinks.len() - missing.div_ceil(FILE_BLOCKS) as usize);
        image = served(&image, 2, &first);
        disk = Disk::new(&image);
        disk.enable_redundancy().map_err(|error| error.to_string())?;
    }
    let cluster = MountedImage::new(disk.image.clone(), volume(&disk.image).unwrap(), 3);
    cluster.mount()?;
    let mut walk = Walk::over(cluster.clone());
    for step in &unlinks {
        walk.run(&User::ROOT, step).map_err(|error| format!("{step:?}: {error:?}"))?;
    }
    cluster.unmount()
}

#[test]
fn full_volume_gets_redundancy_only_if_it_can_be_emptied() {
    is_emptied_after_tune().unwrap();
}
