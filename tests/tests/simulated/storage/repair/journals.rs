//! Repair replays what a server would, whichever structure that leads to the journal is lost.

use super::disk::{Disk, root, spoiled};
use outrider_core::format::layout::FIRST_BLKNO;
use outrider_core::format::super_block::Super;
use outrider_direct::repair::report::{NoteKind, Report};
use outrider_tests::crash::recovery::tree;
use outrider_tests::crash::volume::{MountedImage, Tree, read_tree};
use outrider_tests::fixtures::journals;
use outrider_tests::model::User;
use outrider_tests::model::script::{OpenArg, Step, Subject};
use outrider_tests::model::walk::Walk;
use outrider_tests::sim::cluster::volume::{formatted_without_redundancy, volume};
use outrider_tests::sim::disk_image::DiskImage;
use std::collections::BTreeSet;

/// A crashed volume, and the files that its client had synced.
struct Crash {
    image: DiskImage,
    files: Tree,
}

/// Crashes after a first and a second sync that are only in the journal, and after a commit that
/// has changed the synced file again.
fn crashes() -> (Super, [Crash; 3]) {
    let (image, volume) = formatted_without_redundancy(1);
    let cluster = MountedImage::new(image, volume, 1);
    cluster.mount().unwrap();
    let mut walk = Walk::over(cluster.clone());
    let mut created = BTreeSet::new();
    let mut write = |name: &'static str, len: u32, is_synced: bool| {
        let create = created.insert(name).then_some(0o644);
        let how = OpenArg { read: true, write: true, create, truncate: true, append: false };
        let open = Step::Open { slot: 0, path: vec![name], how };
        let steps = [open, Step::Write { slot: 0, at: 0, len, byte: len as u8 }];
        let sync = is_synced.then_some(Step::Fsync { slot: 0 });
        for step in steps.into_iter().chain(sync).chain([Step::Close { slot: 0 }]) {
            walk.run(&User::ROOT, &step).unwrap();
        }
        if !is_synced {
            cluster.idle().unwrap();
        }
        let image = cluster.world().borrow().disk().image();
        Crash { image, files: read_tree(&mut cluster.clone()).unwrap().0 }
    };
    write("old", 5000, false);
    (volume, [write("one", 100, true), write("two", 9000, true), write("two", 7, false)])
}

fn repaired(image: &DiskImage) -> Result<(Report, Tree), String> {
    let mut disk = Disk::new(image);
    let report = disk.repair_cleanly()?;
    Ok((report, tree(disk.image.clone(), &volume(&disk.image).unwrap(), 2)?))
}

/// Loses each structure in turn.
fn survives(crash: &Crash) -> Result<(), String> {
    let root = root(&crash.image);
    let [clients, loans] = [root.fields().clients, root.fields().loans].map(|it| it.node.blkno().0);
    let first_mebibyte = (0..FIRST_BLKNO.0).collect();
    for lost in
        [vec![clients], vec![loans], vec![clients, loans], vec![root.blkno().0], first_mebibyte]
    {
        let (report, files) = repaired(&spoiled(&crash.image, lost.iter().copied()))?;
        if files != crash.files || report.has_loss() {
            return Err(format!(
                "without block {} and {} more: {report:?}",
                lost[0],
                lost.len() - 1
            ));
        }
    }
    Ok(())
}

#[test]
fn syncs_survive_lost_trees_and_roots() {
    let (volume, [_, logged, committed]) = crashes();
    let unreplayed = |crash: &Crash| journals::read(&crash.image, &volume, &root(&crash.image));
    assert!(!unreplayed(&logged)[0].runs.is_empty() && unreplayed(&committed)[0].runs.is_empty());
    let mut disk = Disk::new(&logged.image);
    assert!(disk.repair().unwrap().is_empty() && !disk.is_written());
    survives(&logged).unwrap();
    survives(&committed).unwrap();
}

#[test]
fn bad_journal_run_costs_only_its_sync() {
    let (volume, [first, second, _]) = crashes();
    let journal = &journals::read(&second.image, &volume, &root(&second.image))[0];
    let run = journal.runs.last().unwrap();
    let (report, files) = repaired(&spoiled(&second.image, [run.blkno.get()])).unwrap();
    assert!(report.notes.iter().any(|note| note.kind == NoteKind::Journal && note.may_lose_data));
    assert_eq!(files, first.files);
    let (report, files) = repaired(&spoiled(&second.image, [run.extent().last().0])).unwrap();
    assert!(!report.has_loss() && files == second.files);
}

#[cfg(debug_assertions)]
#[test]
fn replayed_committed_entry_is_caught() {
    use outrider_core::mutant::{Mutant, activate};
    let (_, [.., committed]) = crashes();
    activate(Some(Mutant::RepairReplaysCommittedEntry));
    let result = survives(&committed);
    activate(None);
    assert!(result.is_err());
}
