//! A target that throttles or refuses some requests, on the model.

use super::model::{self, Process, World};
use super::recall::{FILE, offline, world_with};
use super::stories::{corrupt, object, work};
use crate::adoption::begin_again;
use crate::context::Context;
use crate::names::Text;
use crate::parallel::lock;
use crate::rebuild::create::Tree;
use crate::record::BAD;
use crate::restore::selection::{Selection, TOP};
use crate::verify::verify;
use crate::volume::Volume;
use crate::{history, restore, state};
use indicatif::ProgressBar;
use std::sync::Mutex;

/// Copies all files, and leaves them online.
pub(super) fn copied<'p>(process: &'p Process<'_>) -> Context<'p> {
    let mut cx = process.context();
    cx.policy.high = 100;
    work(process.world, &cx, 3);
    cx
}

fn throttle_one_object(world: &Mutex<World>, for_ms: u64) {
    let name = object(world, ".0");
    let mut world = lock(world);
    let until_ms = world.now_ms + for_ms;
    world.throttled.insert(name, until_ms);
}

#[test]
fn verify_waits_out_throttling_and_blames_no_object() {
    for (for_ms, unchecked) in [(5000, 0), (1 << 40, 1)] {
        let world = world_with(FILE..FILE + 3, "a");
        let process = Process::new(&world);
        let cx = copied(&process);
        throttle_one_object(&world, for_ms);
        let found = verify(&cx, false, &ProgressBar::hidden()).unwrap();
        assert_eq!((found.files, found.unchecked.len()), (3 - unchecked as u64, unchecked));
        assert!(found.bad.is_empty() && process.index(BAD, (0, 0)).unwrap().is_empty());
    }
}

#[test]
fn copy_that_is_not_delivered_holds_up_no_other_release() {
    for spoiled in FILE..FILE + 3 {
        let world = world_with(FILE..FILE + 3, "a");
        let process = Process::new(&world);
        drop(copied(&process));
        let record = crate::record::Record::read(&process, spoiled, 1).unwrap().unwrap();
        lock(&world).throttled.insert(record.id.object(0), u64::MAX);
        work(&world, &process.context(), 2);
        assert!(offline(&world).into_iter().eq((FILE..FILE + 3).filter(|ino| *ino != spoiled)));
    }
}

#[test]
fn copy_that_cannot_be_rewritten_holds_up_no_other_file() {
    let world = world_with(FILE..FILE + 3, "a");
    let process = Process::new(&world);
    let cx = copied(&process);
    corrupt(&world, &object(&world, ".0"));
    lock(&world).is_target_locked = true;
    assert!(!verify(&cx, false, &ProgressBar::hidden()).unwrap().bad[0].repaired);
    work(&world, &process.context(), 3);
    assert_eq!((offline(&world).len(), process.index(BAD, (0, 0)).unwrap().len()), (2, 1));
    lock(&world).is_target_locked = false;
    work(&world, &process.context(), 3);
    assert_eq!((offline(&world).len(), process.index(BAD, (0, 0)).unwrap().len()), (3, 0));
    assert_eq!(lock(&world).violations, [""; 0]);
}

#[test]
fn restore_that_meets_a_bad_object_keeps_the_original_online() {
    let world = world_with(FILE..FILE + 1, "a");
    let process = Process::new(&world);
    let (cx, dir, hidden) = (copied(&process), tempfile::tempdir().unwrap(), ProgressBar::hidden());
    corrupt(&world, &object(&world, ".0"));
    let head = history::current(&process).unwrap().unwrap();
    let path = ["dir".into(), FILE.to_string()].map(|name| Text(name.into()));
    let selection = Selection::of_path(&process, head, (&path, path[1].clone()), &hidden).unwrap();
    let top = (TOP, std::fs::File::open(dir.path()).unwrap());
    let mut tree = Tree::new(None, &process, top, String::new());
    assert_eq!(restore::create(&cx, &mut tree, &selection, &hidden).unwrap().failed, 1);
    assert_eq!(process.index(BAD, (0, 0)).unwrap(), [(1, FILE)]);
}

#[test]
fn new_target_stays_unverified_while_it_lacks_a_copy() {
    let world = world_with(FILE..FILE + 1, "a");
    let process = Process::new(&world);
    let cx = copied(&process);
    lock(&world).objects.clear();
    begin_again(&process, &process).unwrap();
    for is_full in [true, false] {
        lock(&world).is_target_full = is_full;
        verify(&cx, false, &ProgressBar::hidden()).unwrap();
        assert_eq!(state::unverified(&process).unwrap().is_some(), is_full);
        if !is_full {
            work(&world, &cx, 2);
        }
        assert_eq!(process.index(BAD, (0, 0)).unwrap().len(), usize::from(is_full));
    }
}

#[test]
fn prune_tries_all_copies_and_keeps_their_proof_after_a_refusal() {
    let world = world_with(FILE..FILE + 3, "a");
    let process = Process::new(&world);
    let cx = copied(&process);
    (FILE..FILE + 3).for_each(|ino| lock(&world).delete(ino));
    work(&world, &cx, 8);
    lock(&world).is_target_locked = true;
    let error = model::prune(&cx, u64::MAX).unwrap_err().to_string();
    assert!(error.contains("refused to delete 3"), "{error}");
    lock(&world).is_target_locked = false;
    let pruned = model::prune(&cx, u64::MAX).unwrap();
    assert!(pruned.deleted_objects == 3 && pruned.deleted_catalogs > 0, "{pruned:?}");
}

#[test]
fn doubt_of_a_restored_file_holds_for_its_original() {
    for is_deleted in [false, true] {
        let (world, twin) = (world_with(FILE..FILE + 9, "a"), FILE + 20);
        let process = Process::new(&world);
        let cx = copied(&process);
        let mut inode = (*lock(&world).inodes[&(FILE + 8)]).clone();
        inode.blocks.fill(model::Block::Offline);
        (inode.links, inode.is_excused) = (Vec::new(), true);
        *lock(&world).change(twin) = inode;
        let record = crate::record::Record::read(&process, twin, 1).unwrap().unwrap();
        corrupt(&world, &record.id.object(0));
        lock(&world).waiters.insert((twin, 0));
        model::stage(&world, &cx).unwrap();
        if is_deleted {
            lock(&world).delete(twin);
        }
        work(&world, &process.context(), 8);
        assert_eq!(lock(&world).violations, [""; 0]);
        assert!(lock(&world).offline(FILE + 8).is_some());
    }
}
