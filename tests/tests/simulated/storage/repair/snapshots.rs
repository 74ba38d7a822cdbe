//! Repair keeps snapshots and their blocks, and drops none without consent.

use super::disk::{Disk, contents, contents_of, restores, root, runs, spoiled};
use super::power_cuts::repair_resumes;
use outrider_core::check::Id;
use outrider_core::format::extent::Extent;
use outrider_core::format::health_block::HealthState;
use outrider_core::format::item::{FileExtent, Mapping, Written};
use outrider_core::format::key::{FileBlock, Key};
use outrider_core::format::quorum::Slot;
use outrider_core::format::slot_copies::SlotCopies;
use outrider_core::format::snapshots::{Era, Snapshot, SnapshotState};
use outrider_core::format::{BLOCK_BYTES, BlockNo, Ino};
use outrider_direct::Error;
use outrider_tests::fixtures::volumes::{
    CLONED, CheckRunner, Draft, HELD_DATA, HELD_RUN, Layout, Tree, root_at,
};
use outrider_tests::sim::cluster::volume::{snapshots, volume};
use outrider_tests::sim::disk_image::DiskImage;

/// Live files, one of which is newer than all that the held run has.
fn draft() -> Draft {
    let mut draft = Draft::consistent();
    draft.file(41, CLONED, 1, false);
    draft
}

fn layout() -> Layout {
    draft().lay_out_with_snapshots()
}

fn good() -> DiskImage {
    spoiled(&layout().image(), HELD_DATA..HELD_DATA + 10)
}

fn records(image: &DiskImage) -> Vec<Snapshot> {
    snapshots(image, &volume(image).unwrap(), &root(image))
}

fn eras(image: &DiskImage) -> Vec<u32> {
    records(image).iter().map(|it| it.era.0).collect()
}

fn held_blocks(image: &DiskImage) -> u64 {
    root(image).fields().held_blocks.get()
}

/// Whether both volumes have the same snapshots, with the same items and data.
fn has_snapshots_of(one: &DiskImage, other: &DiskImage) -> bool {
    let read = |image| -> Vec<_> {
        let read = |it: &Snapshot| (it.spec.name, it.first_ino, contents_of(image, &it.manifest));
        records(image).iter().map(read).collect()
    };
    read(one) == read(other)
}

/// The eras of the snapshots that a check calls corrupt. It must find nothing live.
fn corrupt(image: &DiskImage) -> Vec<u32> {
    let findings = CheckRunner::new(&volume(image).unwrap()).check(image).findings;
    assert!(findings.iter().all(|it| it.is_confined_to_snapshots()), "{findings:?}");
    let corrupt = findings.iter().filter(|it| it.id == Id::SnapshotCorrupt);
    corrupt.map(|it| it.snapshot.unwrap().0).collect()
}

/// Whether the loss of this block changes neither a live file nor a snapshot.
fn costs_nothing(blkno: u64) -> bool {
    let good = good();
    restores(&spoiled(&good, [blkno]), &good).is_ok_and(|image| {
        has_snapshots_of(&image, &good) && records(&image).iter().all(|it| !it.spec.is_private)
    })
}

#[test]
fn snapshots_survive_the_loss_of_what_can_be_derived() {
    let trees = [Tree::Shared, Tree::FreeByBlock].map(|tree| tree.leaf().0);
    let filter = runs(&good())[0].1.extent().last().0;
    for blkno in trees.into_iter().chain([HELD_RUN + 1, filter]) {
        assert!(costs_nothing(blkno), "block {blkno}");
    }
    let image = restores(&spoiled(&good(), [Tree::Shared.leaf().0]), &good()).unwrap();
    assert_eq!(held_blocks(&image), held_blocks(&good()));
}

/// Whether a lost manifest leaves the snapshots alone, and the same files as without them.
fn is_held_run_ignored() -> bool {
    let [mut with, mut without] = [good(), draft().lay_out().image()]
        .map(|it| Disk::new(&spoiled(&it, [Tree::Manifest.leaf().0])));
    let (found, expected) = (with.repair_cleanly(), without.repair_cleanly().unwrap());
    // The values may differ, because the extents of examined files become cloned.
    found.is_ok_and(|it| it.files == expected.files)
        && contents(&with.image).keys().eq(contents(&without.image).keys())
        && has_snapshots_of(&with.image, &good())
}

#[test]
fn search_for_lost_runs_adopts_none_of_a_snapshot() {
    assert!(is_held_run_ignored());
}

#[test]
fn lost_live_run_costs_no_snapshot() {
    let good = good();
    for (_, run) in runs(&good) {
        let mut disk = Disk::new(&spoiled(&good, [run.blkno.get()]));
        let report = disk.repair().unwrap();
        assert!(report.notes.iter().any(|it| it.text.starts_with("snapshot old has lost items")));
        assert_eq!(corrupt(&disk.image), [1, 2]);
        assert!(records(&disk.image).iter().all(|it| !it.spec.is_private));
        let mut again = Disk::new(&disk.image);
        assert!(again.repair().unwrap().has_loss() && !again.is_written());
        disk.image.write(run.blkno.get(), good.block(run.blkno.get()).clone());
        assert!(has_snapshots_of(&disk.image, &good));
    }
}

/// Whether a snapshot keeps the blocks of the items that it has lost.
fn holds_blocks_of_lost_items() -> bool {
    let mut disk = Disk::new(&spoiled(&good(), [HELD_RUN, Tree::Shared.leaf().0]));
    disk.repair().unwrap();
    assert_eq!(corrupt(&disk.image), [1]);
    let mut disk = Disk::new(&spoiled(&good(), [HELD_RUN, Tree::OpenSeqs.leaf().0]));
    disk.repair().unwrap();
    held_blocks(&disk.image) == held_blocks(&good())
}

#[test]
fn corrupt_snapshot_holds_its_blocks_until_it_is_dropped() {
    assert!(holds_blocks_of_lost_items());
    let mut disk = Disk::new(&spoiled(&good(), [HELD_RUN]));
    disk.options.drops_corrupt_snapshots = true;
    assert!(disk.repair_cleanly().unwrap().drops_snapshots);
    assert_eq!((eras(&disk.image), held_blocks(&disk.image)), (vec![2], 0));
}

/// The eras of the snapshots that the volume remembers as corrupt.
fn remembered(image: &DiskImage) -> Vec<u32> {
    let mut health = HealthState::default();
    for blkno in Slot::ALL.into_iter().flat_map(HealthState::copies) {
        health.keep_if_newer(image.block(blkno.0), &volume(image).unwrap().volume(), blkno);
    }

    let is_named = |snapshot: &Snapshot| {
        health.stored.incidents.iter().any(|incident| incident.names_snapshot(snapshot))
    };
    records(image).into_iter().filter(is_named).map(|snapshot| snapshot.era.0).collect()
}

/// Whether a repair stores the corrupt snapshots once, with or without anything else to do.
fn are_corrupt_snapshots_remembered() -> bool {
    let live_run = runs(&good())[0].1.blkno.get();
    [(HELD_RUN, vec![1]), (live_run, vec![1, 2])].into_iter().all(|(blkno, eras)| {
        let mut disk = Disk::new(&spoiled(&good(), [blkno]));
        disk.repair().unwrap();
        let mut again = Disk::new(&disk.image);
        again.repair().unwrap();
        remembered(&disk.image) == eras && !again.is_written()
    })
}

#[test]
fn volume_remembers_the_corrupt_snapshots_that_a_repair_keeps() {
    assert!(are_corrupt_snapshots_remembered());
}

fn is_refused(image: &DiskImage) -> bool {
    let mut disk = Disk::new(image);
    disk.repair() == Err(Error::LostSnapshots) && !disk.is_written()
}

#[test]
fn snapshot_that_cannot_be_kept_needs_consent() {
    let manifest = records(&good())[1].manifest.node.blkno();
    let mut overwriting = Draft::consistent();
    overwriting.file(20, HELD_RUN, 1, false);
    for (image, left) in [
        (spoiled(&good(), [manifest.0]), vec![1]),
        (spoiled(&good(), [Tree::Snapshots.leaf().0]), vec![]),
        (spoiled(&overwriting.lay_out_with_snapshots().image(), [HELD_RUN]), vec![2]),
    ] {
        assert!(is_refused(&image));
        let mut disk = Disk::new(&image);
        disk.options.drops_corrupt_snapshots = true;
        assert!(disk.repair_cleanly().unwrap().has_loss());
        assert_eq!((eras(&disk.image), root(&disk.image).fields().era.get()), (left, 2));
    }
}

#[test]
fn deletion_in_progress_is_completed() {
    for state in [SnapshotState::Closing, SnapshotState::Deleting] {
        let mut layout = layout();
        layout.change_snapshot(1, |it| it.state = state);
        assert_eq!(corrupt(&layout.image()), [0u32; 0]);
        let image =
            restores(&spoiled(&layout.image(), [Tree::OpenSeqs.leaf().0]), &good()).unwrap();
        assert_eq!((eras(&image), held_blocks(&image)), (vec![2], 0));
    }
}

#[test]
fn lost_root_reuses_no_era_and_no_inode_number() {
    let mut disk = Disk::new(&spoiled(&good(), [root_at().0]));
    disk.repair_cleanly().unwrap();
    assert!(has_snapshots_of(&disk.image, &good()) && contents(&disk.image) == contents(&good()));
    let (new, old) = (*root(&disk.image).fields(), layout().root);
    assert!(new.era == old.era && new.next_view_ino > old.next_view_ino);
    assert!(records(&disk.image).iter().all(|it| it.spec.is_private));
}

/// Whether snapshots become private if a live file could write to their blocks.
fn are_exposed_snapshots_private() -> bool {
    let mut draft = Draft::consistent();
    draft.file(20, CLONED, 5, false);
    draft.extent(20, 0, 5, Mapping::Data(Written::new(BlockNo(CLONED), Era(2))));
    let mut disk = Disk::new(&draft.lay_out_with_snapshots().image());
    disk.repair_cleanly().unwrap();
    records(&disk.image).iter().map(|it| it.spec.is_private).eq([true; 2])
}

#[test]
fn file_that_could_overwrite_a_snapshot_becomes_shared() {
    assert!(are_exposed_snapshots_private());
}

/// Whether blocks that are held only for a snapshot that lacks them are held for the right one.
fn is_wrong_hold_corrected() -> bool {
    let mut layout = layout();
    layout.put_hold(Extent::new(BlockNo(HELD_DATA), 10), 1, 2);
    let mut disk = Disk::new(&layout.image());
    disk.repair_cleanly().is_ok() && disk.is_written()
}

#[test]
fn hold_for_the_wrong_snapshot_is_corrected() {
    assert!(is_wrong_hold_corrected());
}

#[test]
fn extent_that_a_snapshot_has_elsewhere_becomes_cloned() {
    // The older snapshot has these blocks in file 40, from its first block on.
    for (ino, at) in [(20, HELD_DATA), (40, HELD_DATA + 1)] {
        let mut draft = draft();
        draft.file(ino, at, 10, false);
        let mut disk = Disk::new(&spoiled(&draft.lay_out_with_snapshots().image(), [root_at().0]));
        disk.repair_cleanly().unwrap();
        let items = contents(&disk.image);
        let is_cloned = |ino, last| {
            let with_data = &items[&Key::extent(Ino(ino), last)];
            let extent = FileExtent::parse(last, &with_data[..with_data.len() % BLOCK_BYTES]);
            matches!(extent.unwrap().mapping, Mapping::Data(it) if it.is_cloned)
        };
        assert!(is_cloned(ino, FileBlock(9)) && !is_cloned(41, FileBlock(0)), "file {ino}");
    }
}

#[test]
fn redundancy_is_refused_while_there_are_snapshots() {
    let mut disk = Disk::new(&good());
    assert!(disk.enable_redundancy() == Err(Error::HasSnapshots) && !disk.is_written());
}

#[test]
fn interrupted_repair_of_snapshots_can_be_run_again() {
    repair_resumes(&spoiled(&good(), [Tree::Shared.leaf().0, HELD_RUN + 1])).unwrap();
}

#[cfg(debug_assertions)]
#[test]
fn careless_repairs_of_snapshots_are_caught() {
    use outrider_core::mutant::{Mutant, activate};
    let rules: [(Mutant, fn() -> bool); 6] = [
        (Mutant::ProtectionAssumed, is_wrong_hold_corrected),
        (Mutant::RepairAdoptsHeldRun, is_held_run_ignored),
        (Mutant::SnapshotDroppedUnasked, || {
            is_refused(&spoiled(&good(), [Tree::Snapshots.leaf().0]))
        }),
        (Mutant::CorruptSnapshotHoldsNothing, holds_blocks_of_lost_items),
        (Mutant::RepairForgetsCorruptSnapshots, are_corrupt_snapshots_remembered),
        (Mutant::ReusedSnapshotStaysPublic, are_exposed_snapshots_private),
    ];
    for (mutant, rule) in rules {
        activate(Some(mutant));
        let holds = rule();
        activate(None);
        assert!(!holds, "{mutant:?}");
    }
}
