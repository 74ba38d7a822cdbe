//! Lost roots and tree nodes, inconsistent volumes, full volumes and failing devices.

use super::disk::{Disk, contents, restores, root, runs, spoiled, wiped};
use crate::storage::check_findings::{count, planted};
use crate::storage::every_block::history::{Sample, mount, write_and_compact};
use outrider_core::format::account::{Account, QuotaKey};
use outrider_core::format::block::{Magic, header, seal};
use outrider_core::format::btree::Node;
use outrider_core::format::item::{FileKind, Inode, Mapping};
use outrider_core::format::key::Key;
use outrider_core::format::layout::{FIRST_BLKNO, SUPER_BLKNO, spare_blkno};
use outrider_core::format::quota::{Limits, Usage};
use outrider_core::format::snapshots::Era;
use outrider_core::format::super_block::Changes;
use outrider_core::format::{BlockNo, Ino};
use outrider_direct::{Error, Memory};
use outrider_tests::check::image::check;
use outrider_tests::crash::Step;
use outrider_tests::crash::parts::{Part, Place, parts};
use outrider_tests::fixtures::volumes::{Draft, Tree, VOLUME_BLOCKS};
use outrider_tests::sim::cluster::volume::{formatted_without_redundancy, volume};
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::trials::trials;
use std::rc::Rc;
use zerocopy::IntoBytes;

fn manifest_nodes(sample: &Sample) -> Vec<u64> {
    let nodes = sample.places.iter().filter(|place| place.part == Part::Node(Tree::Manifest as u8));
    nodes.map(|place| place.blkno.0).collect()
}

fn assert_usable(image: DiskImage) {
    let (volume, highest) = (volume(&image).unwrap(), root(&image).fields().next_ino.get() - 1);
    let cluster = mount(image, volume, 9).unwrap();
    write_and_compact(&cluster, Ino(highest)).unwrap();
    assert_eq!(check(&cluster.world().borrow().disk().image(), &volume), []);
}

#[test]
fn each_planted_defect_is_repaired() {
    let mut failures = Vec::new();
    for (name, image) in planted() {
        let mut disk = Disk::new(&image);
        match disk.repair_cleanly() {
            Ok(report) => assert!(!report.is_empty() && disk.is_written(), "{name}"),
            Err(what) => failures.push(format!("{name}: {what}")),
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn quota_counters_are_rebuilt_and_limits_kept() {
    let mut draft = Draft::consistent();
    count(&mut draft, Usage { inodes: 5, blocks: -3, offline_blocks: 0 });
    let key = Key::quota(QuotaKey::Limits(Account::user(7)));
    let limits = Limits { blocks: 10, inodes: 20, top: Ino(0) }.emit().as_bytes().to_vec();
    draft.items.insert(key, limits.clone());
    let mut disk = Disk::new(&draft.lay_out().image());
    assert!(!disk.repair_cleanly().unwrap().is_empty());
    assert_eq!(contents(&disk.image).get(&key), Some(&limits));
}

#[test]
fn clean_volume_is_not_written() {
    let mut disk = Disk::new(&Draft::consistent().lay_out().image());
    let report = disk.repair().unwrap();
    assert!(report.is_empty() && report.inodes == 11 && !disk.is_written());
}

#[test]
fn lost_manifest_nodes_and_roots_cost_nothing() {
    let sample = Sample::new(false);
    let (image, nodes) = (&sample.image, manifest_nodes(&sample));
    assert!(nodes.len() >= 3, "the manifest has an inner node and leaves");
    // Earlier images have other orders in level 0, journals, and commits in flight.
    for earlier in sample.earlier.iter().rev().take(trials(2) as usize) {
        let top = root(earlier).fields().manifest.node.blkno().0;
        let node = Node::new(earlier.block(top));
        let children = (0..node.count()).filter(|_| node.level() > 0);
        let all = children.map(|slot| node.child(slot).blkno().0).chain([top]);
        restores(&spoiled(earlier, all), earlier).unwrap();
    }
    for node in &nodes {
        restores(&spoiled(image, [*node]), image).unwrap();
    }
    assert_usable(restores(&spoiled(image, nodes), image).unwrap());

    let newest = root(image).blkno().0;
    restores(&spoiled(image, [newest]), image).unwrap();
    restores(&spoiled(image, [newest, newest ^ 1]), image).unwrap();
    let repaired = restores(&spoiled(image, 0..FIRST_BLKNO.0), image).unwrap();
    assert!(root(&repaired).fields().next_ino.get() > sample.highest_ino.0);
    assert_usable(repaired);
}

#[test]
fn return_to_an_older_manifest_is_reported() {
    let sample = Sample::new(false);
    // The roots and the newest nodes are gone. Older nodes have survived, and all their runs.
    let mut image = spoiled(&sample.image, (0..FIRST_BLKNO.0).chain(manifest_nodes(&sample)));
    let older = sample.earlier.last().unwrap();
    for Place { part, blkno } in parts(older, &sample.volume) {
        if part.has_version() {
            image.write(blkno.0, Rc::clone(older.block(blkno.0)));
        }
    }
    let mut disk = Disk::new(&image);
    let report = disk.repair_cleanly().unwrap();
    assert!(report.notes.iter().any(|note| note.may_lose_data), "{report:?}");
    // Its files may have blocks that others have written since, so users are kept out.
    let top = Inode::parse(&contents(&disk.image)[&Key::inode(Ino(1))]).unwrap();
    assert_eq!((top.uid, top.permissions), (0, 0o700));
    assert!(report.is_closed && volume(&disk.image).unwrap().is_closed());
    assert!(report.to_restore().map(|file| file.ino).eq([Ino(1)]), "{report:?}");
    assert!(report.notes.iter().any(|note| note.text.ends_with("owner 0:0 and mode 0755")));

    // A leaf does not pass for the manifest, even if a bad block may explain what it lacks.
    let top = root(&sample.image).fields().manifest.node.blkno().0;
    let is_stale = |at: &u64| {
        header(sample.image.block(*at)).magic.get() == Magic::Btree as u32
            && !manifest_nodes(&sample).contains(at)
    };
    let stale = (FIRST_BLKNO.0..sample.image.blocks()).filter(is_stale);
    let all = runs(&sample.image);
    let items = [all[0].1.blkno.get(), all[all.len() - 1].1.blkno.get()];
    let lost = (0..FIRST_BLKNO.0).chain([top]).chain(stale).chain(items);
    assert_eq!(Disk::new(&spoiled(&sample.image, lost)).repair(), Err(Error::NoManifest));
}

#[test]
fn first_mebibyte_needs_no_scan_with_redundancy() {
    let sample = Sample::new(true);
    let image = wiped(&sample.image);
    let (logged, reads) = image.with_read_log();
    let repaired = restores(&logged, &sample.image).unwrap();
    assert!((reads.borrow().order().len() as u64) < image.blocks() / 8);
    assert_eq!(root(&repaired).fields().next_ino, root(&sample.image).fields().next_ino);
    restores(&spoiled(&sample.image, manifest_nodes(&sample)), &sample.image).unwrap();
    // The blank first ring does not hide that the last copy of the newest root is bad.
    let mirror = sample.volume.other_root_copy(root(&sample.image).blkno()).unwrap();
    let repaired = restores(&spoiled(&image, [mirror.0]), &sample.image).unwrap();
    assert!(root(&repaired).fields().next_ino.get() > 1 << 32);
}

/// A volume without its manifest, and the same volume intact. Its last run is dead: it has the
/// items of a deleted file, and lies in free space or in a file's unwritten blocks.
fn with_dead_run(is_in_file: bool) -> (DiskImage, DiskImage) {
    // Large attributes push the old volume's last run past the runs of the new one.
    let mut old = Draft::consistent();
    old.inode(12, FileKind::Fifo);
    old.name(1, "deleted", 12);
    (0..40).for_each(|number| old.attribute(12, &format!("user.{number}"), &[7; 4000]));
    let old = old.lay_out().image();
    let dead =
        runs(&old).into_iter().map(|(_, run)| run).max_by_key(|run| run.blkno.get()).unwrap();
    let mut draft = Draft::consistent();
    if is_in_file {
        draft.extent(3, 100, dead.blocks(), Mapping::Reserved(dead.extent().start(), Era(0)));
    }
    let layout = draft.lay_out();
    let mut image = layout.image();
    for blkno in dead.extent().start().0..dead.extent().end().0 {
        assert!(!layout.blocks.contains_key(&blkno));
        let mut block = (**old.block(blkno)).clone();
        let magics = [Magic::RunItems, Magic::RunIndex, Magic::RunFilter];
        let magic = magics.into_iter().find(|it| *it as u32 == header(&block).magic.get());
        seal(&mut block, &layout.volume.volume(), magic.unwrap(), BlockNo(blkno), 5);
        image.write(blkno, Rc::new(block));
    }
    (spoiled(&image, [Tree::Manifest.leaf().0]), image)
}

/// Whether a repair brings no item of the deleted file back. The items of these volumes are spread
/// at random and tell little about the order of their runs, so other files may suffer.
fn leaves_file_deleted(image: &DiskImage) -> bool {
    let mut disk = Disk::new(image);
    let report = disk.repair_cleanly().unwrap();
    report.files.iter().all(|file| file.ino != Ino(12))
        && !contents(&disk.image).contains_key(&Key::inode(Ino(12)))
}

#[test]
fn dead_runs_are_not_adopted() {
    assert!(leaves_file_deleted(&with_dead_run(false).0));
    assert!(leaves_file_deleted(&with_dead_run(true).0));
    // Without the free trees, nothing shows which run is the dead one.
    let trees = [Tree::FreeByBlock, Tree::FreeByLength].map(|tree| tree.leaf().0);
    let mut disk = Disk::new(&spoiled(&with_dead_run(false).0, trees));
    assert!(matches!(disk.repair(), Err(Error::DeadRuns { .. })) && !disk.is_written());
}

#[cfg(debug_assertions)]
#[test]
fn adopted_dead_run_is_caught() {
    use outrider_core::mutant::{Mutant, activate};
    activate(Some(Mutant::RepairAdoptsDeadRun));
    let is_deleted = leaves_file_deleted(&with_dead_run(false).0);
    activate(None);
    assert!(!is_deleted);
}

#[test]
fn volume_without_roots_and_manifest_is_refused() {
    let image = Draft::consistent().lay_out().image();
    let mut disk = Disk::new(&spoiled(&image, (0..FIRST_BLKNO.0).chain([Tree::Manifest.leaf().0])));
    assert!(disk.repair() == Err(Error::NoManifest) && !disk.is_written());
    let mut disk = Disk::new(&spoiled(&image, [SUPER_BLKNO.0, spare_blkno(VOLUME_BLOCKS).0]));
    assert!(matches!(disk.repair(), Err(Error::Super(_))) && !disk.is_written());
}

#[test]
fn free_trees_of_several_levels_serve_a_server() {
    let mut draft = Draft::consistent();
    let voters = Some(std::array::from_fn(|at| formatted_without_redundancy(1).1.voter(at as u8)));
    draft.volume =
        draft.volume.changed(&Changes { voters, ..Changes::default() }, [4; 32]).unwrap();
    for number in 0..700 {
        draft.extent(3, 100 + number, 1, Mapping::Reserved(BlockNo(8000 + 2 * number), Era(0)));
    }
    let mut layout = draft.lay_out();
    layout.of_tree(Tree::FreeByBlock).clear();
    layout.of_tree(Tree::FreeByLength).clear();
    let repaired = restores(&layout.image(), &layout.image()).unwrap();
    assert_eq!(root(&repaired).fields().free_by_length.height, 2);
    assert_usable(repaired);
}

/// A volume whose files have all blocks but the takeover reserve and `spare` of the commit
/// reserve. It has a bad index block.
pub(super) fn full(mut draft: Draft, spare: u64) -> (DiskImage, DiskImage) {
    draft.clients.clear();
    draft.quarantine.clear();
    let free = draft.lay_out().of_tree(Tree::FreeByLength).clone();
    let number = |bytes: &[u8]| u64::from_be_bytes(bytes.try_into().unwrap());
    let mut extents: Vec<(u64, u64)> = free
        .keys()
        .map(|key| (number(&key[8..]) + 1 - number(&key[..8]), number(&key[..8])))
        .collect();
    extents.extend(draft.freed.drain(..).map(|extent| (extent.start().0, extent.len())));
    let reserve = draft.lay_out().root.reserve[0];
    extents.push((reserve.start().0 + spare, reserve.len() - spare));
    let fill = |runs_end: u64| {
        let mut draft = draft.clone();
        for (start, end) in extents.iter().map(|(start, blocks)| (*start, start + blocks)) {
            let start = if (512..runs_end).contains(&start) { runs_end } else { start };
            draft.extent(3, 100 + start, end - start, Mapping::Reserved(BlockNo(start), Era(0)));
        }
        draft.lay_out()
    };
    // The new extents make the runs longer.
    let mut layout = fill(fill(0).blocks.keys().max().unwrap() + 1);
    layout.of_tree(Tree::Freed).clear();
    layout.of_tree(Tree::Quarantine).clear();
    layout.root.reserve[0] = reserve.split(spare).0;
    let good = layout.image();
    let run = runs(&good)[0].1;
    (spoiled(&good, [run.blkno.get() + u64::from(run.item_blocks.get())]), good)
}

#[test]
fn full_volume_is_repaired_in_its_reserves_or_refused() {
    let (bad, good) = full(Draft::consistent(), 60);
    assert_eq!(root(&good).fields().free_blocks.get(), 0);
    let mut disk = Disk::new(&bad);
    assert!(matches!(disk.repair(), Err(Error::TooFull { .. })) && !disk.is_written());
    disk.options.accepts_full = true;
    assert!(!disk.repair_cleanly().unwrap().has_loss() && contents(&disk.image) == contents(&good));
    let mut disk = Disk::new(&full(Draft::consistent(), 1).0);
    assert!(disk.repair() == Err(Error::NoSpace) && !disk.is_written());
}

#[test]
fn failing_blocks_are_avoided() {
    let good = Draft::consistent().lay_out().image();
    let run = runs(&good)[0].1;
    let index = run.blkno.get() + u64::from(run.item_blocks.get());
    let bad = spoiled(&good, [index]);
    let mut first = Disk::new(&bad);
    first.repair().unwrap();

    // A block of the new run, a new node, and the place of the new root cannot be written.
    let (mut disk, mut undo) = (Disk::new(&bad), Memory::default());
    let new_root = root(&first.image);
    disk.unwritable
        .insert(runs(&first.image).iter().map(|(_, run)| run.blkno.get()).max().unwrap());
    disk.unwritable.extend([new_root.fields().manifest.node.blkno().0, new_root.blkno().0]);
    assert!(!disk.repair_with(&mut undo).unwrap().has_loss());
    assert_eq!(check(&disk.image, &volume(&disk.image).unwrap()), []);
    assert!(contents(&disk.image) == contents(&good));
    disk.revert(&undo).unwrap();
    for step in disk.recording.steps() {
        if let Step::Write { blkno, .. } = step {
            assert!(disk.image.block(*blkno).0 == bad.block(*blkno).0, "{blkno}");
        }
    }

    let mut disk = Disk::new(&bad);
    disk.times_out = Some(new_root.blkno().0);
    assert!(!disk.repair_cleanly().unwrap().is_empty() && contents(&disk.image) == contents(&good));

    // A block that fails only at its second or third read counts as bad.
    for (blkno, reads) in [(run.blkno.get(), 1), (index + 1, 1)] {
        let mut disk = Disk::new(&spoiled(&good, [SUPER_BLKNO.0]));
        disk.reads_left.insert(blkno, reads);
        disk.options.accepts_unreadable = true;
        let report = disk.repair_cleanly().unwrap();
        assert!(report.notes.iter().any(|note| note.blkno == Some(BlockNo(blkno))), "{report:?}");
    }
}
