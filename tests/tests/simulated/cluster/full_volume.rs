//! Behaviour of a small volume that is full.
#![allow(clippy::unwrap_used)] // Tests fail by panicking.

use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountLimits;
use outrider_core::client::op::{
    FallocateMode, Handle, NameBuf, NewMode, Op, OpError, OpenAccess, OpenHow, Reply, SetAttr,
    WriteAt,
};
use outrider_core::format::Ino;
use outrider_core::format::extent::Extent;
use outrider_core::format::item::Time;
use outrider_core::server::Server;
use outrider_tests::model::walk::Executor;
use outrider_tests::model::{ModelRequest, User};
use outrider_tests::scenario::events::reloads::try_reload;
use outrider_tests::scenario::full::{self, Filler, Plan};
use outrider_tests::sim::cluster::Builder;
use outrider_tests::sim::cluster::handle::MountHandle;
use outrider_tests::sim::rng::Rng;
use outrider_tests::sim::trace::HostId;
use outrider_tests::sim::world::World;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

const BLOCKS: u64 = 1 << 14;
const SERVER: HostId = HostId(0);
/// Time for an idle volume to settle.
const SETTLED: Duration = Duration::from_secs(300);
/// Bytes of the longest file.
const LEN_MAX: u64 = 40_000;
/// Blocks of the smallest run.
const RUN_BLOCKS: u64 = 3;
/// Blocks that mounts may hold beyond their initial loans.
const KEPT: u64 = 1200;

static USER: User = User::ROOT;
static DATA: [u8; LEN_MAX as usize] = [7; LEN_MAX as usize];

fn asked(op: &Op) -> ModelRequest<'_> {
    let now = Time { sec: 1_000_000, nsec: 0 };
    ModelRequest { user: &USER, now, op, data: &DATA, reply_capacity: None }
}

fn name(number: u64) -> NameBuf {
    NameBuf::parse(format!("f{number}").as_bytes()).unwrap()
}

fn create(mount: &mut MountHandle, number: u64) -> Result<(Ino, Handle), OpError> {
    let op = Op::Create {
        dir: ROOT,
        name: name(number),
        mode: NewMode { permissions: 0o644, umask: 0 },
        how: OpenHow::new(OpenAccess::ReadWrite),
        exclusive: true,
    };
    let Reply::Created(attr, handle) = mount.execute(&asked(&op))?.reply else { panic!() };
    Ok((attr.ino, handle))
}

/// Creates a file of `len` bytes. On ENOSPC the file may be shorter.
fn make(mount: &mut MountHandle, number: u64, len: u64) -> Result<(), OpError> {
    let (ino, handle) = create(mount, number)?;
    let at = WriteAt::Offset(0);
    let write = Op::Write { ino, handle, at, len: len as u32, clear_setid: false, sync: None };
    let written = mount.execute(&asked(&write)).map(drop);
    let flushed = mount.execute(&asked(&Op::Flush { ino, handle })).map(drop);
    mount.execute(&asked(&Op::Release { ino, handle })).unwrap();
    mount.execute(&asked(&Op::Forget { ino, lookups: 1 })).unwrap();
    written.and(flushed)
}

fn free_blocks(mount: &MountHandle) -> u64 {
    let world = mount.world.borrow();
    world.guest::<Server<'_>>(SERVER).unwrap().store().trees.free.free_blocks()
}

/// The free blocks including the commit reserve, and the number of runs. On a settled empty volume
/// both match a new one; the size of the reserve alone depends on earlier commits.
fn at_rest(world: &World) -> (u64, u64) {
    let store = world.guest::<Server<'_>>(SERVER).unwrap().store();
    let reserve = store.root().unwrap().reserve().iter().map(Extent::len).sum::<u64>();
    (store.trees.free.free_blocks() + reserve, store.trees.level_runs.iter().sum())
}

/// Runs the world until `blocks` are free, or the time is up. Returns the free blocks.
fn settle(mount: &MountHandle, blocks: u64, how_long: Duration) -> u64 {
    for _ in 0..how_long.as_secs() {
        mount.world.borrow_mut().run(Duration::from_secs(1)).unwrap();
        if free_blocks(mount) >= blocks {
            break;
        }
    }
    free_blocks(mount)
}

/// Two mounts create and delete small files on a full volume. When all are deleted the space is
/// free again: to the last block, once the mounts have left.
#[test]
fn full_volume_stays_usable_and_all_space_returns() {
    let world = small_volume(9, 2);
    let world = Rc::new(RefCell::new(world));
    let mut mounts =
        [1, 2].map(|host| MountHandle { world: Rc::clone(&world), host: HostId(host) });
    mounts.iter().for_each(MountHandle::mount);
    make(&mut mounts[0], 0, 1).unwrap();
    make(&mut mounts[1], 1, 1).unwrap();
    let fresh = settle(&mounts[0], BLOCKS, Duration::from_secs(5));
    let mut rng = Rng::new(9);
    let (mut files, mut made, mut refused) = (vec![0, 1], 2, 0);
    let mut calls = 0;
    while calls < 6000 {
        let mount = &mut mounts[rng.below(2) as usize];
        // Once the volume is full, deletes are as frequent as creates.
        if refused > 0 && rng.below(2) == 0 {
            let number = files.swap_remove(rng.below(files.len() as u64) as usize);
            mount.execute(&asked(&Op::Unlink { dir: ROOT, name: name(number) })).unwrap();
        } else {
            match make(mount, made, 1 + rng.below(LEN_MAX)) {
                Ok(()) => files.push(made),
                Err(OpError::NoSpace) => refused += 1,
                Err(error) => panic!("{error:?}"),
            }
            made += 1;
        }
        calls += u64::from(refused > 0);
    }
    let full = free_blocks(&mounts[0]);
    println!("{} files, {made} made, {refused} refused, {full} of {fresh} free", files.len());
    assert!(refused < made / 2, "{refused} of {made}");
    for number in 0..made {
        let mount = &mut mounts[rng.below(2) as usize];
        match mount.execute(&asked(&Op::Unlink { dir: ROOT, name: name(number) })) {
            Ok(_) | Err(OpError::NotFound) => {}
            Err(error) => panic!("{error:?}"),
        }
    }
    let least = fresh - KEPT;
    let free = settle(&mounts[0], least, Duration::from_secs(60));
    assert!(free >= least, "{free} of {fresh}");
    mounts.iter().for_each(MountHandle::unmount);
    let mut new = small_volume(9, 0);
    new.run(SETTLED).unwrap();
    world.borrow_mut().run(SETTLED).unwrap();
    let ((blocks, runs), (fresh, fresh_runs)) = (at_rest(&world.borrow()), at_rest(&new));
    // Small runs that do not overlap are not compacted.
    assert!(runs <= fresh_runs + 1, "{runs} runs");
    assert_eq!(blocks + RUN_BLOCKS * (runs - fresh_runs), fresh);
    // A settled volume has no more commits.
    let commits = |world: &World| world.guest::<Server<'_>>(SERVER).unwrap().counters().commits;
    let before = commits(&world.borrow());
    world.borrow_mut().run(SETTLED).unwrap();
    assert_eq!(commits(&world.borrow()), before);
}

/// Creates ever smaller files until ENOSPC.
fn fill(mount: &mut MountHandle, made: &mut u64) {
    for len in [LEN_MAX, 4096, 1] {
        loop {
            *made += 1;
            match make(mount, *made, len) {
                Ok(()) => {}
                Err(OpError::NoSpace) => break,
                Err(error) => panic!("{error:?}"),
            }
        }
    }
}

/// Truncate, fsync and unlink work on a full volume, even if other files take the freed space at
/// once.
#[test]
fn truncate_fsync_and_unlink_work_on_full_volume() {
    const FILES: u64 = 60;
    let world = small_volume(12, 2);
    let world = Rc::new(RefCell::new(world));
    let mut mounts =
        [1, 2].map(|host| MountHandle { world: Rc::clone(&world), host: HostId(host) });
    mounts.iter().for_each(MountHandle::mount);
    let open: Vec<_> = (0..FILES)
        .map(|number| {
            let mount = &mut mounts[(number % 2) as usize];
            let (ino, handle) = create(mount, number).unwrap();
            let (at, len) = (WriteAt::Offset(0), LEN_MAX as u32);
            let write = Op::Write { ino, handle, at, len, clear_setid: false, sync: None };
            mount.execute(&asked(&write)).unwrap();
            (number, ino, handle)
        })
        .collect();
    let mut made = FILES;
    for (number, ino, handle) in open {
        mounts.iter_mut().for_each(|mount| fill(mount, &mut made));
        let mount = &mut mounts[(number % 2) as usize];
        for size in [LEN_MAX - 1, LEN_MAX / 2 + 1, 3] {
            let set = SetAttr { size: Some(size), ..SetAttr::default() };
            let shrink = Op::Setattr { ino, handle: Some(handle), set };
            mount.execute(&asked(&shrink)).unwrap();
            mount.execute(&asked(&Op::Fsync { ino, handle, data_only: false })).unwrap();
        }
        mount.execute(&asked(&Op::Release { ino, handle })).unwrap();
        mount.execute(&asked(&Op::Unlink { dir: ROOT, name: name(number) })).unwrap();
    }
    println!("{FILES} files were shortened and deleted, {made} made meanwhile");
}

/// An fallocate larger than the free space fails without taking any of it.
#[test]
fn failed_fallocate_takes_no_space() {
    let world = Rc::new(RefCell::new(small_volume(13, 2)));
    let mut mounts =
        [1, 2].map(|host| MountHandle { world: Rc::clone(&world), host: HostId(host) });
    mounts.iter().for_each(MountHandle::mount);
    make(&mut mounts[1], 1000, 1).unwrap();
    let (ino, handle) = create(&mut mounts[0], 0).unwrap();
    let reserve = |mount: &mut MountHandle, blocks: u64| {
        let (len, mode) = (blocks * 4096, FallocateMode::Allocate);
        mount.execute(&asked(&Op::Fallocate { ino, handle, at: 0, len, mode })).map(drop)
    };
    let numbers = |mount: &mut MountHandle| {
        let Reply::Statfs(numbers) =
            mount.execute(&asked(&Op::Statfs { ino: ROOT })).unwrap().reply
        else {
            panic!()
        };
        numbers.blocks_available
    };
    world.borrow_mut().run(Duration::from_secs(2)).unwrap();
    let free = numbers(&mut mounts[1]);
    assert_eq!(reserve(&mut mounts[0], free + 1), Err(OpError::NoSpace));
    let left = numbers(&mut mounts[1]);
    assert!(left + 20 > free, "{left} of {free}");
    // All but a small reserve can be allocated, even if it is lent to another mount.
    reserve(&mut mounts[0], free - 200).unwrap();
    (1..20).for_each(|number| make(&mut mounts[1], number, 1).unwrap());
    // Space freed on one mount is available to the other, and statfs shows it within a second.
    mounts[0].execute(&asked(&Op::Release { ino, handle })).unwrap();
    mounts[0].execute(&asked(&Op::Unlink { dir: ROOT, name: name(0) })).unwrap();
    mounts[0].execute(&asked(&Op::Forget { ino, lookups: 1 })).unwrap();
    world.borrow_mut().run(Duration::from_secs(1)).unwrap();
    for mount in &mut mounts {
        let now = numbers(mount);
        assert!(now + 100 > free, "{now} of {free}");
    }
}

/// Deletes a large file on a full volume, and at once writes files on mount `writer`. Returns how
/// many of them failed although they fit into the freed space.
fn refused_after_a_deletion(writer: usize) -> usize {
    const FREED: u64 = 4000;
    let world = Rc::new(RefCell::new(small_volume(14, 2)));
    let mut mounts =
        [1, 2].map(|host| MountHandle { world: Rc::clone(&world), host: HostId(host) });
    mounts.iter().for_each(MountHandle::mount);
    let (ino, handle) = create(&mut mounts[0], 0).unwrap();
    let (len, mode) = (FREED * 4096, FallocateMode::Allocate);
    mounts[0].execute(&asked(&Op::Fallocate { ino, handle, at: 0, len, mode })).unwrap();
    mounts[0].execute(&asked(&Op::Release { ino, handle })).unwrap();
    let mut made = 0;
    mounts.iter_mut().for_each(|mount| fill(mount, &mut made));
    mounts[0].execute(&asked(&Op::Unlink { dir: ROOT, name: name(0) })).unwrap();
    mounts[0].execute(&asked(&Op::Forget { ino, lookups: 1 })).unwrap();
    let files = 1..=FREED / 2 / LEN_MAX.div_ceil(4096);
    files.filter(|file| make(&mut mounts[writer], made + file, LEN_MAX).is_err()).count()
}

#[test]
fn write_waits_for_space_being_freed() {
    assert_eq!([0, 1].map(refused_after_a_deletion), [0, 0]);
}

#[cfg(debug_assertions)]
#[test]
fn early_enospc_mutant_is_caught() {
    use outrider_core::mutant::{Mutant, activate};
    activate(Some(Mutant::FreeingIgnored));
    let refused = refused_after_a_deletion(0);
    activate(None);
    assert!(refused > 0);
}

/// Files that grow in small appends end up with no more blocks than their data needs.
#[test]
fn close_returns_speculative_preallocation() {
    const FILES: u64 = 20;
    const PIECES: u64 = 5;
    const PIECE: u32 = 5 * 4096;
    /// For items, and nodes of trees.
    const OTHERS: u64 = 20;
    let volume = || Rc::new(RefCell::new(small_volume(10, 1)));
    let taken = |files: u64, pause: Duration| {
        let world = volume();
        let mut mount = MountHandle { world: Rc::clone(&world), host: HostId(1) };
        mount.mount();
        for number in 0..files {
            let (ino, handle) = create(&mut mount, number).unwrap();
            for piece in 0..PIECES {
                let at = WriteAt::Offset(piece * u64::from(PIECE));
                let write =
                    Op::Write { ino, handle, at, len: PIECE, clear_setid: false, sync: None };
                mount.execute(&asked(&write)).unwrap();
                world.borrow_mut().run(pause).unwrap();
            }
            mount.execute(&asked(&Op::Release { ino, handle })).unwrap();
        }
        mount.unmount();
        world.borrow_mut().run(SETTLED).unwrap();
        at_rest(&world.borrow()).0
    };
    let empty = taken(0, Duration::ZERO);
    // Within a transaction, and over several.
    for pause in [Duration::ZERO, Duration::from_secs(1)] {
        let used = empty - taken(FILES, pause);
        let held = FILES * PIECES * u64::from(PIECE) / 4096;
        assert!((held..held + OTHERS).contains(&used), "{used} blocks for {held}");
    }
}

/// Mounts borrow blocks before they need them. On a full volume idle mounts return theirs before a
/// writer gets ENOSPC. After that the remaining blocks are not passed around.
#[test]
fn blocks_of_idle_mounts_are_recalled_before_enospc() {
    const IDLE: u16 = 8;
    /// Blocks that an idle mount keeps: its file, its journal, and its largest transaction.
    const KEPT_EACH: u64 = 80 + 64;
    let written = |idle: u16| {
        let world = small_volume(11, 1 + idle);
        let world = Rc::new(RefCell::new(world));
        let mount = |host| MountHandle { world: Rc::clone(&world), host: HostId(host) };
        let mut mounts: Vec<_> = (1..=1 + idle).map(mount).collect();
        for (number, mount) in (0..).zip(&mut mounts) {
            mount.mount();
            make(mount, number, 1).unwrap();
        }
        let (ino, handle) = create(&mut mounts[0], 1000).unwrap();
        let mut written = 0;
        loop {
            let at = WriteAt::Offset(written * 4096);
            let write = Op::Write { ino, handle, at, len: 4096, clear_setid: false, sync: None };
            match mounts[0].execute(&asked(&write)) {
                Ok(_) => written += 1,
                Err(OpError::NoSpace) => break,
                Err(error) => panic!("{error:?}"),
            }
        }
        let rest = || {
            world.borrow_mut().run(SETTLED).unwrap();
            let world = world.borrow();
            let counters = world.guest::<Server<'_>>(SERVER).unwrap().counters();
            (counters.commits, counters.recalls)
        };
        let before = rest();
        assert!(before.1 >= u64::from(idle) && rest() == before, "{before:?}");
        written
    };
    let (alone, beside_others) = (written(0), written(IDLE));
    println!("{alone} blocks written alone, {beside_others} beside {IDLE} idle mounts");
    assert!(beside_others + u64::from(IDLE) * KEPT_EACH >= alone, "{beside_others} of {alone}");
}

/// The violation that the scenario `full` reports for this plan.
fn violation(plan: Plan) -> Option<String> {
    let report = full::SCENARIO.run(&mut full::world(1, plan));
    report.violation.map(|violation| violation.what)
}

/// Hard links free little when they are removed, and another user takes what they free.
fn links_with_refill() -> Plan {
    Plan { refills: true, large_transactions: true, ..Plan::plain(Filler::Links) }
}

fn names_in_fragments() -> Plan {
    Plan { fragments: true, free_blocks: 2400, ..Plan::plain(Filler::Attributes) }
}

fn logs_after_crash() -> Plan {
    Plan { mounts: 2, free_blocks: 3000, mount_crashes: true, ..Plan::plain(Filler::Logs) }
}

#[test]
fn volume_full_of_metadata_can_be_emptied() {
    assert_eq!(violation(links_with_refill()), None);
}

#[test]
fn fragments_of_free_space_serve_new_metadata() {
    assert_eq!(violation(names_in_fragments()), None);
}

#[test]
fn speculative_preallocation_is_reclaimed_before_enospc() {
    assert_eq!(violation(logs_after_crash()), None);
}

fn available(mount: &mut MountHandle) -> u64 {
    let Reply::Statfs(numbers) = mount.execute(&asked(&Op::Statfs { ino: ROOT })).unwrap().reply
    else {
        panic!()
    };
    numbers.blocks_available
}

/// The largest error of statfs, in blocks, right after a file is written and after it is unlinked.
fn statfs_error() -> u64 {
    let world = Rc::new(RefCell::new(small_volume(15, 1)));
    let mut mount = MountHandle { world: Rc::clone(&world), host: HostId(1) };
    mount.mount();
    make(&mut mount, 0, 1).unwrap();
    world.borrow_mut().run(Duration::from_secs(2)).unwrap();
    let mut error = 0;
    for number in 1..40 {
        let before = available(&mut mount);
        make(&mut mount, number, LEN_MAX).unwrap();
        error = error.max(available(&mut mount).abs_diff(before - LEN_MAX.div_ceil(4096)));
        if number % 2 == 0 {
            mount.execute(&asked(&Op::Unlink { dir: ROOT, name: name(number) })).unwrap();
            error = error.max(available(&mut mount).abs_diff(before));
        }
    }
    error
}

/// The server's own trees take a block more or less from commit to commit.
const STATFS_ERROR_MAX: u64 = 4;

#[test]
fn statfs_includes_own_changes_at_once() {
    let error = statfs_error();
    assert!(error <= STATFS_ERROR_MAX, "{error} blocks");
}

/// Blocks that fallocate(2) has reserved can be written when nothing else can.
#[test]
fn preallocated_blocks_can_be_written_on_a_full_volume() {
    let world = Rc::new(RefCell::new(small_volume(16, 1)));
    let mut mount = MountHandle { world, host: HostId(1) };
    mount.mount();
    let (ino, handle) = create(&mut mount, 0).unwrap();
    let (len, mode) = ((available(&mut mount) - 200) * 4096, FallocateMode::Allocate);
    mount.execute(&asked(&Op::Fallocate { ino, handle, at: 0, len, mode })).unwrap();
    let mut made = 0;
    fill(&mut mount, &mut made);
    while make(&mut mount, made + 1, 0).is_ok() {
        made += 1;
    }
    for block in 0..1000 {
        let at = WriteAt::Offset(2 * block * 4096);
        let write = Op::Write { ino, handle, at, len: 4096, clear_setid: false, sync: None };
        assert_eq!(mount.execute(&asked(&write)).unwrap().reply, Reply::Count(4096));
    }
    mount.execute(&asked(&Op::Fsync { ino, handle, data_only: false })).unwrap();
}

/// Tries a create after the reload of a mount that holds blocks of the delete reserve.
fn create_after_reload() -> Result<(), OpError> {
    let world = Rc::new(RefCell::new(small_volume(16, 1)));
    let mut mount = MountHandle { world, host: HostId(1) };
    mount.mount();
    let (ino, handle) = create(&mut mount, 0).unwrap();
    let mut made = 0;
    fill(&mut mount, &mut made);
    // Compaction frees some blocks after each refusal, until the volume is full of live metadata.
    let mut refusals = 0;
    while refusals < 3 {
        made += 1;
        if make(&mut mount, made, 0).is_ok() {
            refusals = 0;
            continue;
        }
        refusals += 1;
        let set = SetAttr { permissions: Some(0o600 + refusals), ..SetAttr::default() };
        mount.execute(&asked(&Op::Setattr { ino, handle: Some(handle), set })).unwrap();
        mount.world.borrow_mut().run(Duration::from_secs(10)).unwrap();
    }
    assert_eq!(make(&mut mount, made + 1, 0), Err(OpError::NoSpace));
    let is_reloaded = (0..1000).any(|_| {
        let mut world = mount.world.borrow_mut();
        world.run(Duration::from_millis(1)).unwrap();
        try_reload(&mut world, mount.host, MountLimits::small(), true)
    });
    assert!(is_reloaded);
    make(&mut mount, made + 1, 0)
}

#[test]
fn reload_keeps_the_delete_reserve_from_new_files() {
    assert_eq!(create_after_reload(), Err(OpError::NoSpace));
}

#[cfg(debug_assertions)]
#[test]
fn reload_that_forgets_the_reserve_is_caught() {
    use outrider_core::mutant::{Mutant, activate};
    activate(Some(Mutant::ReloadForgetsReserve));
    let created = create_after_reload();
    activate(None);
    assert_eq!(created, Ok(()));
}

#[cfg(debug_assertions)]
#[test]
fn full_volume_mutants_are_caught() {
    use outrider_core::mutant::{Mutant, activate};
    let mut missed = Vec::new();
    for (mutant, plan) in [
        (Mutant::GrowthUsesReserve, links_with_refill()),
        (Mutant::ReserveServesGrowth, links_with_refill()),
        (Mutant::DirtyWithoutBlocks, links_with_refill()),
        (Mutant::FragmentsUnused, names_in_fragments()),
        (Mutant::PreallocationKept, logs_after_crash()),
    ] {
        activate(Some(mutant));
        let found = violation(plan);
        println!("{mutant:?}: {found:?}");
        missed.extend(found.is_none().then_some(mutant));
    }
    activate(Some(Mutant::StatfsOmitsOwnChanges));
    let error = statfs_error();
    activate(None);
    assert!(missed.is_empty() && error > STATFS_ERROR_MAX, "{missed:?}, {error} blocks");
}

fn small_volume(seed: u64, mounts: u16) -> World {
    Builder::new(seed).blocks(BLOCKS).mounts(mounts).boot_ids().build().world
}
