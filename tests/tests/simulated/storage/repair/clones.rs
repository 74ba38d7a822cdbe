//! Repair counts shared blocks again, keeps clones in place, and trusts no outdated clone.

use super::disk::{Disk, contents, restores, root, runs, spoiled};
use super::power_cuts::repair_resumes;
use super::structures::full;
use outrider_core::format::BlockNo;
use outrider_core::format::extent::Extent;
use outrider_core::format::item::{Mapping, Written};
use outrider_core::format::references::SharedExtent;
use outrider_direct::repair::report::Outcome;
use outrider_tests::fixtures::volumes::{CLONED, Draft, Layout, Tree, root_at};
use outrider_tests::sim::disk_image::DiskImage;

/// The first of the 200 blocks of a template.
const TEMPLATE: u64 = CLONED + 100;
/// What the files of [`Draft::add_clones`] save.
const SAVED: u64 = 60;

/// A volume on which the files from inode 20 on share the blocks of the template.
fn with_clones(count: u32) -> Draft {
    let mut draft = Draft::consistent();
    draft.add_clones();
    (0..count).for_each(|nth| draft.file(20 + u64::from(nth), TEMPLATE, 200, true));
    draft.shared.push(SharedExtent {
        extent: Extent::new(BlockNo(TEMPLATE), 200),
        count,
        hold: None,
    });
    draft
}

fn saved_blocks(image: &DiskImage) -> u64 {
    root(image).fields().saved_blocks.get()
}

/// Repairs a volume. Returns the files that were moved, and the blocks that sharing then saves.
fn moved(layout: &Layout) -> (Vec<u64>, u64) {
    let mut disk = Disk::new(&layout.image());
    let report = disk.repair_cleanly().unwrap();
    let moved = report.files.iter().filter(|file| file.outcome >= Outcome::Moved);
    (moved.map(|file| file.ino.0).collect(), saved_blocks(&disk.image))
}

/// Lays a volume out whose manifest has lost a run without a trace.
fn with_lost_run(draft: &Draft) -> Layout {
    let mut layout = draft.lay_out();
    layout.put(Tree::Manifest, &[255], &[]);
    layout.root.level_runs[1] += 1;
    layout
}

#[test]
fn hundred_clones_stay_in_place_without_their_counts() {
    let mut draft = with_clones(100);
    let good = draft.lay_out().image();
    let lost = [Tree::References.leaf(), Tree::Shared.leaf(), root_at()];
    let wrong = [1, 101].map(|count| {
        draft.shared[3].count = count;
        draft.lay_out().image()
    });
    for bad in lost.map(|blkno| spoiled(&good, [blkno.0])).iter().chain(&wrong) {
        assert_eq!(saved_blocks(&restores(bad, &good).unwrap()), SAVED + 99 * 200);
    }
}

#[test]
fn clones_stay_on_a_full_volume() {
    let (_, good) = full(with_clones(100), 60);
    assert_eq!(root(&good).fields().free_blocks.get(), 0);
    let mut disk = Disk::new(&spoiled(&good, [Tree::Shared.leaf().0]));
    disk.options.accepts_full = true;
    assert!(!disk.repair_cleanly().unwrap().has_loss() && contents(&disk.image) == contents(&good));
}

#[test]
fn table_of_several_leaves_is_rebuilt_and_mirrored() {
    let mut draft = with_clones(2);
    (0..100).for_each(|nth| draft.file(30 + nth, TEMPLATE + 2 * nth, 1, true));
    let image = draft.lay_out().image();
    let mut disk = Disk::new(&restores(&image, &image).unwrap());
    assert!(disk.enable_redundancy().unwrap().was_off && disk.repair().unwrap().is_empty());
    let table = root(&disk.image).fields().shared;
    assert_eq!((table.height, saved_blocks(&disk.image)), (2, SAVED + 300));
    let top = table.node.blkno().0;
    restores(&spoiled(&disk.image, [top, top + 1]), &image).unwrap();
}

#[test]
fn source_without_its_flag_is_moved_alone_and_still_shares() {
    let mut draft = with_clones(5);
    draft.extent(22, 0, 200, Mapping::Data(Written::exclusive(BlockNo(TEMPLATE))));
    assert_eq!(moved(&with_lost_run(&draft)), (vec![22], SAVED + 4 * 200));
}

/// Whether all files are moved if a third has blocks whose count is 2.
fn is_surplus_file_noticed(is_cloned: bool) -> bool {
    let mut draft = with_clones(2);
    draft.file(30, TEMPLATE + 5, 1, is_cloned);
    moved(&with_lost_run(&draft)) == (vec![20, 21, 30], SAVED + 201)
}

#[test]
fn files_that_outnumber_their_count_after_a_loss_are_moved() {
    assert!(is_surplus_file_noticed(true) && is_surplus_file_noticed(false));
}

#[cfg(debug_assertions)]
#[test]
fn trusted_stale_clones_are_caught() {
    use outrider_core::mutant::{Mutant, activate};
    let mutants = [(Mutant::StaleCloneTrusted, true), (Mutant::ReusedCloneTrusted, false)];
    for (mutant, is_cloned) in mutants {
        activate(Some(mutant));
        let is_noticed = is_surplus_file_noticed(is_cloned);
        activate(None);
        assert!(!is_noticed, "{mutant:?}");
    }
}

#[test]
fn interrupted_repair_of_clones_can_be_run_again() {
    let mut draft = Draft::consistent();
    draft.add_clones();
    let image = draft.lay_out().image();
    let lost = [Tree::Shared.leaf().0, runs(&image)[2].1.blkno.get()];
    repair_resumes(&spoiled(&image, lost)).unwrap();
}
