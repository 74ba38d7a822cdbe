//! Each metadata block of a small volume is made bad in turn, in four ways. The volume is then
//! repaired, compared with the model, written and compacted.
//!
//! One case in twenty runs by default, and all of them with `OUTRIDER_TRIALS=20`.
#![allow(clippy::unwrap_used)] // Tests fail by panicking.

pub(crate) mod files;
pub(crate) mod history;
mod verdict;

use history::Sample;
use outrider_core::format::block::{header, seal};
use outrider_core::format::item::Time;
use outrider_core::format::{Block, BlockNo};
use outrider_hal::IoError;
use outrider_repair::report::Report;
use outrider_repair::{Device, Memory, Options, Overlay, Undo, plan, repair};
use outrider_tests::check::image::check;
use outrider_tests::crash::parts::{Part, Place};
use outrider_tests::scenario::mount::volume;
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::sim::rng::Rng;
use outrider_tests::trials::trials;
use std::collections::BTreeMap;
use std::rc::Rc;

const OPTIONS: Options = Options { cluster_key: [4; 32], now: Time { sec: 3_000_000, nsec: 0 } };

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Noise,
    Zeros,
    /// What the block held before, as after a lost write.
    Older,
    /// Reads fail until the block is written.
    ReadError,
}

const FAULTS: [Fault; 4] = [Fault::Noise, Fault::Zeros, Fault::Older, Fault::ReadError];

/// An image as a device.
pub(super) struct Disk {
    image: DiskImage,
    unreadable: Option<u64>,
}

impl Disk {
    pub(super) fn new(image: DiskImage) -> Disk {
        Disk { image, unreadable: None }
    }

    fn with_fault(sample: &Sample, place: &Place, fault: Fault) -> Disk {
        let (blkno, mut block) = (place.blkno.0, Block::ZERO);
        let now = sample.image.block(blkno);
        match fault {
            Fault::Noise | Fault::ReadError => Rng::new(blkno).fill(&mut block.0),
            Fault::Zeros => {}
            Fault::Older => {
                let mut before = sample.earlier.iter().rev().map(|image| image.block(blkno));
                match before.find(|old| old.0 != now.0 && old.0 != Block::ZERO.0) {
                    Some(old) => block.0 = old.0,
                    None if place.part.has_version() => {
                        block.0 = now.0;
                        let (seq, part) = (header(now).seq.get().wrapping_sub(1), place.part);
                        seal(&mut block, &sample.volume.volume(), part.magic(), place.blkno, seq);
                    }
                    None => {}
                }
            }
        }
        let mut image = sample.image.clone();
        image.write(blkno, Rc::new(block));
        Disk { image, unreadable: (fault == Fault::ReadError).then_some(blkno) }
    }
}

impl Device for Disk {
    fn blocks(&self) -> u64 {
        self.image.blocks()
    }

    fn read(&mut self, start: BlockNo, blocks: &mut [Block]) -> Result<(), IoError> {
        for (blkno, block) in (start.0..).zip(blocks) {
            if self.unreadable == Some(blkno) {
                return Err(IoError::Device);
            }
            block.0 = self.image.block(blkno).0;
        }
        Ok(())
    }

    fn write(&mut self, start: BlockNo, blocks: &[Block]) -> Result<(), IoError> {
        for (blkno, block) in (start.0..).zip(blocks) {
            self.unreadable.take_if(|unreadable| *unreadable == blkno);
            self.image.write(blkno, Rc::new(block.clone()));
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), IoError> {
        Ok(())
    }
}

/// Repairs a disk, and verifies that it is clean and that a second repair would write nothing.
pub(super) fn repair_cleanly(disk: &mut Disk) -> Result<Report, String> {
    let mut store = Memory::new(1 << 20);
    let overlay = &mut Overlay::new(&mut store);
    let report = repair(disk, overlay, &OPTIONS, Undo::Skip, &mut |_, _| true, &mut |_| {});
    let report = report.map_err(|error| format!("repair fails: {error}"))?;
    let findings = check(&disk.image, &volume(&disk.image).ok_or("no super block")?);
    if !findings.is_empty() {
        return Err(format!("check finds {findings:?}"));
    }
    let mut overlay = Overlay::new(&mut store);
    match plan(disk, &mut overlay, &OPTIONS, &mut |_| {}) {
        Ok(again) if again.is_empty() && overlay.is_empty() => Ok(report),
        again => Err(format!("a second repair gives {again:?}")),
    }
}

/// Runs one case, and returns the number of files to restore.
fn trial(sample: &Sample, place: &Place, fault: Fault) -> Result<usize, String> {
    let mut disk = Disk::with_fault(sample, place, fault);
    let report = repair_cleanly(&mut disk)?;
    let volume = volume(&disk.image).ok_or("no super block")?;
    let mut cluster = history::mount(disk.image, volume, 9)?;
    let found = files::read(&mut cluster).map_err(|error| format!("reading fails: {error:?}"))?;
    verdict::judge(sample, place, &report, &found).map_err(|what| format!("{what}\n{report:?}"))?;
    let highest = found.keys().copied().max().unwrap_or_default().max(sample.highest_ino);
    history::write_and_compact(&cluster, highest)?;
    let findings = check(&cluster.world().borrow().disk().image(), &volume);
    match findings.is_empty() {
        true => Ok(report.to_restore().count()),
        false => Err(format!("after a compaction check finds {findings:?}")),
    }
}

fn run_cases(is_redundant: bool) {
    let sample = Sample::new(is_redundant);
    let cases = sample.places.iter().flat_map(|place| FAULTS.map(|fault| (place, fault)));
    let mut totals: BTreeMap<Part, (usize, usize)> = BTreeMap::new();
    let mut failures = Vec::new();
    for (number, (place, fault)) in (0..).zip(cases) {
        // The second term moves the sample through the faults.
        if (number + number / 20) % 20 >= trials(1) {
            continue;
        }
        match trial(&sample, place, fault) {
            Ok(lost) => {
                let (count, most) = totals.entry(place.part).or_default();
                (*count, *most) = (*count + 1, lost.max(*most));
            }
            Err(what) => failures.push(format!("{place:?}, {fault:?}: {what}")),
        }
    }
    println!("{} inodes, runs by level {:?}", sample.files.len(), sample.level_runs);
    println!("cases, and the most files to restore: {totals:?}");
    assert!(failures.is_empty(), "{} cases fail:\n{}", failures.len(), failures.join("\n"));
    assert!(totals.contains_key(&Part::Items));
}

#[test]
fn bad_block_costs_only_the_files_that_it_describes() {
    run_cases(false);
}

#[test]
fn bad_block_costs_nothing_with_redundancy() {
    run_cases(true);
}

/// Needs `RUSTFLAGS="--cfg outrider_mutants"`.
#[cfg(outrider_mutants)]
#[test]
fn item_repair_mutants_are_caught() {
    use outrider_core::mutant::{Mutant, activate};
    let sample = Sample::new(false);
    // Blocks with attributes come first: only they can show a lost ACL.
    let mut places: Vec<_> = sample.places.iter().filter(|it| it.part == Part::Items).collect();
    places.sort_by_cached_key(|place| !verdict::has_acl_without_inode(&sample, place));
    for mutant in
        [Mutant::DoubtfulTakenAsSure, Mutant::DoubtfulNotCovered, Mutant::PermissionsOutliveAcl]
    {
        activate(Some(mutant));
        let failure = |place| Some((place, trial(&sample, place, Fault::Noise).err()?));
        let caught = places.iter().copied().find_map(failure);
        activate(None);
        let (place, what) = caught.unwrap_or_else(|| panic!("{mutant:?} is not caught"));
        println!("{mutant:?}: {place:?}: {}", what.lines().next().unwrap());
        trial(&sample, place, Fault::Noise).unwrap();
    }
}
