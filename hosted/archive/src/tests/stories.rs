//! One failure or rule at a time, on the model.

use super::model::{self, Block, Process, World, flipped, rebuilt, round};
use crate::agent::Agent;
use crate::context::Context;
use crate::mutant::{ACTIVE, Mutant};
use crate::parallel::lock;
use crate::state::State;
use crate::verify::verify;
use crate::volume::{BLOCK, ROOT};
use indicatif::ProgressBar;
use rustix::io::Errno;
use std::sync::Mutex;

pub(super) const FILE: u64 = 10;

pub(super) fn world_with(shape: &str) -> Mutex<World> {
    let world = World::new();
    lock(&world).write(FILE, shape);
    lock(&world).link(FILE, ROOT, "file");
    world
}

/// Starts an agent, and lets it work for some seconds.
pub(super) fn work(world: &Mutex<World>, cx: &Context<'_>, seconds: usize) {
    let mut agent = Agent::start(cx).unwrap().unwrap();
    for _ in 0..seconds {
        lock(world).tick();
        round(world, cx, &mut agent).unwrap();
    }
}

pub(super) fn object(world: &Mutex<World>, end: &str) -> String {
    lock(world).objects.keys().rfind(|name| name.ends_with(end)).unwrap().clone()
}

pub(super) fn corrupt(world: &Mutex<World>, name: &str) {
    let mut world = lock(world);
    let (bytes, _) = world.objects.get_mut(name).unwrap();
    *bytes = flipped(bytes);
}

/// A released file of two windows, whose second is corrupt, and a reader for each.
fn read_corrupt_file() -> (World, String, crate::report::Report) {
    let world = world_with("abcd");
    let process = Process::new(&world);
    let cx = process.context();
    work(&world, &cx, 2);
    let name = object(&world, ".8192");
    corrupt(&world, &name);
    lock(&world).waiters.extend([(FILE, 0), (FILE, 2 * BLOCK)]);
    model::stage(&world, &cx).unwrap();
    let report = cx.report().clone();
    (std::mem::take(&mut *lock(&world)), name, report)
}

#[test]
fn corrupt_object_gives_eio_and_its_name() {
    let (world, name, report) = read_corrupt_file();
    assert_eq!(world.violations, [""; 0]);
    assert_eq!(world.refused, [(FILE, Errno::IO)]);
    assert_eq!(world.offline(FILE), Some(2 * BLOCK));
    assert_eq!(report.problems[0].object, Some(name));
}

#[test]
fn stage_unverified_caught() {
    ACTIVE.set(Some(Mutant::StageUnverified));
    let (world, ..) = read_corrupt_file();
    ACTIVE.set(None);
    assert!(world.violations[0].contains("wrong bytes"));
}

#[test]
fn readers_wait_while_the_target_is_down_or_unmounted() {
    let world = world_with("a");
    let process = Process::new(&world);
    let cx = process.context();
    work(&world, &cx, 2);
    lock(&world).waiters.insert((FILE, 0));
    lock(&world).is_target_down = true;
    model::stage(&world, &cx).unwrap();
    lock(&world).is_target_down = false;
    let objects = std::mem::take(&mut lock(&world).objects);
    model::stage(&world, &cx).unwrap();
    assert!(lock(&world).refused.is_empty() && cx.report().errors.stage.is_some());
    assert!(Agent::start(&cx).is_err());
    lock(&world).objects = objects;
    model::stage(&world, &cx).unwrap();
    assert_eq!(lock(&world).offline(FILE), None);
}

#[test]
fn nothing_is_released_while_the_target_is_full() {
    let world = world_with("a");
    let process = Process::new(&world);
    let mut cx = process.context();
    cx.policy.high = 100;
    work(&world, &cx, 2);
    lock(&world).write(FILE + 1, "b");
    lock(&world).link(FILE + 1, ROOT, "new");
    lock(&world).is_target_full = true;
    cx.policy.high = 0;
    work(&world, &cx, 2);
    assert!(cx.report().errors.copy.is_some());
    assert_eq!([FILE, FILE + 1].map(|ino| lock(&world).offline(ino).is_some()), [false; 2]);
    lock(&world).is_target_full = false;
    work(&world, &cx, 2);
    assert_eq!([FILE, FILE + 1].map(|ino| lock(&world).offline(ino).is_some()), [true; 2]);
}

#[test]
fn oldest_files_are_released_down_to_the_low_watermark() {
    let world = World::new();
    let process = Process::new(&world);
    let mut cx = process.context();
    (cx.policy.high, cx.policy.low) = (8, 4);
    let offline = || (10..14).map(|ino| lock(&world).offline(ino).is_some()).collect::<Vec<_>>();
    for ino in (10..14).rev() {
        assert_eq!(offline(), [false; 4]);
        lock(&world).write(ino, "ab");
        lock(&world).link(ino, ROOT, &ino.to_string());
        work(&world, &cx, 2);
    }
    assert_eq!(offline(), [false, false, true, true]);
}

#[test]
fn file_is_copied_when_it_has_settled_and_again_after_a_read_error() {
    let world = world_with("a");
    let process = Process::new(&world);
    let mut cx = process.context();
    (cx.policy.high, cx.policy.settle_ms) = (100, 2500);
    work(&world, &cx, 3);
    assert_eq!(cx.report().counters.copied_files, 0);
    lock(&world).change(FILE).is_unreadable = true;
    work(&world, &cx, 4);
    assert_eq!(cx.report().problems.len(), 1);
    lock(&world).change(FILE).is_unreadable = false;
    work(&world, &cx, 1);
    let report = cx.report();
    assert_eq!((report.problems.len(), report.counters.copied_files), (0, 1));
}

#[test]
fn bad_objects_of_online_files_are_written_again() {
    let world = world_with("abc");
    let process = Process::new(&world);
    let (mut cx, hidden) = (process.context(), ProgressBar::hidden());
    cx.policy.high = 100;
    work(&world, &cx, 2);
    let names = [".list", ".0"].map(|end| object(&world, end));
    names.iter().for_each(|name| corrupt(&world, name));
    let found = verify(&cx, false, &hidden).unwrap().bad;
    assert!(found.len() == 2 && found.iter().all(|bad| bad.repaired), "{found:?}");
    assert!(verify(&cx, true, &hidden).unwrap().bad.is_empty());
    lock(&world).objects.retain(|name, _| !names.contains(name));
    cx.policy.high = 0;
    work(&world, &cx, 1);
    assert_eq!(lock(&world).offline(FILE), Some(0));
    assert_eq!(lock(&world).violations, [""; 0]);
    corrupt(&world, &names[1]);
    let found = verify(&cx, false, &hidden).unwrap().bad;
    assert!(!found[0].repaired && found[0].path.as_deref() == Some("file"));
}

#[test]
fn corrupt_catalog_is_replaced_by_a_new_chain() {
    let world = world_with("a");
    let process = Process::new(&world);
    let cx = process.context();
    work(&world, &cx, 2);
    corrupt(&world, &State::read(&process).unwrap().head.unwrap().object());
    assert!(model::prune(&cx, u64::MAX).is_err());
    work(&world, &cx, 2);
    assert!(rebuilt(&world).unwrap()[&FILE].copy.is_some());
}

#[test]
fn prune_keeps_the_states_of_the_retention_time() {
    let world = world_with("a");
    let process = Process::new(&world);
    let cx = process.context();
    work(&world, &cx, 2);
    let before_ms = lock(&world).now_ms;
    lock(&world).write(FILE, "b");
    work(&world, &cx, 8);
    let pruned = |since_ms| model::prune(&cx, since_ms).unwrap();
    assert_eq!(pruned(before_ms).kept_objects, 2);
    let pruned = pruned(u64::MAX);
    assert!(pruned.kept_objects == 1 && pruned.deleted_catalogs > 0, "{pruned:?}");
    model::check_released(&world);
    assert_eq!(lock(&world).violations, [""; 0]);
}

#[test]
fn copy_of_the_volume_only_stages() {
    let world = world_with(" a b");
    let process = Process::new(&world);
    let cx = process.context();
    work(&world, &cx, 2);
    lock(&world).identity += 1;
    assert!(Agent::start(&cx).unwrap().is_none());
    assert!(model::prune(&cx, u64::MAX).is_err());
    // As a rebuild leaves it that could not read the list.
    lock(&world).change(FILE).blocks.fill(Block::Offline);
    lock(&world).waiters.insert((FILE, 0));
    model::stage(&world, &cx).unwrap();
    let blocks = [Block::Hole, Block::Online, Block::Hole, Block::Online];
    assert_eq!(lock(&world).inodes[&FILE].blocks, blocks);
}
