//! Sectors that stay bad after a write, and sectors that fail now and then.

use super::disk::{Disk, OPTIONS, Sector, contents, differences, root, runs, spoiled};
use super::io_errors::{is_clean_with, require, volumes};
use outrider_core::format::head::HEAD_BLKNOS;
use outrider_core::format::layout::{FIRST_BLKNO, SUPER_BLKNO, spare_blkno};
use outrider_core::format::{Block, BlockNo};
use outrider_direct::{Error, Memory, Overlay, salvage};
use outrider_tests::crash::workload::BaseVolume;
use outrider_tests::fixtures::volumes::{Draft, Tree};
use outrider_tests::sim::cluster::volume::{formatted_without_redundancy, volume};
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::sim::rng::Rng;
use outrider_tests::trials::trials;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

fn with_sectors(image: &DiskImage, blknos: impl IntoIterator<Item = u64>, kind: Sector) -> Disk {
    let mut disk = Disk::new(image);
    disk.sectors.extend(blknos.into_iter().map(|blkno| (blkno, kind)));
    disk
}

/// Draws a range of unused blocks around one that the tool has written on a healthy disk.
fn draw(rng: &mut Rng, old: &DiskImage, new: &DiskImage) -> Range<u64> {
    let is_unused = |blkno: &u64| {
        (FIRST_BLKNO.0..spare_blkno(old.blocks()).0).contains(blkno)
            && old.block(*blkno).0 == Block::ZERO.0
            && volume(new).unwrap().root_blknos().all(|root| root.0 != *blkno)
    };
    let written: Vec<u64> = differences(old, new).into_iter().filter(is_unused).collect();
    let (at, reach) = (*rng.pick(&written).unwrap(), *rng.pick(&[0, 8, 100]).unwrap());
    let below = (at - reach..at).rev().take_while(is_unused).count() as u64;
    at - below..at + (at..=at + reach).take_while(is_unused).count() as u64
}

/// Runs `tool` on disks with bad sectors where it writes. The result must not depend on them.
fn avoids_bad_sectors(
    (name, image): (&str, &DiskImage),
    count: u64,
    tool: impl Fn(&mut Disk) -> Result<(), String>,
) -> Result<(), String> {
    let mut healthy = Disk::new(image);
    tool(&mut healthy)?;
    let expected = contents(&healthy.image);
    for seed in 0..count {
        let bad = draw(&mut Rng::new(seed), image, &healthy.image);
        let kind = [Sector::Unreadable, Sector::DropsWrites][seed as usize % 2];
        // Only a write shows that a sector drops writes, so a plan finds few of them.
        let bad =
            if kind == Sector::DropsWrites { bad.start..bad.end.min(bad.start + 8) } else { bad };
        let mut disk = with_sectors(image, bad.clone(), kind);
        tool(&mut disk)
            .and_then(|()| is_clean_with(&spoiled(&disk.image, bad.clone()), &expected))
            .map_err(|what| format!("{name}, seed {seed}, {kind:?} {bad:?}: {what}"))?;
    }
    Ok(())
}

/// Repairs the disk, and verifies on a copy that a revert gives back all readable blocks.
fn repair_revertibly(disk: &mut Disk) -> Result<(), String> {
    let (old, mut file) = (disk.image.clone(), Memory::default());
    disk.options.accepts_unreadable = true;
    disk.repair_with(&mut file).map_err(|error| format!("repair fails: {error}"))?;
    let mut copy = Disk::new(&disk.image);
    copy.sectors = disk.sectors.clone();
    copy.revert(&file).map_err(|error| format!("the revert fails: {error}"))?;
    let changed = differences(&copy.image, &old);
    require(changed.iter().all(|blkno| disk.sectors.contains_key(blkno)), changed)
}

pub(super) fn nothing_is_built_on_bad_sectors(count: u64) -> Result<(), String> {
    for (name, image) in volumes().into_iter().skip(1) {
        avoids_bad_sectors((name, &image), count, repair_revertibly)?;
    }
    let image = BaseVolume::on(formatted_without_redundancy(1)).unwrap().image().clone();
    let tune = |disk: &mut Disk| disk.enable_redundancy().map(drop).map_err(|it| it.to_string());
    avoids_bad_sectors(("tune", &image), count, tune)
}

#[test]
fn sectors_that_stay_bad_cost_no_file_and_no_way_back() {
    nothing_is_built_on_bad_sectors(trials(4)).unwrap();
}

#[test]
fn root_is_not_left_in_a_bad_sector() {
    let good = Draft::consistent().lay_out().image();
    let image = spoiled(&good, [Tree::FreeByBlock.leaf().0]);
    let mut healthy = Disk::new(&image);
    healthy.repair().unwrap();
    let place = root(&healthy.image).blkno();
    for (kind, error) in [(Sector::DropsWrites, None), (Sector::Unreadable, Some(place))] {
        let mut disk = with_sectors(&image, [place.0], kind);
        assert_eq!(disk.repair().err(), error.map(Error::StillBad));
        assert_ne!(root(&disk.image).blkno(), place);
        is_clean_with(&disk.image, &contents(&good)).unwrap();
    }
}

#[test]
fn root_with_an_unwritable_place_moves_in_both_rings() {
    let good = BaseVolume::new().unwrap().image().clone();
    let image = spoiled(&good, [runs(&good)[0].1.blkno.get()]);
    let mut healthy = Disk::new(&image);
    healthy.repair().unwrap();
    let mut disk = Disk::new(&image);
    disk.unwritable.insert(root(&healthy.image).blkno().0);
    repair_revertibly(&mut disk).unwrap();
    is_clean_with(&disk.image, &contents(&healthy.image)).unwrap();
}

#[test]
fn revert_tells_of_a_write_that_was_dropped() {
    let old = spoiled(&Draft::consistent().lay_out().image(), [Tree::FreeByBlock.leaf().0]);
    let (mut repaired, mut file) = (Disk::new(&old), Memory::default());
    repaired.repair_with(&mut file).unwrap();
    let mut disk = with_sectors(&repaired.image, [SUPER_BLKNO.0], Sector::DropsWrites);
    assert_eq!(disk.revert(&file), Err(Error::StillBad(SUPER_BLKNO)));
}

#[test]
fn unreadable_fixed_block_is_written_again() {
    let image = BaseVolume::new().unwrap().image().clone();
    let rings: Vec<BlockNo> = volume(&image).unwrap().root_blknos().collect();
    let step = (rings.len() / trials(4) as usize).max(1);
    for blkno in HEAD_BLKNOS.into_iter().chain(rings.into_iter().rev().step_by(step)) {
        let mut disk = Disk::with_unreadable(&image, &[blkno.0]);
        let report = disk.repair_cleanly().unwrap();
        assert!(!report.has_loss() && disk.reads_left.is_empty(), "{blkno}: {report:?}");
    }
}

/// The volume as a salvage mount sees it, if no weak sector works again.
fn salvaged(disk: &mut Disk) -> Result<DiskImage, String> {
    let (mut store, mut block) = (Memory::default(), Block::ZERO);
    let mut overlay = Overlay::new(&mut store);
    let planned = salvage(disk, &mut overlay, &OPTIONS, &mut |_| {});
    let (report, kept) = planned.map_err(|error| error.to_string())?;
    require(!report.has_loss(), report)?;
    let mut image = spoiled(&disk.image, disk.sectors.keys().copied());
    kept.into_iter().for_each(|(blkno, block)| image.write(blkno.0, Rc::new(*block)));
    for blkno in overlay.blocks().collect::<Vec<_>>() {
        overlay.read(blkno, &mut block).map_err(|error| error.to_string())?;
        image.write(blkno.0, Rc::new(block.clone()));
    }
    Ok(image)
}

pub(super) fn weak_sectors_cost_nothing(count: u64) -> Result<(), String> {
    let mut draft = Draft::consistent();
    (0..30).for_each(|number| draft.attribute(3, &format!("user.{number}"), &[7; 3000]));
    let image = draft.lay_out().image();
    let items = runs(&image)
        .into_iter()
        .flat_map(|(_, run)| run.blkno.get()..run.blkno.get() + u64::from(run.item_blocks.get()));
    let (items, expected): (Vec<u64>, _) = (items.collect(), contents(&image));
    for seed in 0..count {
        let mut rng = Rng::new(seed);
        let weak: BTreeSet<u64> = (0..20).map(|_| *rng.pick(&items).unwrap()).collect();
        let mut disk = with_sectors(&image, weak.clone(), Sector::Weak);
        disk.rng = rng;
        // A weak sector fails nine reads on average before it delivers.
        salvaged(&mut disk)
            .and_then(|seen| is_clean_with(&seen, &expected))
            .and_then(|()| require(disk.failed_reads < 30 * weak.len() as u64, disk.failed_reads))
            .map_err(|what| format!("seed {seed}, blocks {weak:?}: {what}"))?;
    }
    Ok(())
}

#[test]
fn weak_sectors_are_read_until_they_deliver_once() {
    weak_sectors_cost_nothing(trials(8)).unwrap();
}
