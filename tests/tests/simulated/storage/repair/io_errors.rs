//! Each read, write and flush of each offline tool fails in turn: once, in a burst, and for good.
//!
//! One case in forty runs by default, and all of them with `OUTRIDER_TRIALS=40`.

use super::disk::{
    Disk, Fault, OPTIONS, Request, contents, differences, root, runs, spoiled, wiped,
};
use super::power_cuts::corrupt;
use super::several_blocks::Reused;
use outrider_core::format::BlockNo;
use outrider_core::format::key::Key;
use outrider_core::format::layout::{FIRST_BLKNO, SUPER_BLKNO, spare_blkno};
use outrider_direct::repair::report::Report;
use outrider_direct::{Error, Memory, Overlay, plan};
use outrider_tests::check::image::check;
use outrider_tests::crash::workload::BaseVolume;
use outrider_tests::fixtures::volumes::{Draft, Tree};
use outrider_tests::sim::cluster::volume::{formatted_without_redundancy, volume};
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::trials::trials;
use std::collections::BTreeMap;

const ONCE: Fault = Fault::Burst(1);
const BURST: Fault = Fault::Burst(200);
const DEAD: Fault = Fault::Burst(u64::MAX);

const CASES: [(Request, Fault); 13] = [
    (Request::Read, ONCE),
    (Request::Read, BURST),
    (Request::Read, Fault::Flaky),
    (Request::Read, Fault::BadSector),
    (Request::Read, DEAD),
    (Request::Write, ONCE),
    (Request::Write, BURST),
    (Request::Write, Fault::Timeouts(200)),
    (Request::Write, Fault::BadSector),
    (Request::Write, Fault::Timeouts(u64::MAX)),
    (Request::Write, DEAD),
    (Request::Flush, ONCE),
    (Request::Flush, DEAD),
];

type Case = (Request, Fault);
type Contents = BTreeMap<Key, Vec<u8>>;

/// Whether a tool must get the same result as without the fault.
fn is_transient((request, fault): Case) -> bool {
    request != Request::Flush && [ONCE, BURST, Fault::Flaky, Fault::Timeouts(200)].contains(&fault)
}

/// Runs `trial` on a disk with each fault at each of the requests that `healthy` has seen. Of every
/// forty cases, `share` run.
fn fail_each_request(
    (name, image): (&str, &DiskImage),
    healthy: &Disk,
    share: u64,
    mut trial: impl FnMut(Disk, Case) -> Result<bool, String>,
) -> Result<(), String> {
    let (mut number, mut done, mut stopped) = (0, 0, 0);
    for (request, fault) in CASES {
        for nth in 0..healthy.requests[request as usize] {
            number += 1;
            // The second term moves the sample through the requests.
            if (number + number / 40) % 40 >= share {
                continue;
            }
            let mut disk = Disk::new(image);
            disk.planned = Some((request, nth, fault));
            let result = trial(disk, (request, fault));
            match result.map_err(|what| format!("{name}, {request:?} {nth}, {fault:?}: {what}"))? {
                true => done += 1,
                false => stopped += 1,
            }
        }
    }
    println!("{name}: requests {:?}; {done} runs succeed, {stopped} stop", healthy.requests);
    Ok(())
}

pub(super) fn require(holds: bool, what: impl std::fmt::Debug) -> Result<(), String> {
    holds.ok_or_else(|| format!("{what:?}"))
}

/// Fails unless the tool had a reason to stop, and says truly whether it has written.
fn may_stop(disk: &Disk, case: Case, error: &Error) -> Result<(), String> {
    require(!is_transient(case), ("it stops", error))?;
    require(error.is_device_written() || !disk.is_written(), ("it has written", error))?;
    let is_device_blamed = |error: &Error| {
        use Error::{Flush, Outage, ReadBack, StillBad, Unproven, Unreadable, Unstable, Write};
        matches!(error, Outage | Unreadable { .. } | Unproven(_) | Unstable(_))
            || matches!(error, Write { .. } | ReadBack(_) | StillBad(_) | Flush(_))
    };
    let cause = if let Error::Interrupted(cause) = error { cause } else { error };
    require(is_device_blamed(cause), ("it blames the volume", error))
}

/// Volumes that take each path through a repair.
pub(super) fn volumes() -> Vec<(&'static str, DiskImage)> {
    let redundant = BaseVolume::new().unwrap().image().clone();
    let mirror = root(&redundant).fields().manifest.node.blkno().0 + 1;
    let item = runs(&redundant)[0].1.blkno.get();
    vec![
        ("clean", Draft::consistent().lay_out().image()),
        ("lost items", corrupt(&[SUPER_BLKNO.0, Tree::Loans.leaf().0])),
        ("redundant", spoiled(&redundant, [mirror, item])),
        ("closing", Reused::new(false).without_later_runs()),
    ]
}

pub(super) fn is_clean_with(image: &DiskImage, expected: &Contents) -> Result<(), String> {
    let findings = check(image, &volume(image).ok_or("no super block")?);
    require(findings.is_empty(), findings)?;
    require(contents(image) == *expected, "files are lost that a healthy device keeps")
}

/// Fails unless a revert gives the old bytes, or is refused without a write.
fn reverts_exactly(repaired: &Disk, file: &Memory, old: &DiskImage) -> Result<(), String> {
    let mut disk = Disk::new(&repaired.image);
    match disk.revert(file) {
        Ok(_) => {}
        // A plan that was begun again has overwritten the file.
        Err(Error::BadUndoFile) => {}
        Err(error) => return Err(format!("the revert fails: {error}")),
    }
    // The contents of a bad sector are unknown. They matter unless it is reported, or unused.
    let is_known = |blkno: &u64| {
        let is_fixed = *blkno < FIRST_BLKNO.0 || *blkno == spare_blkno(old.blocks()).0;
        let is_reported = |report: &Report| report.unreadable.contains(&BlockNo(*blkno));
        Some(*blkno) != repaired.bad_sector || is_fixed && !repaired.shown.iter().any(is_reported)
    };
    let changed: Vec<u64> = differences(&disk.image, old).into_iter().filter(is_known).collect();
    require(changed.is_empty(), ("after a revert these differ", changed))
}

pub(super) fn repair_each(share: u64) -> Result<(), String> {
    for (name, image) in volumes() {
        let mut healthy = Disk::new(&image);
        let is_closed = healthy.repair().map_err(|error| error.to_string())?.is_closed;
        let expected = contents(&healthy.image);
        fail_each_request((name, &image), &healthy, share, |mut disk, case| {
            let mut file = Memory::default();
            let result = disk.repair_with(&mut file);
            reverts_exactly(&disk, &file, &image)?;
            if let Err(error) = &result {
                may_stop(&disk, case, error)?;
                disk = Disk::new(&disk.image);
                disk.repair().map_err(|error| format!("a second repair fails: {error}"))?;
            }
            is_clean_with(&disk.image, &expected)?;
            require(volume(&disk.image).unwrap().is_closed() == is_closed, "the mark differs")?;
            Ok(result.is_ok())
        })?;
    }
    Ok(())
}

#[test]
fn failed_request_costs_a_repair_no_file_and_no_way_back() {
    repair_each(trials(1)).unwrap();
}

/// The plan is that of `repair -n` and of `salvage`.
#[test]
fn failed_read_changes_no_plan_unreported() {
    let dry_run = |disk: &mut Disk| {
        plan(disk, &mut Overlay::new(&mut Memory::default()), &OPTIONS, &mut |_| {})
    };
    for (name, image) in volumes() {
        let mut healthy = Disk::new(&image);
        let expected = dry_run(&mut healthy).unwrap();
        fail_each_request((name, &image), &healthy, trials(1), |mut disk, case| {
            let report = match dry_run(&mut disk) {
                Ok(report) => Report { io_errors: 0, ..report },
                Err(error) => return may_stop(&disk, case, &error).map(|()| false),
            };
            let is_told = report.unreadable.iter().map(|blkno| blkno.0).eq(disk.bad_sector);
            let mut notes = report.notes.iter().filter(|note| !expected.notes.contains(note));
            let is_called_corrupt = notes.any(|note| {
                note.blkno.map(|it| it.0) == disk.bad_sector && note.text.contains("corrupt")
            });
            let is_right =
                report == expected || !is_transient(case) && is_told && !is_called_corrupt;
            require(is_right && !disk.is_written(), report).map(|()| true)
        })
        .unwrap();
    }
}

#[test]
fn failed_request_leaves_a_revert_exact_or_repeatable() {
    for (name, old) in volumes().into_iter().skip(1) {
        let (mut repaired, mut file) = (Disk::new(&old), Memory::default());
        repaired.repair_with(&mut file).unwrap();
        let mut healthy = Disk::new(&repaired.image);
        healthy.revert(&file).unwrap();
        fail_each_request((name, &repaired.image), &healthy, trials(1), |mut disk, case| {
            let result = disk.revert(&file);
            if let Err(error) = &result {
                may_stop(&disk, case, error)?;
                disk = Disk::new(&disk.image);
                disk.revert(&file).map_err(|error| format!("a second revert fails: {error}"))?;
            }
            let changed = differences(&disk.image, &old);
            require(changed.is_empty(), changed).map(|()| result.is_ok())
        })
        .unwrap();
    }
}

#[test]
fn failed_request_costs_enabling_redundancy_no_file() {
    let image = BaseVolume::on(formatted_without_redundancy(1)).unwrap().image().clone();
    let (mut healthy, expected) = (Disk::new(&image), contents(&image));
    healthy.enable_redundancy().unwrap();
    fail_each_request(("tune", &image), &healthy, trials(1), |mut disk, case| {
        let result = disk.enable_redundancy();
        if let Err(error) = &result {
            may_stop(&disk, case, error)?;
            disk = Disk::new(&disk.image);
            disk.enable_redundancy().map_err(|error| format!("a second run fails: {error}"))?;
        }
        let has_parity = runs(&disk.image).iter().all(|(_, run)| run.stripe().is_some());
        require(has_parity, "a run has no parity")?;
        is_clean_with(&disk.image, &expected).map(|()| result.is_ok())
    })
    .unwrap();
}

#[test]
fn bad_sector_costs_files_only_with_consent() {
    let image = Draft::consistent().lay_out().image();
    let blkno = runs(&image)[1].1.blkno.get();
    let mut disk = Disk::with_unreadable(&image, &[blkno]);
    disk.options.accepts_unreadable = false;
    assert_eq!(disk.repair(), Err(Error::Unreadable { first: BlockNo(blkno), blocks: 1 }));
    assert!(!disk.is_written());
    let report = Disk::with_unreadable(&image, &[blkno]).repair_cleanly().unwrap();
    assert!(report.has_loss() && report.unreadable == [BlockNo(blkno)]);
    assert!(report.notes[0].text.contains("is unreadable"), "{report:?}");
}

#[test]
fn one_bad_sector_in_free_space_does_not_close_the_volume() {
    let image = wiped(&Draft::consistent().lay_out().image());
    let free = image.blocks() - 100;
    for unreadable in [&[free][..], &[free, free + 1]] {
        let report = Disk::with_unreadable(&image, unreadable).repair_cleanly().unwrap();
        assert!(report.has_loss() && report.is_closed == (unreadable.len() > 1), "{report:?}");
    }
}
