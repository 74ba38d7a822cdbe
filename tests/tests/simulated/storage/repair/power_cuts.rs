//! Power cuts in a repair, in its reversal, and while redundancy is enabled; the undo file.
//!
//! Each write is cut with all earlier writes landed, and with only itself landed since the last
//! flush. One in 16 of the other subsets and torn writes runs by default, and all of them with
//! `OUTRIDER_TRIALS=16`.

use super::disk::{Disk, contents, runs, spoiled};
use outrider_core::check::Id;
use outrider_core::format::item::Mapping;
use outrider_core::format::layout::{FIRST_BLKNO, SUPER_BLKNO};
use outrider_core::format::run::SEGMENT_BLOCKS;
use outrider_core::format::snapshots::Era;
use outrider_core::format::{Block, BlockNo};
use outrider_direct::{Device, Enabled, Error, Memory};
use outrider_tests::check::image::check;
use outrider_tests::crash::recovery::{record, tree};
use outrider_tests::crash::workload::BaseVolume;
use outrider_tests::crash::{Bounds, Cut, Recording, Step, explore};
use outrider_tests::fixtures::volumes::{Draft, Tree, VOLUME_BLOCKS, root_at};
use outrider_tests::sim::cluster::volume::{formatted, formatted_without_redundancy, volume};
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::trials::trials;
use std::assert_matches;
use std::rc::Rc;

const BOUNDS: Bounds = Bounds { exhaustive_max: 3, few: 1, torn_max: 2, tears: &[0x01, 0xfe] };

pub(crate) fn cut_each_write(
    recording: &Recording,
    mut recover: impl FnMut(&Cut, DiskImage) -> Result<(), String>,
) -> Result<(), String> {
    let mut number = 0;
    let explored = explore(recording, &BOUNDS, |cut, image| {
        number += 1;
        let is_plain = cut.torn.is_none() && (cut.lost.is_empty() || cut.landed.len() == 1);
        if is_plain || number % 16 < trials(1) { recover(cut, image) } else { Ok(()) }
    });
    explored.map(drop).map_err(|failure| failure.to_string())
}

/// A volume with a lost item block, and these other blocks.
pub(super) fn corrupt(others: &[u64]) -> DiskImage {
    let image = Draft::consistent().lay_out().image();
    spoiled(&image, others.iter().copied().chain([runs(&image)[1].1.blkno.get()]))
}

/// Whether a second repair completes each interrupted one, with the same result.
pub(super) fn repair_resumes(image: &DiskImage) -> Result<(), String> {
    let mut whole = Disk::new(image);
    whole.repair_cleanly()?;
    let expected = contents(&whole.image);
    cut_each_write(&whole.recording, |_, image| {
        let mut disk = Disk::new(&image);
        let report = disk.repair().map_err(|error| error.to_string())?;
        let findings = check(&disk.image, &volume(&disk.image).ok_or("no super block")?);
        match findings.is_empty() && contents(&disk.image) == expected {
            true => Ok(()),
            false => Err(format!("the result differs: {findings:?}, {report:?}")),
        }
    })
}

#[test]
fn interrupted_repair_can_be_run_again() {
    repair_resumes(&corrupt(&[SUPER_BLKNO.0, Tree::Loans.leaf().0])).unwrap();
    repair_resumes(&corrupt(&[Tree::Manifest.leaf().0])).unwrap();
}

#[test]
fn interrupted_repair_without_a_root_can_be_run_again() {
    repair_resumes(&corrupt(&[root_at().0])).unwrap();
}

#[cfg(debug_assertions)]
#[test]
fn repair_root_before_flush_is_caught() {
    use outrider_core::mutant::{Mutant, activate};
    activate(Some(Mutant::RepairRootBeforeFlush));
    let result = repair_resumes(&corrupt(&[]));
    activate(None);
    assert!(result.unwrap_err().starts_with("power cut"));
}

#[test]
fn revert_gives_the_old_bytes_after_any_power_cut() {
    let old = corrupt(&[SUPER_BLKNO.0, 0]);
    let (mut repaired, mut file) = (Disk::new(&old), Memory::default());
    repaired.repair_with(&mut file).unwrap();
    let mut reverted = Disk::new(&repaired.image);
    reverted.revert(&file).unwrap();
    let steps = 0..repaired.recording.steps().len();
    let written: Vec<u64> = steps.filter_map(|step| repaired.recording.blkno(step)).collect();
    for recording in [&repaired.recording, &reverted.recording] {
        cut_each_write(recording, |_, image| {
            let mut disk = Disk::new(&image);
            disk.revert(&file).map_err(|error| error.to_string())?;
            let differs = |at: &&u64| disk.image.block(**at).0 != old.block(**at).0;
            written.iter().find(differs).map_or(Ok(()), |at| Err(format!("block {at} differs")))
        })
        .unwrap();
    }
    // An interrupted revert can also be followed by a repair.
    let expected = contents(&repaired.image);
    cut_each_write(&reverted.recording, |_, image| {
        let mut disk = Disk::new(&image);
        disk.repair().map_err(|error| error.to_string())?;
        (contents(&disk.image) == expected).ok_or("the result differs".to_owned())
    })
    .unwrap();
}

#[test]
fn undo_file_is_durable_before_the_device_is_written() {
    let (mut disk, mut file) = (Disk::new(&corrupt(&[])), Disk::new(&DiskImage::new(1000)));
    file.unwritable.insert(0);
    assert!(matches!(disk.repair_with(&mut file), Err(Error::Overlay(_))) && !disk.is_written());
    let mut file = Disk::new(&DiskImage::new(1000));
    disk.repair_with(&mut file).unwrap();
    let [.., Step::Flushed { .. }, Step::Write { blkno: 0, .. }, Step::Flushed { .. }] =
        file.recording.steps()
    else {
        panic!("the header is not written between two flushes");
    };
}

#[test]
fn revert_refuses_what_does_not_fit() {
    let base = BaseVolume::new().unwrap();
    let (mut disk, mut file) =
        (Disk::new(&spoiled(base.image(), 0..FIRST_BLKNO.0)), Memory::default());
    disk.repair_with(&mut file).unwrap();
    let refusal = |image: &DiskImage, file: &Memory| {
        let mut disk = Disk::new(image);
        disk.revert(file).err().filter(|_| !disk.is_written())
    };
    assert_eq!(refusal(&corrupt(&[]), &file), Some(Error::OtherVolume));
    assert_eq!(refusal(&disk.image, &Memory::default()), Some(Error::BadUndoFile));
    for blkno in [0, file.blocks() * 3 / 4, file.blocks() - 1].map(BlockNo) {
        let (mut altered, mut block) = (file.clone(), [Block::ZERO]);
        altered.read(blkno, &mut block).unwrap();
        block[0].0[30] ^= 1;
        altered.write(blkno, &block).unwrap();
        assert_eq!(refusal(&disk.image, &altered), Some(Error::BadUndoFile));
    }
    let mut served = disk.image.clone();
    let recording = record(served.clone(), &volume(&served).unwrap(), 2);
    for step in recording.unwrap().steps() {
        if let Step::Write { blkno, data, .. } = step {
            served.write(*blkno, Rc::clone(data));
        }
    }
    assert_matches!(refusal(&served, &file), Some(Error::Changed(_)));
    assert_eq!(refusal(&disk.image, &file), None);
}

#[test]
fn interrupted_enabling_of_redundancy_opens_and_completes() {
    let base = BaseVolume::on(formatted_without_redundancy(1)).unwrap();
    let (expected, files) = (contents(base.image()), tree(base.image().clone(), base.volume(), 2));
    let mut whole = Disk::new(base.image());
    let converted = runs(base.image()).len() as u64;
    let enabled = Enabled { was_off: true, runs_rewritten: converted, avoided: Vec::new() };
    assert_eq!(whole.enable_redundancy(), Ok(enabled));
    assert_eq!(tree(whole.image.clone(), &volume(&whole.image).unwrap(), 2), files);
    cut_each_write(&whole.recording, |cut, image| {
        let last = cut.steps.checked_sub(1).and_then(|step| whole.recording.blkno(step));
        if last.is_some_and(|at| image.block(at).0 == Block::ZERO.0 && at >= FIRST_BLKNO.0) {
            return Ok(());
        }
        let before = volume(&image).ok_or("no super block")?;
        let harmless = [Id::Leak, Id::Spare, Id::Ring, Id::RootCopy];
        if let Some(found) = check(&image, &before).iter().find(|it| !harmless.contains(&it.id)) {
            return Err(format!("check finds {found:?}"));
        }
        // Once a fixed block is written, a server may see another state.
        let is_fixed = last.is_some_and(|at| at < FIRST_BLKNO.0 && !(32..39).contains(&at));
        if is_fixed && cut.lost.is_empty() && tree(image.clone(), &before, 2) != files {
            return Err("a server shows other files".to_owned());
        }
        let mut disk = Disk::new(&image);
        disk.enable_redundancy().map_err(|error| error.to_string())?;
        let after = volume(&disk.image).ok_or("no super block")?;
        let is_complete = after.is_redundant()
            && runs(&disk.image).iter().all(|(_, run)| run.stripe().is_some())
            && check(&disk.image, &after).is_empty()
            && contents(&disk.image) == expected;
        is_complete.ok_or("the second run does not complete it".to_owned())
    })
    .unwrap();
}

#[test]
fn long_runs_get_parity_in_batches_on_a_nearly_full_volume() {
    let mut draft = Draft::consistent();
    (0..60).for_each(|number| draft.attribute(7, &format!("user.{number}"), &[number; 60_000]));
    for (start, end) in [(2400, 4096), (4200, 6000), (7400, VOLUME_BLOCKS - 1)] {
        draft.extent(3, start, end - start, Mapping::Reserved(BlockNo(start), Era(0)));
    }
    let image = draft.lay_out().image();
    let mut disk = Disk::new(&image);
    assert!(matches!(disk.enable_redundancy(), Err(Error::TooFull { .. })) && !disk.is_written());
    disk.options.accepts_full = true;
    assert_eq!(disk.enable_redundancy().unwrap().runs_rewritten, runs(&image).len() as u64);
    let (after, new_runs) = (volume(&disk.image).unwrap(), runs(&disk.image));
    assert!(after.generation() > draft.volume.generation() + 2, "there were several batches");
    assert!(new_runs.iter().all(|(_, run)| run.stripe().is_some()));
    assert!(new_runs.iter().any(|(_, run)| run.blocks() == SEGMENT_BLOCKS));
    assert!(check(&disk.image, &after).is_empty() && contents(&disk.image) == contents(&image));
}

#[test]
fn enabling_redundancy_writes_nothing_if_done_or_corrupt() {
    let mut disk = Disk::new(&formatted(1).0);
    assert!(disk.enable_redundancy() == Ok(Enabled::default()) && !disk.is_written());
    let image = Draft::consistent().lay_out().image();
    let all_items = runs(&image).into_iter().skip(1).map(|(_, run)| run.blkno.get());
    let mut disk = Disk::new(&spoiled(&image, all_items));
    assert!(disk.enable_redundancy() == Err(Error::NeedsRepair) && !disk.is_written());
}
