//! Scripts in which a mount dies unfenced on a volume without marks: only changes to the data of
//! the files that it could still write wait, and those do. Those for declarations suit any volume.

pub mod random;

use super::calls::{
    File, begin, begin_with, call, change, create_named, fsync, outcome, write, write_twice,
};
use super::journals::stage::{OTHER, WRITER, writer};
use super::{Script, run};
use crate::check::Violation;
use crate::check::late_writes::LateWriteChecker;
use crate::model::name;
use crate::scenario::scripted::journals::stage::pair;
use crate::sim::cluster::Cluster;
use crate::sim::cluster::volume::{formatted, formatted_without};
use crate::sim::disk_image::DiskImage;
use crate::sim::faults::{Fault, FaultBudget, FaultInjector, FaultSet};
use crate::sim::platform::Platform;
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, MINUTE, SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::{Mount, MountState};
use outrider_core::client::op::{FallocateMode, Op, OpError, RenameMode, SetAttr, WriteAt};
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::features::INCOMPAT_OVERWRITE_CHECKSUMS;
use outrider_core::format::super_block::Super;
use std::time::Duration;

const THIRD: HostId = HostId(OTHER.0 + 1);
/// The servers' recovery window and I/O lifetime.
const RECOVERY: Duration = Duration::from_secs(10);
const LIFETIME: Duration = Duration::from_secs(12);
/// After this time a closed file is no longer declared.
const IDLE: Duration = Duration::from_secs(7);
const OLD: [u8; BLOCK_BYTES] = [1; BLOCK_BYTES];
const LATE: [u8; BLOCK_BYTES] = [2; BLOCK_BYTES];
const NEW: [u8; BLOCK_BYTES] = [3; BLOCK_BYTES];

/// Late writes are as late as they can be.
fn injector(root: &Rng) -> FaultInjector {
    let survives = FaultSet::of(&[Fault::DiskLateWrite, Fault::DiskHeldWrite]);
    let promise = FaultBudget { survives, hosts_impaired_max: 3, ..FaultBudget::nothing() };
    FaultInjector::fixed(root, promise, survives, 1_000_000)
}

/// Kernels that complete every invalidation.
struct Kernels;

impl Workload for Kernels {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        let is_due = |at: &Platform| !at.invalidations.is_empty();
        for host in [WRITER, OTHER, THIRD] {
            if world.guest(host).is_some_and(is_due) {
                world.with(host, |at: &mut Platform, now| {
                    while let Some(invalidation) = at.invalidations.pop_front() {
                        at.mount.invalidated(now, &invalidation);
                    }
                });
            }
        }
        Some(MILLI * 50)
    }
}

/// Starts two servers and three mounts.
fn start_on(volume: (DiskImage, Super), is_io_bounded: bool) -> Result<Cluster, Violation> {
    start_with(volume, is_io_bounded, LIFETIME)
}

/// As [`start_on`]. The writes of a crashed mount can land for `io_lifetime`.
fn start_with(
    (image, volume): (DiskImage, Super),
    is_io_bounded: bool,
    io_lifetime: Duration,
) -> Result<Cluster, Violation> {
    let mut stage = pair(44)
        .on((image, volume))
        .mounts(3)
        .injector(injector)
        .clients_max(8)
        .each_server(|it| it.timing.is_io_bounded = is_io_bounded)
        .each_mount(|it| it.io_lifetime = io_lifetime)
        .build();
    stage.world.add_checker(LateWriteChecker::new(volume));
    stage.world.add_workload(Kernels);
    stage.boot()?;
    Ok(stage)
}

fn without_marks() -> (DiskImage, Super) {
    formatted_without(WRITER.0, INCOMPAT_OVERWRITE_CHECKSUMS)
}

fn start() -> Result<Cluster, Violation> {
    start_on(without_marks(), true)
}

fn mount(world: &World, host: HostId) -> &Mount<'static> {
    &world.guest::<Platform>(host).expect("it runs").mount
}

/// Creates a file of one block, and leaves it open.
fn put(stage: &mut Cluster, host: HostId, name: &str) -> Result<File, Violation> {
    let file = create_named(&mut stage.world, host, name)?;
    write_twice(&mut stage.world, file, &OLD)?;
    Ok(file)
}

fn open(stage: &mut Cluster, host: HostId, name: &str) -> Result<File, Violation> {
    Ok(stage.open(host, name)?.expect("it exists"))
}

fn close(stage: &mut Cluster, File { host, ino, handle }: File) -> Result<(), Violation> {
    call(&mut stage.world, host, Op::Release { ino, handle }).map(drop)
}

fn read(stage: &mut Cluster, File { host, ino, handle }: File) -> Result<Vec<u8>, Violation> {
    let op = Op::Read { ino, handle, at: 0, len: BLOCK_BYTES as u32 };
    Ok(call(&mut stage.world, host, op)?.data)
}

fn read_pages(File { ino, handle, .. }: File, stores: bool) -> Op {
    Op::ReadPages { ino, handle, at: 0, len: BLOCK_BYTES as u32, stores }
}

/// Begins to overwrite the file's first block.
fn overwrite(stage: &mut Cluster, File { host, ino, handle }: File, data: &[u8]) -> u64 {
    let (at, len) = (WriteAt::Offset(0), data.len() as u32);
    let op = Op::Write { ino, handle, at, len, clear_setid: false, sync: None };
    begin_with(&mut stage.world, host, op, data)
}

/// Runs until an overwrite of the file is in flight.
fn submit_overwrite(stage: &mut Cluster, file: File) -> Result<u64, Violation> {
    let id = overwrite(stage, file, &LATE);
    stage.until("it writes", |world| world.disk().is_writing_bytes(file.host, &LATE))?;
    Ok(id)
}

/// Makes the device hold the writer's requests in flight for a minute.
fn hold_writes(stage: &mut Cluster) {
    let until = stage.world.now().plus(MINUTE);
    stage.world.disk_mut().pause(WRITER, until, &mut injector(&Rng::new(1)));
}

/// Crashes the file's host in an overwrite. Returns the time.
fn die_writing(stage: &mut Cluster, file: File) -> Result<Time, Violation> {
    submit_overwrite(stage, file)?;
    stage.world.crash(file.host);
    Ok(stage.world.now())
}

/// Requires that a call has not ended after this time.
fn waits(stage: &mut Cluster, host: HostId, id: u64, time: Duration) -> Result<(), Violation> {
    let ended = outcome(&mut stage.world, host, id, time)?;
    stage.require("a change of a retained file waits", ended.is_none())
}

/// Requires that a call succeeds within this time.
fn ends(stage: &mut Cluster, host: HostId, id: u64, time: Duration) -> Result<(), Violation> {
    let ended = outcome(&mut stage.world, host, id, time)?;
    stage.require(&format!("a call succeeds within {time:?}"), matches!(ended, Some(Ok(_))))
}

/// Requires that less than `time` has passed since `from`.
fn within(stage: &Cluster, from: Time, time: Duration) -> Result<(), Violation> {
    let took = stage.world.now().since(from);
    stage.require(&format!("other work takes less than {time:?}, not {took:?}"), took < time)
}

/// Leaves the writer with "shared" of another mount open, "own" open and written, and "idle" closed
/// for some time. Returns "shared".
fn share(stage: &mut Cluster) -> Result<File, Violation> {
    for (host, name) in [(OTHER, "shared"), (WRITER, "idle")] {
        let file = put(stage, host, name)?;
        close(stage, file)?;
    }
    put(stage, WRITER, "own")?;
    run(&mut stage.world, IDLE)?;
    open(stage, WRITER, "shared")
}

/// Does what must not wait for the dead writer. Returns the file "shared", which is now "moved".
fn work_beside(stage: &mut Cluster) -> Result<File, Violation> {
    let (shared, idle) = (open(stage, OTHER, "shared")?, open(stage, OTHER, "idle")?);
    let data = read(stage, shared)?;
    stage.require("the file is read", data == OLD || data == LATE)?;
    call(&mut stage.world, OTHER, read_pages(shared, false))?;
    write(&mut stage.world, idle, 0, &NEW)?;
    let new = put(stage, OTHER, "new")?;
    call(&mut stage.world, OTHER, fsync(new))?;
    write(&mut stage.world, new, 0, &NEW)?;
    let (from, to_name, mode) = (name("shared"), name("moved"), RenameMode::Replace);
    let rename = Op::Rename { dir: ROOT, name: from, to_dir: ROOT, to_name, mode };
    call(&mut stage.world, OTHER, rename)?;
    call(&mut stage.world, OTHER, Op::Unlink { dir: ROOT, name: name("own") })?;
    Ok(shared)
}

/// A mount dies in an overwrite, and the leader stays.
pub const HOST_DIES: Script = Script { name: "a mount dies in an overwrite", run: host_dies };

fn host_dies() -> Result<(), Violation> {
    let mut stage = start()?;
    let shared = share(&mut stage)?;
    let died_at = die_writing(&mut stage, shared)?;
    let shared @ File { ino, handle, .. } = work_beside(&mut stage)?;
    within(&stage, died_at, RECOVERY + SECOND)?;
    let written = overwrite(&mut stage, shared, &NEW);
    let set = SetAttr { size: Some(0), ..SetAttr::default() };
    let (at, len, mode) = (0, BLOCK_BYTES as u64, FallocateMode::PunchHole);
    for op in [
        Op::Setattr { ino, handle: None, set },
        Op::Fallocate { ino, handle, at, len, mode },
        read_pages(shared, true),
    ] {
        let id = begin(&mut stage.world, OTHER, op);
        waits(&mut stage, OTHER, id, MILLI * 100)?;
        stage.world.with(OTHER, |at: &mut Platform, now| at.interrupt(now, id));
        let ended = outcome(&mut stage.world, OTHER, id, SECOND * 2)?;
        stage.require("a signal ends it", matches!(ended, Some(Err(OpError::Interrupted))))?;
    }
    // The waiting write holds neither the lock nor the file.
    let from = stage.world.now();
    let moved = open(&mut stage, THIRD, "moved")?;
    change(&mut stage.world, moved, 5)?;
    read(&mut stage, shared)?;
    within(&stage, from, SECOND)?;
    let left = died_at.plus(RECOVERY + LIFETIME - SECOND * 2).since(stage.world.now());
    waits(&mut stage, OTHER, written, left)?;
    let deleted = |world: &World| {
        mount(world, OTHER).counters().deleted + mount(world, THIRD).counters().deleted
    };
    stage.require("the unlinked file keeps its blocks", deleted(&stage.world) == 0)?;
    ends(&mut stage, OTHER, written, SECOND * 3)?;
    run(&mut stage.world, SECOND)?;
    stage.require("the unlinked file is deleted", deleted(&stage.world) == 1)?;
    stage.expect_file("moved", &NEW);
    stage.audit()
}

/// A mount dies together with the leader, and the next leader dies during the wait.
pub const LEADERS_DIE: Script =
    Script { name: "a mount dies in an overwrite, and two leaders", run: leaders_die };

fn leaders_die() -> Result<(), Violation> {
    let mut stage = start()?;
    let (shared, first) = (share(&mut stage)?, stage.leader());
    let died_at = die_writing(&mut stage, shared)?;
    stage.world.crash(first);
    let shared = work_beside(&mut stage)?;
    within(&stage, died_at, RECOVERY + SECOND * 4)?;
    let written = overwrite(&mut stage, shared, &NEW);
    stage.world.boot(first);
    waits(&mut stage, OTHER, written, SECOND * 3)?;
    let (second, from) = (stage.leader(), stage.world.now());
    stage.world.crash(second);
    // No mount has held the lock of this file's group.
    put(&mut stage, THIRD, "third")?;
    let moved = open(&mut stage, THIRD, "moved")?;
    within(&stage, from, SECOND * 8)?;
    let also = overwrite(&mut stage, moved, &NEW);
    waits(&mut stage, THIRD, also, SECOND * 4)?;
    waits(&mut stage, OTHER, written, Duration::ZERO)?;
    ends(&mut stage, OTHER, written, LIFETIME)?;
    ends(&mut stage, THIRD, also, SECOND)?;
    stage.expect_file("moved", &NEW);
    stage.audit()
}

/// A mount dies while it writes a new file, which only its journal has, or which it has committed.
pub const NEW_FILES: Script = Script { name: "a mount dies writing a new file", run: new_files };

fn new_files() -> Result<(), Violation> {
    for is_committed in [false, true] {
        let mut stage = start()?;
        run(&mut stage.world, SECOND)?;
        let file = put(&mut stage, WRITER, "log")?;
        call(&mut stage.world, WRITER, fsync(file))?;
        if is_committed {
            stage.await_transaction()?;
            run(&mut stage.world, MILLI * 200)?;
        }
        submit_overwrite(&mut stage, file)?;
        stage.require("it is not declared", writer(&stage.world).counters().declarations == 1)?;
        stage.world.crash(WRITER);
        let file = open(&mut stage, OTHER, "log")?;
        let written = overwrite(&mut stage, file, &NEW);
        waits(&mut stage, OTHER, written, SECOND * 2)?;
    }
    Ok(())
}

/// The device holds an acknowledged write long after its file was closed. Then the mount dies.
pub const SLOW_WRITE: Script = Script { name: "a write outlasts its open file", run: slow_write };

fn slow_write() -> Result<(), Violation> {
    let mut stage = start()?;
    let shared = share(&mut stage)?;
    // Calls with even ids use write-behind.
    while overwrite(&mut stage, shared, &OLD).is_multiple_of(2) {}
    run(&mut stage.world, SECOND * 2)?;
    let id = submit_overwrite(&mut stage, shared)?;
    hold_writes(&mut stage);
    ends(&mut stage, WRITER, id, SECOND)?;
    close(&mut stage, shared)?;
    run(&mut stage.world, IDLE)?;
    stage.world.crash(WRITER);
    let shared = open(&mut stage, OTHER, "shared")?;
    let written = overwrite(&mut stage, shared, &NEW);
    waits(&mut stage, OTHER, written, SECOND * 2)
}

/// A paused mount's write lands after another mount has read and cached the block.
pub const READ_BEFORE_LATE_WRITE: Script =
    Script { name: "a late write changes a cached block", run: read_before_late_write };

fn read_before_late_write() -> Result<(), Violation> {
    let mut stage = start()?;
    let shared = share(&mut stage)?;
    submit_overwrite(&mut stage, shared)?;
    stage.world.pause(WRITER, RECOVERY + SECOND);
    let shared = open(&mut stage, OTHER, "shared")?;
    let data = read(&mut stage, shared)?;
    stage.require("the write is still held", data == OLD)?;
    call(&mut stage.world, OTHER, read_pages(shared, false))?;
    let fault = begin(&mut stage.world, OTHER, read_pages(shared, true));
    ends(&mut stage, OTHER, fault, LIFETIME + SECOND)?;
    let data = read(&mut stage, shared)?;
    stage.require("the late write is read", data == LATE)?;
    let is_stale = stage.world.with(OTHER, |at: &mut Platform, _| at.has_stale_pages);
    stage.require("the kernel drops its pages", is_stale == Some(true))
}

/// Two mounts die, and one is fenced. Both had declared a file that the survivor has taken over.
pub const TWO_HOSTS_DIE: Script = Script { name: "two mounts die with open files", run: two_die };

fn two_die() -> Result<(), Violation> {
    let mut stage = start()?;
    let taken = put(&mut stage, OTHER, "taken")?;
    for (host, name) in [(WRITER, "first"), (THIRD, "second")] {
        put(&mut stage, host, name)?;
        let file = open(&mut stage, host, "taken")?;
        write(&mut stage.world, file, 0, &LATE)?;
    }
    write(&mut stage.world, taken, 0, &NEW)?;
    run(&mut stage.world, SECOND * 2)?;
    let client = writer(&stage.world).client().expect("it is mounted");
    stage.world.crash(WRITER);
    run(&mut stage.world, SECOND * 2)?;
    stage.world.crash(THIRD);
    let files = [open(&mut stage, OTHER, "first")?, open(&mut stage, OTHER, "second")?];
    let [first, second, taken] =
        [files[0], files[1], taken].map(|at| overwrite(&mut stage, at, &NEW));
    ends(&mut stage, OTHER, taken, SECOND)?;
    waits(&mut stage, OTHER, first, SECOND)?;
    stage.fence_manually(client)?;
    ends(&mut stage, OTHER, first, SECOND)?;
    waits(&mut stage, OTHER, second, SECOND * 2)?;
    ends(&mut stage, OTHER, second, LIFETIME)?;
    stage.audit()
}

/// Mounts are evicted one after another. One of them has declared a file that a survivor writes.
pub const MANY_EVICTIONS: Script =
    Script { name: "a survivor writes through several evictions", run: many_evictions };

fn many_evictions() -> Result<(), Violation> {
    let mut stage = start_on(without_marks(), false)?;
    let evict = |stage: &mut Cluster, host| {
        run(&mut stage.world, SECOND * 2)?;
        stage.world.crash(host);
        run(&mut stage.world, RECOVERY + SECOND * 2)?;
        stage.boot()?;
        stage.await_state(THIRD, MountState::Mounted)
    };
    // Both files are under one lock, and only the first is ever retained for the survivor.
    let (retained, own) = (put(&mut stage, WRITER, "retained")?, put(&mut stage, WRITER, "own")?);
    close(&mut stage, own)?;
    run(&mut stage.world, IDLE)?;
    evict(&mut stage, retained.host)?;
    let declared = open(&mut stage, THIRD, "own")?;
    write(&mut stage.world, declared, 0, &LATE)?;
    let (own, retained) = (open(&mut stage, OTHER, "own")?, open(&mut stage, OTHER, "retained")?);
    write(&mut stage.world, own, 0, &NEW)?;
    evict(&mut stage, THIRD)?;
    for turn in 0..3 {
        let written = overwrite(&mut stage, own, &NEW);
        ends(&mut stage, OTHER, written, SECOND)?;
        put(&mut stage, THIRD, &format!("of turn {turn}"))?;
        evict(&mut stage, THIRD)?;
    }
    let written = overwrite(&mut stage, retained, &NEW);
    waits(&mut stage, OTHER, written, SECOND * 5)
}

/// A mount dies on a device that may hold a write for any time.
pub const NO_IO_TIMEOUT: Script =
    Script { name: "a mount dies on a device without a timeout", run: no_io_timeout };

fn no_io_timeout() -> Result<(), Violation> {
    let mut stage = start_on(without_marks(), false)?;
    let shared = share(&mut stage)?;
    let client = writer(&stage.world).client().expect("it is mounted");
    die_writing(&mut stage, shared)?;
    let shared = work_beside(&mut stage)?;
    let written = overwrite(&mut stage, shared, &NEW);
    waits(&mut stage, OTHER, written, LIFETIME * 2)?;
    stage.fence_manually(client)?;
    ends(&mut stage, OTHER, written, SECOND)
}

/// A truncation waits for a fence, and for no lock. The kernel's attributes may be invalidated
/// meanwhile, so those of its reply must not be cached.
pub const LATE_REPLY: Script = Script { name: "a truncation waits for a fence", run: late_reply };

fn late_reply() -> Result<(), Violation> {
    let mut stage = start()?;
    let shared = share(&mut stage)?;
    die_writing(&mut stage, shared)?;
    let shared @ File { ino, .. } = open(&mut stage, OTHER, "shared")?;
    // These take the locks that the truncation needs.
    let idle = open(&mut stage, OTHER, "idle")?;
    write(&mut stage.world, idle, 0, &NEW)?;
    change(&mut stage.world, shared, 5)?;
    let set = SetAttr { size: Some(0), ..SetAttr::default() };
    let id = begin(&mut stage.world, OTHER, Op::Setattr { ino, handle: None, set });
    waits(&mut stage, OTHER, id, SECOND)?;
    let has_ended = |at: &Platform| at.has_ended(id);
    stage.until("it ends", |world| world.guest(OTHER).is_some_and(has_ended))?;
    let ttl = stage.world.guest::<Platform>(OTHER).expect("it runs").reply_ttl(id);
    stage.require("its reply is known to be late", !ttl.is_prompt)?;
    ends(&mut stage, OTHER, id, Duration::ZERO)
}

/// There is no leader to record a declaration.
pub const NO_LEADER: Script = Script { name: "a first write has no leader", run: no_leader };

fn no_leader() -> Result<(), Violation> {
    let mut stage = start_on(formatted(WRITER.0), true)?;
    let idle = put(&mut stage, WRITER, "idle")?;
    close(&mut stage, idle)?;
    let own = put(&mut stage, WRITER, "own")?;
    run(&mut stage.world, IDLE)?;
    let idle = open(&mut stage, WRITER, "idle")?;
    (0..WRITER.0).for_each(|server| stage.world.crash(HostId(server)));
    let killed = overwrite(&mut stage, idle, &LATE);
    waits(&mut stage, WRITER, killed, MILLI * 100)?;
    // A declared file is written and synced meanwhile.
    let written = overwrite(&mut stage, own, &NEW);
    ends(&mut stage, WRITER, written, MILLI * 500)?;
    let synced = begin(&mut stage.world, WRITER, fsync(own));
    ends(&mut stage, WRITER, synced, MILLI * 500)?;
    stage.world.with(WRITER, |at: &mut Platform, now| at.interrupt(now, killed));
    let ended = outcome(&mut stage.world, WRITER, killed, SECOND * 2)?;
    stage.require("a signal ends it", matches!(ended, Some(Err(OpError::Interrupted))))?;
    stage.boot()?;
    write(&mut stage.world, idle, BLOCK_BYTES as u64, &NEW)?;
    stage.expect_file("own", &NEW);
    stage.expect_file("idle", &[OLD, NEW].concat());
    stage.audit()
}

/// New files, a file that two mounts write in turn, and a pass over many files need few requests.
pub const FEW_DECLARATIONS: Script = Script { name: "few writes are declared", run: few };

fn few() -> Result<(), Violation> {
    const FILES: usize = 60;
    let mut stage = start_on(formatted(WRITER.0), true)?;
    let sent = |stage: &Cluster, host| mount(&stage.world, host).counters().declarations;
    // The background request of each period is not waited for.
    let periods = |stage: &Cluster, from| stage.world.now().since(from).as_secs() / 2 + 1;
    let from = stage.world.now();
    for number in 0..FILES {
        let file = put(&mut stage, WRITER, &number.to_string())?;
        call(&mut stage.world, WRITER, fsync(file))?;
        write(&mut stage.world, file, BLOCK_BYTES as u64, b"appended")?;
        close(&mut stage, file)?;
    }
    stage.require("new files need none", sent(&stage, WRITER) <= 1 + periods(&stage, from))?;
    let files = [open(&mut stage, WRITER, "0")?, open(&mut stage, OTHER, "0")?];
    files.iter().try_for_each(|file| write(&mut stage.world, *file, 0, &NEW))?;
    run(&mut stage.world, IDLE)?;
    let before = sent(&stage, WRITER) + sent(&stage, OTHER);
    for file in files.iter().cycle().take(12) {
        write(&mut stage.world, *file, 0, &NEW)?;
        run(&mut stage.world, MILLI * 500)?;
    }
    stage.require("handovers need none", sent(&stage, WRITER) + sent(&stage, OTHER) == before)?;
    let from = stage.world.now();
    for number in 0..FILES {
        let file = open(&mut stage, THIRD, &number.to_string())?;
        write(&mut stage.world, file, 0, &NEW)?;
        close(&mut stage, file)?;
    }
    stage.require("a pass needs few", sent(&stage, THIRD) <= 10 * periods(&stage, from))
}
