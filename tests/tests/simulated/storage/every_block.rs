//! Each metadata block of a small volume is made bad in turn, in four ways. The volume is then
//! repaired, compared with the model, written and compacted.
//!
//! One case in twenty runs by default, and all of them with `OUTRIDER_TRIALS=20`.
#![allow(clippy::unwrap_used)] // Tests fail by panicking.

pub(crate) mod files;
pub(crate) mod history;
pub(crate) mod verdict;

use super::repair::disk::Disk;
use history::Sample;
use outrider_core::format::Block;
use outrider_core::format::block::{header, seal};
use outrider_tests::check::image::check;
use outrider_tests::crash::parts::{Part, Place};
use outrider_tests::sim::cluster::volume::volume;
use outrider_tests::sim::rng::Rng;
use outrider_tests::trials::trials;
use std::collections::BTreeMap;
use std::rc::Rc;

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
    match fault {
        Fault::ReadError => Disk::with_unreadable(&image, &[blkno]),
        Fault::Noise | Fault::Zeros | Fault::Older => Disk::new(&image),
    }
}

/// Runs one case, and returns the number of files to restore.
fn trial(sample: &Sample, place: &Place, fault: Fault) -> Result<usize, String> {
    let mut disk = with_fault(sample, place, fault);
    let report = disk.repair_cleanly()?;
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

#[cfg(debug_assertions)]
#[test]
fn item_repair_mutants_are_caught() {
    use outrider_core::mutant::{Mutant, activate};
    let sample = Sample::new(false);
    // Blocks with attributes come first: only they can show a lost ACL.
    let mut places: Vec<_> = sample.places.iter().filter(|it| it.part == Part::Items).collect();
    places.sort_by_cached_key(|place| !verdict::has_acl_without_inode(&sample, place));
    for mutant in [
        Mutant::UncertainTakenAsCertain,
        Mutant::UncertainNotCovered,
        Mutant::PermissionsOutliveAcl,
    ] {
        activate(Some(mutant));
        let failure = |place| Some((place, trial(&sample, place, Fault::Noise).err()?));
        let caught = places.iter().copied().find_map(failure);
        activate(None);
        let (place, what) = caught.unwrap_or_else(|| panic!("{mutant:?} is not caught"));
        println!("{mutant:?}: {place:?}: {}", what.lines().next().unwrap());
        trial(&sample, place, Fault::Noise).unwrap();
    }
}
