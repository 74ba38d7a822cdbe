//! An undo file is refused once the volume has been used, whichever blocks are lost afterwards.

use super::disk::{Disk, differences, root, spoiled, wiped};
use super::several_blocks::{Reused, create, served};
use outrider_core::format::layout::{FIRST_BLKNO, SUPER_BLKNO};
use outrider_direct::{Error, Memory};
use outrider_tests::sim::cluster::volume::{formatted, formatted_without_redundancy};
use outrider_tests::sim::disk_image::DiskImage;

pub(super) fn used_volumes_are_refused() -> Result<(), String> {
    let used = |image: &DiskImage| served(image, 1, &create("old", 1, 1));
    let (plain, redundant) = (used(&formatted_without_redundancy(1).0), used(&formatted(1).0));
    let closing = Reused::new(false).without_later_runs();
    let olds = [
        spoiled(&plain, [root(&plain).fields().free_by_block.node.blkno().0]),
        wiped(&plain),
        wiped(&redundant),
        spoiled(&closing, [SUPER_BLKNO.0]),
    ];
    for (nth, old) in olds.iter().enumerate() {
        let (mut repaired, mut file) = (Disk::new(old), Memory::default());
        repaired.repair_with(&mut file).map_err(|error| error.to_string())?;
        let used = served(&repaired.image, 7, &create("new", 1, 1));
        let fixed: Vec<u64> = (0..FIRST_BLKNO.0).collect();
        // Even the old or the repaired contents of all fixed blocks prove nothing.
        let with_head_of = |other: &DiskImage| {
            let mut image = used.clone();
            fixed.iter().for_each(|blkno| image.write(*blkno, other.block(*blkno).clone()));
            Disk::new(&image)
        };
        let disks = [
            Disk::new(&used),
            Disk::new(&wiped(&used)),
            Disk::new(&spoiled(&used, fixed.clone())),
            Disk::with_unreadable(&used, &fixed),
            with_head_of(old),
            with_head_of(&repaired.image),
        ];
        for (loss, mut disk) in disks.into_iter().enumerate() {
            let result = disk.revert(&file);
            if disk.is_written() || !matches!(result, Err(Error::Changed(_) | Error::Unproven(_))) {
                return Err(format!("volume {nth}, loss {loss}: {result:?}"));
            }
        }
    }
    Ok(())
}

#[test]
fn revert_is_refused_after_use() {
    used_volumes_are_refused().unwrap();
}

#[test]
fn block_that_was_unreadable_is_reverted_as_corrupt() {
    let old = served(&formatted_without_redundancy(1).0, 1, &create("old", 1, 1));
    let newest = root(&old).blkno();
    let (mut disk, mut file) = (Disk::with_unreadable(&old, &[newest.0]), Memory::default());
    let first = disk.repair_with(&mut file).unwrap();
    assert_eq!(disk.revert(&file), Ok(vec![newest]));
    assert!(differences(&disk.image, &old).into_iter().eq([newest.0]));
    // A blank block would hide that the newest root is lost.
    assert_eq!(disk.repair().unwrap().notes.last(), first.notes.last());
}
