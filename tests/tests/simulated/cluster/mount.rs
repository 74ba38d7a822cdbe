//! Mounts compared with the model, with a real server, sessions and runs on a simulated disk.
#![allow(clippy::unwrap_used)] // Tests fail by panicking.

use outrider_core::client::fs::{self, ROOT};
use outrider_core::client::node::{MountLimits, MountState};
use outrider_core::client::op::{
    Handle, NewMode, NewNode, Op, OpError, OpenAccess, OpenHow, Reply, WriteAt,
};
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use outrider_core::server::{Fence, Server, ServerEvent};
use outrider_tests::model::script::{Callers, Script, Space, Step, Subject, TreeContent};
use outrider_tests::model::walk::{Executor, Walk};
use outrider_tests::model::{ModelRequest, OpOutput, User, name};
use outrider_tests::scenario::mount::{SCENARIO, without_faults};
use outrider_tests::sim::cluster::handle::MountHandle;
use outrider_tests::sim::cluster::{Builder, fault_free};
use outrider_tests::sim::platform::Platform;
use outrider_tests::sim::rng::Rng;
use outrider_tests::sim::trace::HostId;
use outrider_tests::sim::world::World;
use std::assert_matches;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// Mounts of a world, as a user sees them.
fn mounts(seed: u64, count: u16) -> Vec<Walk<MountHandle>> {
    let world = Rc::new(RefCell::new(fault_free(seed, count, MountLimits::small())));
    let shown =
        (1..=count).map(|host| MountHandle { world: Rc::clone(&world), host: HostId(host) });
    let shown: Vec<_> = shown.collect();
    shown.iter().for_each(MountHandle::mount);
    shown.into_iter().map(Walk::over).collect()
}

/// Makes random calls on the mounts and on the model, and compares the results. Then all unmount,
/// and a new mount must see the same tree.
fn play(seed: u64, count: u16, calls: usize) {
    let mut mounts = mounts(seed, count);
    let mut model = Walk::new(0o755);
    let mut random = Rng::new(seed);
    let script = Script::new(seed, Callers::Everyone, Space::Reserved);
    for (at, (user, step)) in script.take(2 * calls).enumerate() {
        // The tree grows and shrinks. The calls go on until there is enough of it to compare.
        if at >= calls && model.tree_content().len() > 3 {
            break;
        }
        // A descriptor stays with the mount that opened it.
        let drawn = random.below(count.into()) as usize;
        let mount = slot_of(&step).map_or(drawn, |slot| slot % usize::from(count));
        let expected = model.run(&user, &step);
        let result = mounts[mount].run(&user, &step);
        let lost = [Err(OpError::Invalid), Err(OpError::NotEmpty), Err(OpError::Stale)];
        if result == Err(OpError::NotFound) && lost.contains(&expected) {
            continue;
        }
        assert_eq!(result, expected, "call {at} on {mount}: {step:?} by {user:?}");
    }
    assert!(model.tree_content().len() > 3, "the script does something");
    for mount in &mut mounts {
        compare(mount, &mut model);
    }
    mounts.iter().for_each(|mount| mount.model.unmount());
    mounts[0].model.restart();
    mounts[0].model.mount();
    compare(&mut mounts[0], &mut model);
}

fn slot_of(step: &Step) -> Option<usize> {
    match step {
        Step::Open { slot, .. }
        | Step::Close { slot }
        | Step::Fstat { slot }
        | Step::Read { slot, .. }
        | Step::Write { slot, .. }
        | Step::Ftruncate { slot, .. }
        | Step::Fallocate { slot, .. }
        | Step::Seek { slot, .. }
        | Step::Fsync { slot } => Some(*slot),
        _ => None,
    }
}

fn compare(mount: &mut Walk<MountHandle>, model: &mut Walk) {
    let stats = |seen: TreeContent| {
        seen.into_iter().map(|(path, seen)| (path, seen.stat)).collect::<Vec<_>>()
    };
    assert_eq!(stats(mount.tree_content()), stats(model.tree_content()));
    // The order of listed attributes is unspecified.
    let sorted = |contents: BTreeMap<String, Vec<Vec<u8>>>| -> BTreeMap<_, _> {
        let sort = |(path, mut all): (String, Vec<Vec<u8>>)| {
            all.sort();
            (path, all)
        };
        contents.into_iter().map(sort).collect()
    };
    assert_eq!(sorted(mount.contents()), sorted(model.contents()));
}

#[test]
fn mount_unmount_and_remount() {
    let mount = mounts(7, 1).remove(0).model;
    mount.unmount();
    mount.restart();
    mount.mount();
    mount.unmount();
}

/// The server's events about departed clients since the last call.
fn ends(shown: &MountHandle) -> Vec<&'static str> {
    let events = shown.world.borrow_mut().with(HostId(0), |at: &mut Server<'_>, _| {
        std::iter::from_fn(|| at.poll_event()).collect::<Vec<_>>()
    });
    let ends = events.into_iter().flatten().filter_map(|event| match event {
        ServerEvent::Evicted(_) => Some("evicted"),
        ServerEvent::Left(_) => Some("left"),
        ServerEvent::DuplicateMachineId(..) => Some("duplicate id"),
        _ => None,
    });
    ends.collect()
}

/// A host crashes, boots and mounts again. Its first mount is evicted and its loans are freed at
/// once, because a reboot ends all I/O of the previous boot.
#[test]
fn reboot_of_host_confirms_fence() {
    let shown = mounts(12, 1).remove(0).model;
    shown.restart();
    shown.mount();
    assert_eq!(ends(&shown), [""; 0], "no eviction before the timeout");
    shown.world.borrow_mut().run(Duration::from_secs(15)).unwrap();
    assert_eq!(ends(&shown), ["evicted", "left"]);
    shown.until("it works on", |at| at.mount.state() == MountState::Mounted);
    shown.unmount();
    assert_eq!(ends(&shown), ["left"]);
}

/// The new mount needs the record that the mount of the previous boot holds.
#[test]
fn reboot_of_host_confirms_fence_at_client_limit() {
    let world = Builder::new(12).mounts(1).boot_ids().clients_max(1).build().world;
    let shown = MountHandle { world: Rc::new(RefCell::new(world)), host: HostId(1) };
    shown.mount();
    shown.world.borrow_mut().crash(shown.host);
    shown.world.borrow_mut().run(Duration::from_secs(15)).unwrap();
    assert_eq!(ends(&shown), ["evicted"]);
    shown.world.borrow_mut().boot(shown.host);
    shown.mount();
    assert_eq!(ends(&shown), ["left"]);
}

/// Two hosts with one machine id mount in turn, then the first is partitioned. Returns the server's
/// events before and after the partition.
fn beside_a_copy() -> [Vec<&'static str>; 2] {
    let clones = Builder::new(13).mounts(2).boot_ids().each_mount(|it| it.is_copy = true);
    let world = Rc::new(RefCell::new(clones.build().world));
    let shown = [1, 2].map(|host| MountHandle { world: Rc::clone(&world), host: HostId(host) });
    shown.iter().for_each(MountHandle::mount);
    world.borrow_mut().run(Duration::from_secs(20)).unwrap();
    let before = ends(&shown[0]);
    let client =
        |at: &&MountHandle| world.borrow().guest::<Platform>(at.host).unwrap().mount.client();
    let (server, original) = (HostId(0), shown.iter().min_by_key(client).unwrap().host);
    {
        let mut world = world.borrow_mut();
        world.block(server, original, Duration::from_secs(40));
        world.block(original, server, Duration::from_secs(40));
        world.run(Duration::from_secs(30)).unwrap();
    }
    [before, ends(&shown[0])]
}

/// Neither host is mistaken for a later boot of the other, so the loans of the one that may still
/// write stay quarantined.
#[test]
fn duplicate_machine_id_does_not_confirm_fence() {
    assert_eq!(beside_a_copy(), [vec!["duplicate id"], vec!["evicted"]]);
}

#[cfg(debug_assertions)]
#[test]
fn duplicate_machine_id_mutant_is_caught() {
    outrider_core::mutant::activate(Some(outrider_core::mutant::Mutant::DuplicateMachineIdFences));
    let ended = beside_a_copy();
    outrider_core::mutant::activate(None);
    assert_eq!(ended, [vec![], vec!["evicted", "left"]]);
}

/// A mount is partitioned until it is evicted. When it learns of that it has no I/O in flight and
/// sends its farewell, which ends the quarantine of its loans.
#[test]
fn farewell_of_evicted_mount_frees_its_loans() {
    let (server, host) = (HostId(0), HostId(1));
    let mounts = mounts(11, 1);
    let shown = mounts[0].model.clone();
    assert_eq!(ends(&shown), [""; 0]);
    {
        let mut world = shown.world.borrow_mut();
        world.block(server, host, Duration::from_secs(20));
        world.block(host, server, Duration::from_secs(20));
        world.run(Duration::from_secs(15)).unwrap();
    }
    assert_eq!(ends(&shown), ["evicted"]);
    shown.until("farewell", |at| at.mount.is_farewell_done());
    assert_eq!(ends(&shown), ["left"]);
    assert!(matches!(shown.world.borrow().guest::<Platform>(host), Some(at)
        if at.mount.state() == MountState::Evicted));
    shown.restart();
    shown.mount();
}

/// Waits for a fence request, and reports `is_gone` as its result. Returns the request.
fn fence(shown: &MountHandle, is_gone: bool) -> Fence {
    let mut asked = None;
    let mut world = shown.world.borrow_mut();
    for _ in 0..200 {
        world.run(Duration::from_millis(100)).unwrap();
        world.with(HostId(0), |at: &mut Server<'_>, now| {
            asked = at.poll_fence(now);
            if let Some(fence) = asked {
                assert_eq!(at.poll_fence(now), None, "one at a time");
                at.fenced(now, fence.client, is_gone);
            }
        });
        if let Some(fence) = asked {
            world.run(Duration::from_secs(3)).unwrap();
            return fence;
        }
    }
    panic!("no fence was requested");
}

/// A host dies for good. The server requests a fence after the eviction, retries after a failure,
/// and removes the client's state after a success.
#[test]
fn fencing_dead_mount_frees_its_loans() {
    let shown = mounts(13, 1).remove(0).model;
    let blocks = |shown: &MountHandle| {
        let counted = |at: &mut Server<'_>, _| {
            let reading = at.store().root().unwrap().fields().quarantine.node.blkno();
            (reading.0 != 0, at.counters().fences)
        };
        shown.world.borrow_mut().with(HostId(0), counted).unwrap()
    };
    shown.world.borrow_mut().crash(HostId(1));
    let first = fence(&shown, false);
    assert_eq!((first.failures, ends(&shown)), (0, vec!["evicted"]));
    assert_eq!(blocks(&shown), (true, 0), "a failure proves nothing");
    let second = fence(&shown, true);
    assert_eq!((second.client, second.failures), (first.client, 1));
    assert_eq!(ends(&shown), ["left"]);
    shown.world.borrow_mut().run(Duration::from_secs(2)).unwrap();
    assert_eq!(blocks(&shown), (false, 1));
}

#[test]
fn one_mount_matches_model_across_remount() {
    for seed in 1..5 {
        play(seed, 1, 300);
    }
}

#[test]
fn two_mounts_match_one_model() {
    for seed in 100..104 {
        play(seed, 2, 300);
    }
}

/// A world's work counter.
fn work(world: &World, what: &str) -> u64 {
    let report = world.stats_report();
    report.iter().find(|(name, _)| *name == what).map_or(0, |(_, count)| *count)
}

#[test]
fn three_mounts_see_each_others_writes() {
    for seed in 0..4 {
        let mut world = without_faults(seed);
        world.run(Duration::from_secs(5)).unwrap();
        world.settle(Duration::from_secs(30)).unwrap_or_else(|wrong| panic!("{seed}: {wrong}"));
        for (what, count) in world.stats_report() {
            println!("{count:8} {what}");
        }
        assert!(work(&world, "rounds linearizable") > 3, "processes were busy");
        assert!(work(&world, "operations at the same time") > 500, "operations overlapped");
        assert_eq!(work(&world, "rounds cut short"), 0);
    }
}

#[test]
fn mount_scenario_passes_under_faults() {
    for seed in 0..2 {
        let report = SCENARIO.run(&mut (SCENARIO.world)(seed));
        assert!(report.violation.is_none(), "seed {seed}: {:?}", report.violation);
    }
}

static USER: User = User::ROOT;

/// A request of root at a fixed time.
fn asked(op: &Op) -> ModelRequest<'_> {
    let now = Time { sec: 1_000_000, nsec: 0 };
    ModelRequest { user: &USER, now, op, data: &[7; 9000], reply_capacity: None }
}

const INTERRUPTED: Option<Result<OpOutput, OpError>> = Some(Err(OpError::Interrupted));

/// A mount, and a file that is open on it.
fn mount_with_file(seed: u64) -> (MountHandle, Ino, Handle) {
    let mut mount = mounts(seed, 1).remove(0).model;
    let op = Op::Create {
        dir: ROOT,
        name: name("file"),
        mode: NewMode { permissions: 0o644, umask: 0 },
        how: OpenHow::new(OpenAccess::ReadWrite),
        exclusive: true,
    };
    let Reply::Created(attr, handle) = mount.execute(&asked(&op)).unwrap().reply else { panic!() };
    (mount, attr.ino, handle)
}

#[test]
fn request_blocked_on_server_is_killable() {
    let (mut mount, ino, handle) = mount_with_file(3);
    let at = WriteAt::Offset(0);
    let write = Op::Write { ino, handle, at, len: 9000, clear_setid: false, sync: None };
    let fsync = Op::Fsync { ino, handle, data_only: false };
    // The first overwrite goes to new blocks, whose loss would make the mount withdraw.
    for op in [&write, &fsync, &write, &fsync, &write] {
        mount.execute(&asked(op)).unwrap();
    }
    let server = HostId(0);
    mount.world.borrow_mut().crash(server);
    // One call waits for a durable commit, as the journal has failed; the others for a lease.
    mount.world.borrow_mut().with(mount.host, |at: &mut Platform, _| at.flushes_to_fail = 1);
    let synced = mount.begin(&asked(&fsync));
    mount.until("it waits", |at| at.mount.state() == MountState::Suspended);
    let others = [Op::Getattr { ino }, write.clone(), Op::Lookup { dir: ROOT, name: name("x") }];
    let others = others.map(|op| mount.begin(&asked(&op)));
    assert_eq!(mount.ended_within(synced, Duration::from_secs(3)), None);
    for id in others.into_iter().chain([synced]) {
        mount.interrupt(id);
        assert_eq!(mount.ended_within(id, Duration::from_secs(2)), INTERRUPTED);
    }
    mount.world.borrow_mut().boot(server);
    assert_eq!(mount.execute(&asked(&fsync)), Err(OpError::Io));
    mount.execute(&asked(&fsync)).unwrap();
    let read = mount.execute(&asked(&Op::Read { ino, handle, at: 0, len: 10_000 })).unwrap();
    assert_eq!(read.data, [7; 9000]);
}

#[test]
fn request_before_first_session_is_killable() {
    let world = Rc::new(RefCell::new(fault_free(5, 1, MountLimits::small())));
    world.borrow_mut().run(Duration::from_millis(1)).unwrap();
    let mount = MountHandle { world, host: HostId(1) };
    mount.until("it runs", |_| true);
    mount.world.borrow_mut().crash(HostId(0));
    let id = mount.begin(&asked(&Op::Getattr { ino: ROOT }));
    assert_eq!(mount.ended_within(id, Duration::from_secs(10)), None);
    mount.interrupt(id);
    assert_eq!(mount.ended_within(id, Duration::from_secs(2)), INTERRUPTED);
}

#[test]
fn signal_does_not_abort_short_request() {
    let (mount, ino, handle) = mount_with_file(4);
    let id = mount.begin(&asked(&Op::Fsync { ino, handle, data_only: false }));
    assert_eq!(mount.ended_within(id, Duration::from_micros(200)), None);
    mount.interrupt(id);
    assert_matches!(mount.ended_within(id, Duration::from_secs(2)), Some(Ok(_)));
}

#[test]
fn lookups_exceed_inode_table_size() {
    let limits =
        MountLimits { fs: fs::Limits { inodes: 160, handles: 16 }, ..MountLimits::small() };
    let world = Rc::new(RefCell::new(fault_free(6, 2, limits)));
    let mut mounts =
        [1, 2].map(|host| MountHandle { world: Rc::clone(&world), host: HostId(host) });
    mounts.iter().for_each(MountHandle::mount);
    // The kernel forgets none of them.
    let mut inos = Vec::new();
    for number in 0..400 {
        let name = name(&format!("file-{number}"));
        let mode = NewMode { permissions: 0o644, umask: 0 };
        let op = Op::Mknod { dir: ROOT, name, mode, node: NewNode::Regular };
        let Reply::Entry(attr) = mounts[0].execute(&asked(&op)).unwrap().reply else { panic!() };
        inos.push(attr.ino);
    }
    for (number, ino) in inos.iter().enumerate() {
        let op = Op::Lookup { dir: ROOT, name: name(&format!("file-{number}")) };
        for mount in &mut mounts {
            let Reply::Entry(attr) = mount.execute(&asked(&op)).unwrap().reply else { panic!() };
            assert_eq!(attr.ino, *ino);
        }
    }
    // Inodes that the kernel knows only by number still work, and can be forgotten.
    for ino in &inos {
        mounts[0].execute(&asked(&Op::Getattr { ino: *ino })).unwrap();
        let forget = Op::Forget { ino: *ino, lookups: 2 };
        mounts[0].execute(&asked(&forget)).unwrap();
    }
    mounts[0].until("all is forgotten", |at| at.mount.inodes_used() == 0);
}
