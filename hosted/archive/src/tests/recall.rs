//! What is staged besides the wanted window, and pins and requests, on the model.

use super::model::{Block, Process, World, rebuilt, serve};
use super::stories::work;
use crate::context::Context;
use crate::mutant::{ACTIVE, Mutant};
use crate::parallel::lock;
use crate::release::{PIN_DEPTH_MAX, Requests, Review, release};
use crate::stage::Stager;
use crate::volume::{BLOCK, Ino, ROOT, Volume};
use outrider_api::owner::{PIN, RELEASE_ANSWER, RELEASE_REQUEST};
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

const DIR: Ino = 10;
pub(super) const FILE: Ino = 100;
const USER: u32 = 7;

/// A directory of [`USER`] with files of this shape, whose names are in the order of their numbers.
pub(super) fn world_with(files: Range<Ino>, shape: &str) -> Mutex<World> {
    let world = World::new();
    lock(&world).mkdir(DIR, ROOT, "dir");
    lock(&world).change(DIR).stat.uid = USER;
    files.for_each(|ino| add(&world, ino, DIR, shape));
    world
}

fn add(world: &Mutex<World>, ino: Ino, dir: Ino, shape: &str) {
    let mut world = lock(world);
    world.write(ino, shape);
    world.link(ino, dir, &ino.to_string());
    world.change(ino).stat.uid = USER;
}

/// Copies and releases all files. Returns a context that has room for them again.
pub(super) fn released<'p>(process: &'p Process<'_>) -> Context<'p> {
    work(process.world, &process.context(), 3);
    let mut cx = process.context();
    (cx.policy.high, cx.policy.low) = (100, 100);
    release(&cx, 0).unwrap();
    cx
}

/// Copies and marks all files. Returns a context that releases whatever it may.
fn marked<'p>(process: &'p Process<'_>) -> Context<'p> {
    let mut cx = process.context();
    cx.policy.high = 100;
    work(process.world, &cx, 3);
    process.context()
}

/// Reads these blocks as one program. Returns the number of its waits.
fn read(
    process: &Process<'_>,
    cx: &Context<'_>,
    blocks: impl IntoIterator<Item = (Ino, u64)>,
) -> usize {
    let (world, stager) = (process.world, Stager::default());
    let is_offline = |(ino, block): &(Ino, u64)| {
        lock(world).inodes[ino].blocks[*block as usize] == Block::Offline
    };
    let wait = |want: &(Ino, u64)| {
        lock(world).waiters.insert((want.0, want.1 * BLOCK));
        serve(world, cx, &stager).unwrap();
        assert!(!is_offline(want) && lock(world).violations.is_empty());
    };
    blocks.into_iter().filter(is_offline).inspect(wait).count()
}

fn online_blocks(process: &Process<'_>) -> u64 {
    process.space().unwrap().used / BLOCK
}

pub(super) fn offline(world: &Mutex<World>) -> Vec<Ino> {
    let world = lock(world);
    world.inodes.keys().copied().filter(|ino| world.offline(*ino).is_some()).collect()
}

#[test]
fn glances_stage_one_window_each() {
    let world = world_with(FILE..FILE + 3, &"a".repeat(12));
    let process = Process::new(&world);
    let cx = released(&process);
    assert_eq!(read(&process, &cx, [(FILE, 0), (FILE + 1, 0), (FILE + 2, 0), (FILE + 2, 8)]), 4);
    assert_eq!(online_blocks(&process), 4 * 2);
}

#[test]
fn read_ahead_grows_and_the_list_is_read_once() {
    let world = world_with(FILE..FILE + 1, &"a".repeat(80));
    let process = Process::new(&world);
    let cx = released(&process);
    let blocks = (0..80).map(|block| (FILE, block)).inspect(|(_, block)| {
        assert!(online_blocks(&process) <= 3 * block + 2);
        if *block == 1 {
            lock(&world).objects.retain(|name, _| !name.ends_with(".list"));
        }
    });
    assert_eq!(read(&process, &cx, blocks), 4);
}

#[test]
fn walks_through_a_tree_wait_seldom() {
    let by_name: Vec<Ino> = (FILE..FILE + 60).collect();
    for order in [by_name.clone(), by_name.iter().rev().copied().collect()] {
        let world = world_with(0..0, "");
        for ino in &by_name {
            lock(&world).mkdir(ino / 5, DIR, &(ino / 5).to_string());
            add(&world, *ino, ino / 5, "a");
        }
        for (ino, name) in [(FILE - 1, "a"), (FILE + 60, "z")] {
            add(&world, ino, ROOT, "a");
            lock(&world).link(ino, ROOT, name);
        }
        let process = Process::new(&world);
        let cx = released(&process);
        let waits = read(&process, &cx, order.into_iter().map(|ino| (ino, 0)));
        assert!(waits <= 6, "{waits} waits");
        assert_eq!(offline(&world), [FILE - 1, FILE + 60]);
    }
}

#[test]
fn walk_begins_again_after_its_guesses_were_dropped() {
    let world = world_with(FILE..FILE + 80, "a");
    let process = Process::new(&world);
    let cx = released(&process);
    let files = (FILE..FILE + 80).map(|ino| (ino, 0)).inspect(|(ino, _)| {
        let is_short = (FILE + 10..=FILE + 22).contains(ino);
        cx.room.store(if is_short { 1 } else { u64::MAX }, Ordering::Relaxed);
    });
    let waits = read(&process, &cx, files);
    assert!(waits <= 10, "{waits} waits");
}

#[test]
fn guesses_that_lag_behind_a_program_stay_within_their_bound() {
    let world = world_with(FILE..FILE + 80, "a");
    let (process, stager) = (Process::new(&world), Stager::default());
    let cx = released(&process);
    let stage = || while stager.work(&cx, &|| 0, Duration::ZERO).unwrap() {};
    for ino in FILE..FILE + 8 {
        stager.poll(&cx, 0, vec![(ino, 0)]);
        stage();
    }
    while stager.guess(&cx, &|| 0, Duration::ZERO) {
        stage();
    }
    assert_eq!(online_blocks(&process), 3 * 8);
}

#[test]
fn scattered_reads_stage_no_other_file() {
    let world = world_with(FILE..FILE + 40, "a");
    let process = Process::new(&world);
    let cx = released(&process);
    read(&process, &cx, [30, 2, 21, 11].map(|at| (FILE + at, 0)));
    assert_eq!(online_blocks(&process), 4);
}

#[test]
fn nothing_is_staged_ahead_above_the_high_watermark() {
    let world = world_with(FILE..FILE + 40, "a");
    let process = Process::new(&world);
    let mut cx = released(&process);
    (cx.policy.high, cx.policy.low) = (3, 3);
    release(&cx, 0).unwrap();
    read(&process, &cx, (FILE..FILE + 10).map(|ino| (ino, 0)));
    assert_eq!(online_blocks(&process), 10);
}

#[test]
fn many_waiters_for_one_users_files_do_not_delay_anothers() {
    let world = world_with(FILE..FILE + 20, "a");
    lock(&world).change(FILE + 19).stat.uid = USER + 1;
    let (process, stager) = (Process::new(&world), Stager::default());
    let cx = released(&process);
    stager.poll(&cx, 0, (FILE..FILE + 20).map(|ino| (ino, 0)).collect());
    while online_blocks(&process) < 2 {
        assert!(stager.work(&cx, &|| 0, Duration::ZERO).unwrap());
    }
    assert_eq!(lock(&world).offline(FILE + 19), None);
}

#[test]
fn file_that_is_being_read_is_released_last() {
    let world = world_with(FILE..FILE + 1, "abcdef");
    let process = Process::new(&world);
    let mut cx = released(&process);
    read(&process, &cx, [(FILE, 0)]);
    work(&world, &cx, 2);
    for ino in [FILE + 1, FILE + 2] {
        add(&world, ino, DIR, "a");
        work(&world, &cx, 2);
    }
    lock(&world).tick();
    read(&process, &cx, [(FILE, 5)]);
    let now_ms = lock(&world).now_ms;
    lock(&world).change(FILE + 1).stat.atime.0 = (now_ms / 1000) as i64;
    (cx.policy.high, cx.policy.low) = (6, 5);
    assert_eq!(release(&cx, now_ms), Ok(BLOCK));
    assert_eq!(lock(&world).offline(FILE + 2), Some(0));
}

/// The files that are released, of: one with a pin; one far below a pinned directory of its owner;
/// another user's there; that user's in root's pinned directory; one that is too far below.
fn released_despite_pins() -> Vec<Ino> {
    let world = world_with(FILE..FILE + 1, "a");
    let (top, roots) = (DIR + 2, DIR + 1);
    let deepest = top + PIN_DEPTH_MAX as u64;
    for dir in roots..=deepest {
        lock(&world).mkdir(dir, if dir > top { dir - 1 } else { ROOT }, &dir.to_string());
    }
    lock(&world).change(top).stat.uid = USER;
    for (ino, dir) in (FILE + 1..).zip([deepest - 1, top, roots, deepest]) {
        add(&world, ino, dir, "a");
    }
    [FILE + 2, FILE + 3].into_iter().for_each(|ino| lock(&world).change(ino).stat.uid = USER + 1);
    let process = Process::new(&world);
    [FILE, top, roots].into_iter().for_each(|ino| process.set_xattr(ino, PIN, &[]).unwrap());
    work(&world, &process.context(), 4);
    let entries = rebuilt(&world).unwrap();
    assert!([FILE, top].iter().all(|ino| entries[ino].xattrs[0].0.0 == PIN.as_bytes()));
    offline(&world)
}

#[test]
fn pins_cover_their_owners_files_and_are_in_the_catalogs() {
    assert_eq!(released_despite_pins(), [FILE + 2, FILE + 4]);
}

#[test]
fn pin_ignored_caught() {
    ACTIVE.set(Some(Mutant::PinIgnored));
    let released = released_despite_pins();
    ACTIVE.set(None);
    assert!(released.contains(&FILE));
}

#[test]
fn unpinned_file_is_released_again() {
    let world = world_with(FILE..FILE + 5, "a");
    let process = Process::new(&world);
    let (cx, mut review) = (marked(&process), Review::default());
    let mut pass = || {
        release(&cx, 0).unwrap();
        (0..2).for_each(|_| review.step(&cx, 0).unwrap());
        cx.report().pinned_files
    };
    process.set_xattr(DIR, PIN, &[]).unwrap();
    assert_eq!((pass(), online_blocks(&process)), (5, 5));
    process.remove_xattr(DIR, PIN).unwrap();
    pass();
    assert_eq!((pass(), online_blocks(&process)), (0, 0));
}

/// Whether a pin before any call of a release can find its file online, and not keep it so.
fn is_late_pin_lost() -> bool {
    let start = world_with(FILE..FILE + 1, "abc");
    let counter = Process::new(&start);
    marked(&counter);
    (0..100).any(|at| {
        let (world, was_online) = (Mutex::new(lock(&start).clone()), Mutex::new(false));
        let before = |_: &Process<'_>, call| {
            if call == at {
                Process::new(&world).set_xattr(DIR, PIN, &[]).unwrap();
                *lock(&was_online) = offline(&world).is_empty();
            }
        };
        let process = Process { before: &before, ..Process::new(&world) };
        release(&process.context(), 0).unwrap();
        *lock(&was_online) && !offline(&world).is_empty()
    })
}

#[test]
fn pin_during_a_release_keeps_its_file() {
    assert!(!is_late_pin_lost());
}

#[test]
fn late_pin_ignored_caught() {
    ACTIVE.set(Some(Mutant::LatePinIgnored));
    let is_lost = is_late_pin_lost();
    ACTIVE.set(None);
    assert!(is_lost);
}

/// With a limit of three files, those that are released of: five of a user, one of another, and
/// four of the first in a directory of root. All are pinned.
fn released_beyond_the_limit() -> Vec<Ino> {
    let world = world_with(FILE..FILE + 6, "a");
    lock(&world).change(FILE + 5).stat.uid = USER + 1;
    lock(&world).mkdir(DIR + 1, ROOT, "root's");
    (FILE + 6..FILE + 10).for_each(|ino| add(&world, ino, DIR + 1, "a"));
    let process = Process::new(&world);
    let (mut cx, mut review) = (marked(&process), Review::default());
    cx.policy.pin_limit = 3;
    [DIR, DIR + 1, FILE + 5].into_iter().for_each(|ino| process.set_xattr(ino, PIN, &[]).unwrap());
    for _ in 0..12 {
        release(&cx, 0).unwrap();
        review.step(&cx, 0).unwrap();
    }
    assert_eq!(lock(&world).violations, [""; 0]);
    offline(&world)
}

#[test]
fn pins_of_one_user_cannot_fill_the_volume() {
    assert_eq!(released_beyond_the_limit(), [FILE + 3, FILE + 4]);
}

#[test]
fn pins_unlimited_caught() {
    ACTIVE.set(Some(Mutant::PinsUnlimited));
    let released = released_beyond_the_limit();
    ACTIVE.set(None);
    assert!(released.is_empty());
}

#[test]
fn requests_release_only_what_may_be_released() {
    let world = world_with(FILE..FILE + 5, "a");
    let process = Process::new(&world);
    let (mut cx, mut requests) = (marked(&process), Requests::default());
    cx.policy.high = 100;
    let mut pass = || while requests.step(&cx, 0).unwrap() {};
    let text = |ino, name: &str| process.xattr(ino, name.as_bytes()).unwrap();
    let answer = |ino| String::from_utf8(text(ino, RELEASE_ANSWER).unwrap()).unwrap();
    let [plain, pinned, changed, unmarked] = [FILE, FILE + 1, FILE + 2, FILE + 3];
    process.set_xattr(pinned, PIN, &[]).unwrap();
    lock(&world).write(changed, "b");
    lock(&world).change(unmarked).xattrs.retain(|name, _| !name.contains(".indx."));
    let asked = [DIR, plain, pinned, changed, unmarked];
    asked.iter().for_each(|ino| process.set_xattr(*ino, RELEASE_REQUEST, &[]).unwrap());
    pass();
    assert_eq!(offline(&world), [plain]);
    assert!(answer(pinned).contains("is pinned") && answer(changed).contains("not copied"));
    work(&world, &cx, 1);
    pass();
    assert_eq!(offline(&world), [plain, unmarked]);
    assert!(asked.iter().all(|ino| text(*ino, RELEASE_REQUEST).is_none()));

    lock(&world).is_target_down = true;
    process.set_xattr(FILE + 4, RELEASE_REQUEST, &[]).unwrap();
    pass();
    assert!(answer(FILE + 4).contains("cannot release it now"));
    assert_eq!(offline(&world), [plain, unmarked]);
    assert_eq!(lock(&world).violations, [""; 0]);
}

#[test]
fn stream_of_new_requests_holds_up_no_other() {
    let world = world_with(FILE..FILE + 1, "a");
    let process = Process::new(&world);
    let (cx, mut requests) = (marked(&process), Requests::default());
    for ino in FILE + 1..FILE + 5 {
        add(&world, ino, DIR, "a");
        process.set_xattr(ino, RELEASE_REQUEST, &[]).unwrap();
        if ino == FILE + 2 {
            process.set_xattr(FILE, RELEASE_REQUEST, &[]).unwrap();
        }
        requests.step(&cx, 0).unwrap();
    }
    assert_eq!(offline(&world), [FILE]);
}
