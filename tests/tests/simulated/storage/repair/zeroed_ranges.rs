//! Ranges of zeroes among the fixed blocks, as ddrescue leaves them where it could not read.

use super::disk::{Disk, contents, root, zeroed};
use super::io_errors::{is_clean_with, require};
use super::power_cuts::{corrupt, repair_resumes};
use super::several_blocks::{create, served};
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::block::{Magic, header};
use outrider_core::format::layout::{QUORUM_BLKNO, RING_BLOCKS, ROOT_BLKNO, SUPER_BLKNO};
use outrider_tests::sim::cluster::volume::{formatted, formatted_without_redundancy, volume};
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::sim::rng::Rng;
use outrider_tests::trials::trials;

/// A volume with three terms, each of which has created a file. Its last server has not stopped.
/// Also returns the volume before the last term.
fn three_terms(is_redundant: bool) -> (DiskImage, DiskImage) {
    let (image, _) = if is_redundant { formatted(1) } else { formatted_without_redundancy(1) };
    let before = served(&served(&image, 1, &create("one", 1, 4)), 2, &create("two", 1, 4));
    (served(&before, 3, &create("three", 2, 4)), before)
}

/// Draws a range of each ring that ends near the newest root, and mostly one of the quorum blocks.
fn draw(rng: &mut Rng, image: &DiskImage) -> Vec<u64> {
    let (newest, volume) = (root(image).blkno().0, volume(image).unwrap());
    let first = (newest - rng.below(4)).max(ROOT_BLKNO.0);
    let ring = first..(newest + 1 + rng.below(4)).min(ROOT_BLKNO.0 + RING_BLOCKS);
    let mirror = volume.mirror_ring().map(|mirror| mirror.start().0 - ROOT_BLKNO.0);
    let copies = mirror.into_iter().flat_map(|by| ring.start + by..ring.end + by);
    let quorum = QUORUM_BLKNO.0..QUORUM_BLKNO.0 + rng.below(3);
    quorum.chain(ring.clone()).chain(copies).collect()
}

pub(super) fn zeroes_hide_no_commit(count: u64) -> Result<(), String> {
    for is_redundant in [false, true] {
        let (image, _) = three_terms(is_redundant);
        let expected = contents(&image);
        for seed in 0..count {
            let blknos = draw(&mut Rng::new(seed), &image);
            let mut disk = Disk::new(&zeroed(&image, blknos.clone()));
            let result = disk.repair_cleanly().and_then(|report| {
                is_clean_with(&disk.image, &expected)?;
                require(!report.has_loss(), report)
            });
            result.map_err(|what| format!("seed {seed}, blocks {blknos:?}: {what}"))?;
        }
    }
    Ok(())
}

#[test]
fn zeroed_roots_cost_nothing() {
    zeroes_hide_no_commit(trials(8)).unwrap();
}

#[test]
fn term_that_is_zeroed_except_for_its_runs_is_reported() {
    let (image, before) = three_terms(false);
    let is_later = |blkno: &u64| {
        let header = header(image.block(*blkno));
        [Magic::Btree as u32, Magic::Root as u32].contains(&header.magic.get())
            && header.seq.get() > root(&before).commit().0
    };
    let later = image.written(0..image.blocks()).filter(is_later).chain([QUORUM_BLKNO.0]);
    let mut disk = Disk::new(&zeroed(&image, later));
    let result = disk.repair();
    assert!(result.as_ref().map_or(!disk.is_written(), |report| report.has_loss()), "{result:?}");
}

#[test]
fn interrupted_repair_is_not_taken_for_a_lost_commit() {
    repair_resumes(&zeroed(&corrupt(&[]), [QUORUM_BLKNO.0])).unwrap();
}

#[test]
fn bad_file_data_does_not_close_a_volume_with_its_newest_root() {
    let (image, _) = three_terms(false);
    let is_data = |blkno: &u64| image.block(*blkno).0 == [2; BLOCK_BYTES];
    let data = image.written(0..image.blocks()).filter(is_data);
    let bad: Vec<u64> = data.chain([SUPER_BLKNO.0, QUORUM_BLKNO.0]).collect();
    let mut disk = Disk::with_unreadable(&image, &bad);
    let report = disk.repair_cleanly().unwrap();
    assert!(bad.len() > 3 && !report.is_closed && !report.has_loss(), "{report:?}");
    is_clean_with(&disk.image, &contents(&image)).unwrap();
}
