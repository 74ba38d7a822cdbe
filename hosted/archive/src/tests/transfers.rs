//! Copies that are interrupted, and targets and objects that fail, on the model.

use super::model::{self, Process, World, check_released, round};
use crate::agent::Agent;
use crate::context::Context;
use crate::copy::{Job, copy};
use crate::error::Error;
use crate::mutant::{ACTIVE, Mutant};
use crate::names::{CopyId, DATA, OWNER};
use crate::parallel::lock;
use crate::record::{Attributes, BAD, MARKER, Record};
use crate::release::release;
use crate::verify::verify;
use crate::volume::{Ino, ROOT, Volume};
use indicatif::ProgressBar;
use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

const FILE: Ino = 10;
const WINDOWS: usize = 20;

fn world_with(windows: usize) -> Mutex<World> {
    let world = World::new();
    lock(&world).write(FILE, &"ab".repeat(windows));
    lock(&world).link(FILE, ROOT, "file");
    world
}

/// When each object with file data was written.
fn parts(world: &Mutex<World>) -> BTreeMap<String, u64> {
    let world = lock(world);
    let parts = world.objects.iter().filter(|(name, _)| name.starts_with(DATA));
    parts.map(|(name, (_, time_ms))| (name.clone(), *time_ms)).collect()
}

/// Starts an agent, and returns it with its job for the file.
fn start<'a>(world: &Mutex<World>, cx: &'a Context<'a>) -> (Agent<'a>, Job) {
    let mut agent = Agent::start(cx).unwrap().unwrap();
    lock(world).tick();
    agent.follow(u64::MAX).unwrap();
    let job = std::iter::from_fn(|| agent.take_job()).find(|job| job.ino == FILE).unwrap();
    (agent, job)
}

/// Lets a new agent work for some seconds.
fn work(world: &Mutex<World>, high: u8) {
    let process = Process::new(world);
    let mut cx = process.context();
    cx.policy.high = high;
    let mut agent = Agent::start(&cx).unwrap().unwrap();
    for _ in 0..3 {
        lock(world).tick();
        round(world, &cx, &mut agent).unwrap();
    }
}

/// A hook that acts once, before the first call that finds this many objects.
fn at_parts(
    count: usize,
    act: impl Fn(&Mutex<World>) + Sync,
) -> impl Fn(&Process<'_>, usize) + Sync {
    let has_acted = AtomicBool::new(false);
    move |process, _| {
        if parts(process.world).len() == count && !has_acted.swap(true, Ordering::Relaxed) {
            act(process.world);
        }
    }
}

/// Copies until the target fails with this many objects, and goes on with the same job.
fn interrupt(world: &Mutex<World>, count: usize, then: impl FnOnce(&Context<'_>, Job)) {
    let before = at_parts(count, |world| lock(world).is_target_down = true);
    let process = Process { before: &before, ..Process::new(world) };
    let cx = process.context();
    let (_agent, job) = start(world, &cx);
    assert_matches!(copy(&cx, job), Err(Error::Store(_)));
    lock(world).is_target_down = false;
    lock(world).tick();
    then(&cx, job);
}

/// Asserts that the target has only the file's recorded copy, and the file names no other.
fn assert_one_copy(world: &Mutex<World>) {
    let process = Process::new(world);
    let attributes = Attributes::list(&process, FILE).unwrap();
    let id = attributes.newest(&process, FILE).unwrap().unwrap().id;
    assert!(attributes.partials.is_empty());
    assert!(parts(world).keys().all(|name| CopyId::of_object(name) == Some(id)));
}

/// Asserts that none of these objects was written again.
fn assert_kept(world: &Mutex<World>, before: &BTreeMap<String, u64>) {
    let now = parts(world);
    assert!(before.iter().all(|(name, time_ms)| now.get(name) == Some(time_ms)));
}

#[test]
fn copy_goes_on_after_an_outage() {
    for (windows, count) in [(1, 1), (WINDOWS, 7), (WINDOWS, WINDOWS + 1)] {
        let world = &world_with(windows);
        interrupt(world, count, |cx, job| {
            let before = parts(world);
            assert_eq!(copy(cx, job), Ok(true));
            assert_kept(world, &before);
        });
        assert_one_copy(world);
    }
}

#[test]
fn successor_continues_a_copy_that_prune_has_kept() {
    for count in [1, 7, 18] {
        let world = &world_with(WINDOWS);
        interrupt(world, count, |_, _| {});
        let before = parts(world);
        // With a catalog of a later term, only the file's attribute protects the objects.
        let process = Process::new(world);
        let cx = process.context();
        let (mut agent, job) = start(world, &cx);
        while agent.catalog(u64::MAX).unwrap() {}
        assert_eq!(model::prune(&cx, u64::MAX).unwrap().deleted_objects, 0);
        assert_eq!(copy(&cx, job), Ok(true));
        assert_kept(world, &before);
        assert_one_copy(world);
    }
}

/// The violations after a successor has continued a copy with one missing and one corrupt object.
fn resume_over_bad_objects() -> Vec<String> {
    let world = &world_with(WINDOWS);
    interrupt(world, 18, |_, _| {});
    let id = CopyId::of_object(parts(world).keys().next().unwrap()).unwrap();
    let mut target = lock(world);
    target.objects.remove(&id.object(0));
    // The outage has prevented its read-back.
    let (last, _) = target.objects.get_mut(&id.object(17 * 8192)).unwrap();
    *last = model::flipped(last);
    drop(target);
    work(world, 100);
    assert_eq!(parts(world).len(), WINDOWS + 1);
    work(world, 0);
    assert_eq!(lock(world).offline(FILE), Some(0));
    lock(world).violations.clone()
}

#[test]
fn successor_trusts_only_what_was_read_back() {
    assert_eq!(resume_over_bad_objects(), [""; 0]);
    ACTIVE.set(Some(Mutant::ResumeUnverified));
    let violations = resume_over_bad_objects();
    ACTIVE.set(None);
    assert!(violations[0].contains("bad object"));
}

#[test]
fn parts_are_deleted_when_the_file_changes_or_goes() {
    let changes: [fn(&mut World); 3] =
        [|it| it.write(FILE, "xyz"), |it| it.write(FILE, ""), |it| it.delete(FILE)];
    for (change, objects) in changes.into_iter().zip([3, 0, 0]) {
        let world = &world_with(WINDOWS);
        interrupt(world, 7, |cx, job| {
            change(&mut lock(world));
            lock(world).is_target_down = true;
            assert!(copy(cx, job).is_err());
            lock(world).is_target_down = false;
            assert_eq!(copy(cx, job), Ok(objects > 0));
        });
        assert_eq!(parts(world).len(), objects);
    }
}

#[test]
fn parts_that_the_target_refuses_to_delete_are_left_to_prune() {
    let world = &world_with(WINDOWS);
    interrupt(world, 7, |cx, job| {
        lock(world).write(FILE, "xyz");
        lock(world).is_target_locked = true;
        assert_eq!(copy(cx, job), Ok(true));
    });
    work(world, 0);
    assert_eq!(lock(world).offline(FILE), Some(0));
    lock(world).is_target_locked = false;
    model::prune(&Process::new(world).context(), u64::MAX).unwrap();
    assert_one_copy(world);
}

#[test]
fn prune_deletes_the_parts_that_a_dead_agent_has_left_of_a_changed_file() {
    let world = &world_with(WINDOWS);
    interrupt(world, 7, |_, _| {});
    lock(world).write(FILE, "xyz");
    work(world, 0);
    let pruned = model::prune(&Process::new(world).context(), u64::MAX).unwrap();
    assert_eq!(pruned.deleted_objects, 7);
    assert_one_copy(world);
    check_released(world);
    assert_eq!(lock(world).violations, [""; 0]);
}

/// The objects that remain when a paused agent finds its file changed, after a successor has
/// finished and recorded its copy.
fn objects_after_a_pause() -> usize {
    let world = &world_with(WINDOWS);
    let before = at_parts(7, |world| {
        work(world, 100);
        lock(world).write(FILE, "x");
    });
    let process = Process { before: &before, ..Process::new(world) };
    let cx = process.context();
    assert_ne!(copy(&cx, start(world, &cx).1), Ok(true));
    parts(world).len()
}

#[test]
fn deposed_agent_leaves_the_parts_that_its_successor_has_recorded() {
    assert_eq!(objects_after_a_pause(), WINDOWS + 1);
    ACTIVE.set(Some(Mutant::SharedPartsDeleted));
    let objects = objects_after_a_pause();
    ACTIVE.set(None);
    assert!(objects < WINDOWS);
}

#[test]
fn release_pass_ends_when_the_target_loses_its_owner() {
    let world = &world_with(1);
    lock(world).write(FILE + 1, "c");
    lock(world).link(FILE + 1, ROOT, "second");
    work(world, 100);
    let before = |process: &Process<'_>, _| {
        let mut world = lock(process.world);
        if world.offline(FILE).is_some() {
            world.objects.remove(OWNER);
        }
    };
    let process = Process { before: &before, ..Process::new(world) };
    assert_matches!(release(&process.context(), u64::MAX), Err(Error::Store(_)));
    assert_eq!([FILE, FILE + 1].map(|ino| lock(world).offline(ino)), [Some(0), None]);
}

#[test]
fn every_offline_file_without_a_good_copy_is_entered_in_the_index() {
    let damages: [fn(&mut World); 4] = [
        |it| it.objects.retain(|name, _| !name.starts_with(DATA)),
        |it| it.change(FILE).xattrs.clear(),
        |it| drop(it.change(FILE).xattrs.insert(Record::attribute(1), "{".into())),
        |it| {
            it.change(FILE).xattrs.remove(MARKER);
            it.objects.retain(|name, _| !name.starts_with(DATA));
        },
    ];
    for (damage, by_reader) in damages.iter().flat_map(|it| [(it, false), (it, true)]) {
        let world = &world_with(1);
        work(world, 0);
        let (whole, process) = (lock(world).clone(), Process::new(world));
        let cx = process.context();
        let bad = || verify(&cx, false, &ProgressBar::hidden()).unwrap().bad.len();
        damage(&mut lock(world));
        if by_reader {
            lock(world).waiters.insert((FILE, 0));
            model::stage(world, &cx).unwrap();
        } else {
            assert_eq!(bad(), 1);
        }
        assert_eq!(process.index(BAD, (0, 0)).unwrap(), [(1, FILE)]);
        lock(world).change(FILE).xattrs.extend(whole.inodes[&FILE].xattrs.clone());
        lock(world).objects = whole.objects;
        assert_eq!(bad(), 0);
        work(world, 0);
        assert_eq!(process.index(BAD, (0, 0)).unwrap(), []);
    }
}

#[test]
fn agent_is_deposed_when_its_lock_file_is_renamed() {
    let world = &world_with(1);
    let process = Process::new(world);
    let cx = process.context();
    let (mut agent, _) = start(world, &cx);
    lock(world).link(model::LOCK_INO, ROOT, "renamed");
    assert_eq!(agent.follow(0), Err(Error::Deposed));
}
