//! Reservation scripts: a preempt frees all that a dead host held, no write of a preempted node
//! lands, and a host that loses its registration without an eviction loses nothing.
//!
//! Host 0 runs server 0 and the writer, and host 1 runs server 1 and the other mount.

use super::calls::{File, begin_with, call, fsync, open, write};
use super::journals::stage::{OTHER, WRITER, counted, writer};
use super::{Script, run};
use crate::check::Violation;
use crate::scenario::reservations::{Keepers, host_id, key, reserved};
use crate::sim::cluster::volume::formatted;
use crate::sim::cluster::{Builder, Cluster, leader};
use crate::sim::faults::Fault;
use crate::sim::platform::Platform;
use crate::sim::reservations::{Reservations, Split};
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::node::MountState;
use outrider_core::client::op::{Op, WriteAt};
use outrider_core::format::layout::FIRST_BLKNO;
use outrider_core::reservation::{Host, Lock};
use outrider_core::server::Server;

const SERVER: HostId = HostId(0);
const OTHER_SERVER: HostId = HostId(1);

/// Starts both hosts, with this leader. A paused machine's clock stops, and its writes wait.
fn start(leads: HostId, releases: bool) -> Result<Cluster, Violation> {
    start_with(leads, 2, |keepers, _| keepers.releases = releases)
}

/// As [`start`], with this many mounts, each on a host of its own.
fn start_with(
    leads: HostId,
    mounts: u16,
    prepare: impl FnOnce(&mut Keepers, &mut Reservations),
) -> Result<Cluster, Violation> {
    let faults = [Fault::NodeClockFrozen, Fault::DiskHeldWrite];
    let mut stage =
        Builder::new(5).on(reserved(formatted(2))).servers(2).certain_faults(&faults).build();
    for number in 0..mounts {
        stage.add_mount_with(|it| it.host = Some(host_id(number)));
    }
    let mut keepers = Keepers::new(&mut stage.world, 2, mounts, None);
    device(&stage.world, |device| prepare(&mut keepers, device));
    stage.world.add_workload(keepers);
    stage.boot()?;
    let first = stage.leader();
    if first != leads {
        stage.world.crash(first);
        stage.until("the other server leads", |world| leader(world) == Some(leads))?;
        stage.boot()?;
    }
    stage.until("the device is reserved", |world| device(world, |it| it.is_reserved))?;
    Ok(stage)
}

fn device<R>(world: &World, act: impl FnOnce(&mut Reservations) -> R) -> R {
    act(&mut world.disk().reservations().borrow_mut())
}

fn proofs(world: &World) -> usize {
    device(world, |device| device.proofs.len())
}

/// Whether the leader's newest root has no quarantined space.
fn has_no_quarantine(world: &World) -> bool {
    let server = leader(world).and_then(|host| world.guest::<Server<'static>>(host));
    let root = server.and_then(|server| server.store().root());
    root.is_some_and(|root| root.fields().quarantine.height == 0)
}

fn begin_overwrite(world: &mut World, File { host, ino, handle }: File) {
    let (at, len) = (WriteAt::Offset(0), 4096);
    let op = Op::Write { ino, handle, at, len, clear_setid: false, sync: None };
    begin_with(world, host, op, &[b'!'; 4096]);
}

/// Pauses the writer with an overwrite in flight, in the device's queue or in its host's. It will
/// not reach the other host's server again.
fn pause_writing(stage: &mut Cluster, name: &str, in_device: bool) -> Result<File, Violation> {
    let file = stage.sync(name)?;
    run(&mut stage.world, 2 * SECOND)?;
    device(&stage.world, |device| device.queues_in_device = Some(in_device));
    begin_overwrite(&mut stage.world, file);
    stage.until("it writes", |world| world.disk().is_writing_bytes(WRITER, b"!!!!"))?;
    stage.world.pause(WRITER, 16 * SECOND);
    Ok(file)
}

/// Overwrites the file on the other mount, and expects those contents.
fn take_over(stage: &mut Cluster, name: &str, file: File) -> Result<(), Violation> {
    let file = open(&mut stage.world, OTHER, file)?;
    write(&mut stage.world, file, 0, &[b'o'; 4096])?;
    call(&mut stage.world, OTHER, fsync(file))?;
    stage.expect_file(name, &[b'o'; 4096]);
    Ok(())
}

/// Lets the writer resume and all its writes end. Checks the files and the volume.
fn resume_and_audit(stage: &mut Cluster) -> Result<(), Violation> {
    stage.until("no write of the writer is left", |world| {
        world.is_running(WRITER) && !world.disk().is_writing(WRITER)
    })?;
    run(&mut stage.world, 3 * SECOND)?;
    stage.audit()
}

/// A host loses its power, with or without the leader.
pub const POWER_LOST: Script = Script { name: "a reserved host loses power", run: power_lost };

fn power_lost() -> Result<(), Violation> {
    for leads in [SERVER, OTHER_SERVER] {
        let mut stage = start(leads, false)?;
        let file = stage.sync("file")?;
        let began = stage.world.now();
        [SERVER, WRITER].into_iter().for_each(|machine| stage.world.crash(machine));
        take_over(&mut stage, "file", file)?;
        stage.until("no space is quarantined", has_no_quarantine)?;
        // The recovery window is 10 s, and the I/O lifetime 12 s more.
        stage.require("it takes 14 s", stage.world.now().since(began) < 14 * SECOND)?;
        stage.boot()?;
        stage.sync("after the boot")?;
        stage.audit()?;
    }
    Ok(())
}

/// A leader's host without a mount loses its power.
pub const LONE_LEADER: Script =
    Script { name: "a leader without a mount loses power", run: lone_leader };

fn lone_leader() -> Result<(), Violation> {
    let mut stage = start(SERVER, false)?;
    stage.world.with(WRITER, |at: &mut Platform, now| at.mount.leave(now));
    stage.await_state(WRITER, MountState::Left)?;
    [SERVER, WRITER].into_iter().for_each(|machine| stage.world.crash(machine));
    stage.until("the other server leads", |world| leader(world) == Some(OTHER_SERVER))?;
    stage.require("the leader's reserve is quarantined", !has_no_quarantine(&stage.world))?;
    stage.until("no space is quarantined", has_no_quarantine)?;
    stage.audit()
}

/// The host of the only mount loses its power.
pub const LAST_MOUNT: Script = Script { name: "the only mount loses power", run: last_mount };

fn last_mount() -> Result<(), Violation> {
    let mut stage = start(OTHER_SERVER, false)?;
    stage.sync("file")?;
    stage.world.with(OTHER, |at: &mut Platform, now| at.mount.leave(now));
    stage.await_state(OTHER, MountState::Left)?;
    [SERVER, WRITER, OTHER].into_iter().for_each(|machine| stage.world.crash(machine));
    stage.until("it is evicted", |world| counted(world, |it| it.evictions) == 1)?;
    run(&mut stage.world, 3 * SECOND)?;
    stage.require("the leader has preempted it", proofs(&stage.world) == 1)?;
    stage.until("no space is quarantined", has_no_quarantine)?;
    stage.boot()?;
    stage.audit()
}

/// A leader without a mount dies on a host whose guests write through its paths.
pub const HYPERVISOR: Script = Script { name: "a leader dies on a hypervisor", run: hypervisor };

fn hypervisor() -> Result<(), Violation> {
    let holder = HostId(99);
    let mut stage = start_with(SERVER, 2, |_, device| {
        device.join(holder, key(0));
        device.host(holder).lock(Lock::Hold);
    })?;
    stage.world.with(WRITER, |at: &mut Platform, now| at.mount.leave(now));
    stage.await_state(WRITER, MountState::Left)?;
    run(&mut stage.world, 2 * SECOND)?;
    [SERVER, WRITER].into_iter().for_each(|machine| stage.world.crash(machine));
    stage.until("the other server leads", |world| leader(world) == Some(OTHER_SERVER))?;
    run(&mut stage.world, 30 * SECOND)?;
    stage.require("the guests can write", device(&stage.world, |it| it.paths(key(0))) == 2)?;
    stage.require("the leader's reserve is quarantined", !has_no_quarantine(&stage.world))?;
    stage.boot()?;
    stage.until("no space is quarantined", has_no_quarantine)?;
    stage.audit()
}

/// A leader without a barrier is paused with a commit in its host's queue. Its host is preempted
/// for a mount, and registers again before the leader resumes.
pub const NO_BARRIER: Script =
    Script { name: "the host of a leader without a barrier is preempted", run: no_barrier };

fn no_barrier() -> Result<(), Violation> {
    let mut stage = start_with(SERVER, 2, |_, device| device.ungated = Some(SERVER))?;
    device(&stage.world, |device| device.queues_in_device = Some(false));
    stage.sync("file")?;
    stage.until("the leader commits", |world| {
        world.disk().writes().any(|(host, blkno)| host == SERVER && blkno >= FIRST_BLKNO)
    })?;
    stage.world.pause(SERVER, 25 * SECOND);
    stage.world.crash(WRITER);
    stage.until("it is preempted", |world| proofs(world) == 1)?;
    stage.boot()?;
    stage.until("the host is registered", |world| device(world, |it| it.paths(key(0)) == 2))?;
    stage.require("the commit is still queued", stage.world.disk().is_writing(SERVER))?;
    stage.until("the leader resumes", |world| world.is_running(SERVER))?;
    run(&mut stage.world, 3 * SECOND)?;
    stage.until("no space is quarantined", has_no_quarantine)?;
    stage.audit()
}

/// A paused mount can write through a second gateway, which a preempt does not reach.
pub const TWO_GATEWAYS: Script =
    Script { name: "two gateways keep separate reservations", run: two_gateways };

fn two_gateways() -> Result<(), Violation> {
    for split in [Split::SeenAfterPreempt(key(0)), Split::SeenByHost(key(0))] {
        let mut stage = start_with(OTHER_SERVER, 2, |_, device| device.split = Some(split))?;
        pause_writing(&mut stage, "file", false)?;
        stage.until("the write has landed", |world| !world.disk().is_writing(WRITER))?;
        stage.require("it was evicted", counted(&stage.world, |it| it.evictions) == 1)?;
        stage.require("there was no proof", proofs(&stage.world) == 0)?;
    }
    Ok(())
}

/// A host dies, and its preempt hangs on each of three mounts.
pub const PREEMPTS_HANG: Script = Script { name: "all preempts hang", run: preempts_hang };

fn preempts_hang() -> Result<(), Violation> {
    let mut stage = start_with(OTHER_SERVER, 4, |_, device| device.preempts_hang = true)?;
    stage.sync("file")?;
    run(&mut stage.world, 2 * SECOND)?;
    stage.world.crash(WRITER);
    stage.until("it is evicted", |world| counted(world, |it| it.evictions) == 1)?;
    for (seconds, is_due) in [(3, false), (4, true)] {
        run(&mut stage.world, seconds * SECOND)?;
        let fence = stage.world.with(OTHER_SERVER, |at: &mut Server<'_>, now| at.poll_fence(now));
        let what = "the fencing program waits for the first mount, and no longer";
        stage.require(what, fence.flatten().is_some() == is_due)?;
    }
    Ok(())
}

/// A mount is paused with a write in the device's queue, and is preempted.
pub const QUEUED_IN_DEVICE: Script =
    Script { name: "a preempted write is in the device's queue", run: queued_in_device };

fn queued_in_device() -> Result<(), Violation> {
    let mut stage = start(OTHER_SERVER, false)?;
    let file = pause_writing(&mut stage, "file", true)?;
    take_over(&mut stage, "file", file)?;
    stage.until("it was preempted", |world| proofs(world) == 1)?;
    resume_and_audit(&mut stage)
}

/// A mount is paused with a write in its host's queue, and is preempted. Its host's server
/// restarts, and registers again once the mount has resumed.
pub const SERVER_RESTARTS: Script =
    Script { name: "a server restarts beside a preempted mount", run: server_restarts };

fn server_restarts() -> Result<(), Violation> {
    let mut stage = start(OTHER_SERVER, false)?;
    let file = pause_writing(&mut stage, "file", false)?;
    take_over(&mut stage, "file", file)?;
    stage.world.restart_after(SERVER, MILLI);
    resume_and_audit(&mut stage)?;
    stage.until("it is registered again", |world| device(world, |it| it.paths(key(0)) == 2))?;
    stage.world.crash(OTHER_SERVER);
    stage.until("its server leads", |world| leader(world) == Some(SERVER))
}

/// The leader's whole host is paused just before both its nodes write, and is preempted. They
/// resume with valid leases, and still reach each other.
pub const LEADER_PAUSED: Script =
    Script { name: "the leader's host is paused and preempted", run: leader_paused };

fn leader_paused() -> Result<(), Violation> {
    let mut stage = start(SERVER, false)?;
    let file = stage.sync("file")?;
    device(&stage.world, |device| device.queues_in_device = Some(false));
    stage.put("unsynced")?;
    stage.await_transaction()?;
    begin_overwrite(&mut stage.world, file);
    [SERVER, WRITER].into_iter().for_each(|machine| stage.world.pause(machine, MINUTE));
    stage.world.block(WRITER, OTHER_SERVER, 20 * SECOND);
    take_over(&mut stage, "file", file)?;
    stage.until("no space is quarantined", has_no_quarantine)?;
    [SERVER, WRITER].into_iter().for_each(|machine| stage.world.resume(machine));
    stage.await_state(WRITER, MountState::Evicted)?;
    resume_and_audit(&mut stage)
}

/// A leader is paused with a commit in its host's queue, and is preempted.
pub const COMMIT_QUEUED: Script =
    Script { name: "a preempted leader has a commit queued", run: commit_queued };

fn commit_queued() -> Result<(), Violation> {
    let mut stage = start(SERVER, false)?;
    device(&stage.world, |device| device.queues_in_device = Some(false));
    stage.sync("file")?;
    stage.until("the leader commits", |world| {
        world.disk().writes().any(|(host, blkno)| host == SERVER && blkno >= FIRST_BLKNO)
    })?;
    stage.world.pause(SERVER, 16 * SECOND);
    stage.world.crash(WRITER);
    stage.until("it is preempted", |world| proofs(world) == 1)?;
    stage.until("it stands by", |world| {
        let server = world.guest::<Server<'static>>(SERVER);
        server.is_some_and(Server::is_quiet) && device(world, |it| it.paths(key(0)) == 2)
    })?;
    stage.audit()
}

/// Another program releases the reservation just before the preempt. The mount resumes at once.
pub const RELEASED: Script =
    Script { name: "the reservation is released before a preempt", run: released };

fn released() -> Result<(), Violation> {
    let mut stage = start(OTHER_SERVER, true)?;
    let file = stage.sync("file")?;
    begin_overwrite(&mut stage.world, file);
    stage.world.pause(WRITER, MINUTE);
    stage.partition(20 * SECOND);
    stage.until("it is preempted", |world| proofs(world) == 1)?;
    stage.world.resume(WRITER);
    stage.await_state(WRITER, MountState::Evicted)?;
    resume_and_audit(&mut stage)
}

/// Another program removes a paused mount's key without an abort, while its write is in the
/// device's queue.
pub const KEY_REMOVED: Script =
    Script { name: "a key is removed without an abort", run: key_removed };

fn key_removed() -> Result<(), Violation> {
    let mut stage = start(OTHER_SERVER, false)?;
    pause_writing(&mut stage, "file", true)?;
    device(&stage.world, |device| device.remove(key(0), false));
    stage.until("the write has landed", |world| !world.disk().is_writing(WRITER))?;
    stage.require("it was evicted", counted(&stage.world, |counters| counters.evictions) == 1)?;
    stage.require("there was no proof", proofs(&stage.world) == 0)
}

/// The leader dies before it has the first proof, which the next leader gets from the same mount.
/// The host returns, and is preempted a second time.
pub const PREEMPTED_TWICE: Script =
    Script { name: "a host is preempted twice", run: preempted_twice };

fn preempted_twice() -> Result<(), Violation> {
    let mut stage = start(OTHER_SERVER, false)?;
    stage.sync("first")?;
    [SERVER, WRITER].into_iter().for_each(|machine| stage.world.crash(machine));
    stage.until("it is preempted", |world| device(world, |it| it.paths(key(0)) == 0))?;
    stage.world.restart_after(OTHER_SERVER, MILLI);
    stage.require("the leader had no proof", proofs(&stage.world) == 0)?;
    stage.until("the next one has it", |world| proofs(world) == 1 && has_no_quarantine(world))?;
    stage.boot()?;
    let file = pause_writing(&mut stage, "second", false)?;
    take_over(&mut stage, "second", file)?;
    resume_and_audit(&mut stage)
}

/// The leader's host is preempted without an eviction, gets a new path, and the device forgets all
/// registrations.
pub const REGISTRATION_LOST: Script =
    Script { name: "a live host loses its registration", run: registration_lost };

fn registration_lost() -> Result<(), Violation> {
    let mut stage = start(SERVER, false)?;
    let client = writer(&stage.world).client();
    let losses: [fn(&mut Reservations); 3] =
        [|it| assert!(it.remove(key(0), true)), |it| it.replace_path(key(0)), Reservations::clear];
    for (number, lose) in losses.into_iter().enumerate() {
        device(&stage.world, lose);
        stage.sync(&format!("{number}"))?;
        stage.until("all is restored", |world| {
            device(world, |it| it.is_reserved && it.paths(key(0)) + it.paths(key(1)) == 4)
        })?;
    }
    stage.require("writes were refused", device(&stage.world, |it| it.conflicts) > 0)?;
    stage.require("the client is the same", writer(&stage.world).client() == client)?;
    stage.require("no term was lost", counted(&stage.world, |it| it.terms_lost) == 0)?;
    stage.crash_and_audit()
}

/// The barrier holds more writes than the device takes at once. The mount must still reach the
/// leader, which has to confirm its registration before they can pass.
pub const MANY_WRITES_HELD: Script =
    Script { name: "the barrier holds many writes", run: many_writes_held };

fn many_writes_held() -> Result<(), Violation> {
    let mut stage = start(OTHER_SERVER, false)?;
    stage.world.disk_mut().limit_queues(1);
    device(&stage.world, |it| assert!(it.remove(key(0), true)));
    stage.sync("file")?;
    stage.require("writes were refused", device(&stage.world, |it| it.conflicts) > 0)
}
