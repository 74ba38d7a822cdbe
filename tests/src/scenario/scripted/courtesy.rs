//! Scripts in which a mount is silent for longer than the recovery window, or a leader's link is
//! down: only a conflict evicts, and then at once.

use super::calls::{File, begin, begin_with, call, create_named, fsync, outcome, write};
use super::journals::stage::{OTHER, WRITER, counted};
use super::{Script, run};
use crate::check::Violation;
use crate::model::name;
use crate::scenario::scripted::journals::stage::pair;
use crate::sim::cluster::Cluster;
use crate::sim::platform::Platform;
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountState;
use outrider_core::client::op::{FallocateMode, Op, OpError, WriteAt};
use outrider_core::file_locks::client::LockCommand;
use outrider_core::file_locks::{self, Family, FileLock, Kind, Owner, Span};
use outrider_core::format::ClientId;
use outrider_core::server::Server;
use std::time::Duration;

/// The servers' recovery window, and their limit for a courtesy client.
const RECOVERY: Duration = Duration::from_secs(10);
const LIMIT: Duration = Duration::from_secs(40);
/// A silence that outlasts a failover and a recovery window.
const LONG: Duration = Duration::from_secs(17);

/// Starts two servers with room for this many clients, and two mounts.
pub(super) fn start_for(clients: u16) -> Result<Cluster, Violation> {
    pair(2).clients_max(clients).each_server(|it| it.timing.courtesy = LIMIT).start()
}

/// Starts a cluster in which the other mount has a file of its own, and the writer has a change
/// that is not synced. Returns both files.
fn start() -> Result<(Cluster, File, File), Violation> {
    let mut stage = start_for(8)?;
    let own = create_named(&mut stage.world, OTHER, "own")?;
    // The first overwrite asks for a further lock, that of the index of marks.
    write(&mut stage.world, own, 0, b"own")?;
    work(&mut stage, own)?;
    let unsynced = stage.put("unsynced")?;
    Ok((stage, own, unsynced))
}

pub(super) fn evictions(world: &World) -> u64 {
    counted(world, |counters| counters.evictions)
}

/// Requires that a call succeeds within this time.
pub(super) fn ends(
    stage: &mut Cluster,
    host: HostId,
    id: u64,
    time: Duration,
) -> Result<(), Violation> {
    let ended = outcome(&mut stage.world, host, id, time)?;
    stage.require(&format!("a call succeeds within {time:?}"), matches!(ended, Some(Ok(_))))
}

/// Writes and syncs a file whose lock its mount holds.
fn work(stage: &mut Cluster, file: File) -> Result<(), Violation> {
    let from = stage.world.now();
    write(&mut stage.world, file, 0, b"own")?;
    call(&mut stage.world, file.host, fsync(file))?;
    stage.require("work without a conflict goes on", stage.world.now().since(from) < SECOND)
}

/// Requires that the writer goes on, and has lost nothing.
fn require_unharmed(stage: &mut Cluster, unsynced: File) -> Result<(), Violation> {
    let synced = begin(&mut stage.world, WRITER, fsync(unsynced));
    ends(stage, WRITER, synced, MINUTE)?;
    stage.await_state(WRITER, MountState::Mounted)?;
    stage.expect_file("unsynced", b"unsynced");
    stage.audit()?;
    stage.require("no client is evicted", evictions(&stage.world) == 0)
}

/// Begins a call of the other mount that needs a lock of the writer.
fn conflict(stage: &mut Cluster) -> u64 {
    begin(&mut stage.world, OTHER, Op::Lookup { dir: ROOT, name: name("own") })
}

/// A mount is partitioned, paused, or paused with the leader. Nothing needs it, and it returns.
pub const RETURNS: Script = Script { name: "a courtesy client returns", run: returns };

fn returns() -> Result<(), Violation> {
    for case in 0..3 {
        let (mut stage, own, unsynced) = start()?;
        match case {
            0 => stage.partition(LONG + SECOND * 2),
            _ => stage.world.pause(WRITER, LONG + SECOND * 2),
        }
        if case == 2 {
            stage.world.pause(stage.leader(), LONG + SECOND * 2);
        }
        run(&mut stage.world, LONG)?;
        work(&mut stage, own)?;
        run(&mut stage.world, SECOND * 2)?;
        require_unharmed(&mut stage, unsynced)?;
    }
    Ok(())
}

/// Another mount needs a silent mount's lock: within the recovery window, and after it.
pub const LOCK_NEEDED: Script =
    Script { name: "a courtesy client's lock is needed", run: lock_needed };

fn lock_needed() -> Result<(), Violation> {
    for (after, within) in [(SECOND * 2, RECOVERY - SECOND), (LONG, MILLI * 500)] {
        let (mut stage, ..) = start()?;
        stage.partition(MINUTE);
        run(&mut stage.world, after)?;
        let lookup = conflict(&mut stage);
        stage.require("it is not evicted yet", evictions(&stage.world) == 0)?;
        ends(&mut stage, OTHER, lookup, within)?;
    }
    Ok(())
}

/// A mount dies with the leader. Long after the failover, another mount needs a new lock.
pub const RECOVERY_NEEDED: Script =
    Script { name: "a courtesy client delays lock recovery", run: recovery_needed };

fn recovery_needed() -> Result<(), Violation> {
    let (mut stage, ..) = start()?;
    stage.world.crash(stage.leader());
    stage.world.crash(WRITER);
    run(&mut stage.world, LONG)?;
    stage.require("it is not evicted yet", evictions(&stage.world) == 0)?;
    let lookup = conflict(&mut stage);
    ends(&mut stage, OTHER, lookup, MILLI * 500)
}

fn lock(stage: &mut Cluster, file: File, command: LockCommand) -> u64 {
    let lock = FileLock {
        file: file_locks::File { ino: file.ino, family: Family::Flock },
        owner: Owner { client: ClientId(0), id: 7 },
        kind: Kind::Exclusive,
        span: Span::ALL,
        pid: 7,
        handle: file.handle.0,
    };
    let begun = stage.world.with(file.host, |at: &mut Platform, _| at.lock_file(command, &lock));
    begun.expect("it runs")
}

/// Another mount wants a file lock that a silent mount holds, by delegation or at the leader.
pub const FILE_LOCK_NEEDED: Script =
    Script { name: "a courtesy client's file lock is needed", run: file_lock_needed };

fn file_lock_needed() -> Result<(), Violation> {
    use LockCommand::{Try, Wait};
    for (is_delegated, command) in [(true, Try), (false, Try), (false, Wait)] {
        let (mut stage, _, held) = start()?;
        let wanted = stage.open(OTHER, "unsynced")?.expect("it exists");
        let locked = lock(&mut stage, held, Try);
        ends(&mut stage, WRITER, locked, SECOND)?;
        if !is_delegated {
            let refused = lock(&mut stage, wanted, Try);
            let refused = outcome(&mut stage.world, OTHER, refused, SECOND)?;
            stage.require("the lock is held", matches!(refused, Some(Err(OpError::Again))))?;
        }
        stage.partition(MINUTE);
        run(&mut stage.world, RECOVERY + SECOND * 2)?;
        stage.require("it is not evicted yet", evictions(&stage.world) == 0)?;
        let locked = lock(&mut stage, wanted, command);
        ends(&mut stage, OTHER, locked, MILLI * 500)?;
    }
    Ok(())
}

/// A silent mount is evicted when the volume is full, when its record is needed, or at the limit.
pub const ROOM_NEEDED: Script =
    Script { name: "a courtesy client's space or record is needed", run: room_needed };

fn room_needed() -> Result<(), Violation> {
    let is_evicted_within = |stage: &mut Cluster, time| {
        let is_evicted = stage.world.run_until(time, |world| evictions(world) == 1)?;
        stage.require(&format!("it is evicted within {time:?}"), is_evicted)
    };
    let mut stage = start_for(8)?;
    let File { ino, handle, .. } = create_named(&mut stage.world, OTHER, "own")?;
    stage.world.crash(WRITER);
    let died_at = stage.world.now();
    run(&mut stage.world, RECOVERY + SECOND)?;
    let (mut at, len, mode) = (0, 4 << 20, FallocateMode::Allocate);
    loop {
        let id = begin(&mut stage.world, OTHER, Op::Fallocate { ino, handle, at, len, mode });
        if !matches!(outcome(&mut stage.world, OTHER, id, MINUTE)?, Some(Ok(_))) {
            break;
        }
        at += len;
    }
    // What a reservation leaves is for writes.
    let data = vec![7; 1 << 17];
    loop {
        let (offset, len) = (WriteAt::Offset(at), data.len() as u32);
        let op = Op::Write { ino, handle, at: offset, len, clear_setid: false, sync: None };
        let id = begin_with(&mut stage.world, OTHER, op, &data);
        if !matches!(outcome(&mut stage.world, OTHER, id, MINUTE)?, Some(Ok(_))) {
            break;
        }
        at += u64::from(len);
    }
    is_evicted_within(&mut stage, SECOND)?;
    stage.require("the limit has not passed", stage.world.now().since(died_at) < LIMIT)?;

    let mut stage = start_for(2)?;
    stage.world.crash(WRITER);
    run(&mut stage.world, RECOVERY + SECOND)?;
    stage.add_mount();
    is_evicted_within(&mut stage, SECOND * 3)?;

    let mut stage = start_for(8)?;
    stage.world.crash(WRITER);
    run(&mut stage.world, LIMIT - SECOND * 2)?;
    stage.require("it is not evicted yet", evictions(&stage.world) == 0)?;
    is_evicted_within(&mut stage, SECOND * 3)
}

/// Separates the leader's host, which also has these mounts, from the standby's, which has the
/// other mount. Returns the two servers.
fn split(stage: &mut Cluster, local: &[HostId], how_long: Duration) -> [HostId; 2] {
    let leader = stage.leader();
    let standby = HostId(1 - leader.0);
    for (server, mount) in local.iter().map(|mount| (standby, *mount)).chain([(leader, OTHER)]) {
        stage.world.block(server, mount, how_long);
        stage.world.block(mount, server, how_long);
    }
    [leader, standby]
}

fn set_link(stage: &mut Cluster, host: HostId, is_up: bool) {
    stage.world.with(host, |server: &mut Server<'_>, _| server.set_link(is_up));
}

fn terms(world: &World) -> u64 {
    counted(world, |counters| counters.terms_served)
}

/// The link of the leader's host goes down. That host has more mounts than the other.
pub const LINK_DOWN: Script = Script { name: "the leader's link goes down", run: link_down };

fn link_down() -> Result<(), Violation> {
    let (mut stage, own, unsynced) = start()?;
    let third = stage.add_mount();
    stage.await_state(third, MountState::Mounted)?;
    let [leader, standby] = split(&mut stage, &[WRITER, third], LONG + SECOND * 7);
    set_link(&mut stage, leader, false);
    let from = stage.world.now();
    stage.until("a second term begins", |world| terms(world) == 2)?;
    let took = stage.world.now().since(from);
    stage.require(&format!("the handover is prompt, not {took:?}"), took < SECOND * 5)?;
    run(&mut stage.world, LONG)?;
    stage.require("the standby leads", terms(&stage.world) == 2 && stage.leader() == standby)?;
    work(&mut stage, own)?;
    set_link(&mut stage, leader, true);
    require_unharmed(&mut stage, unsynced)
}

/// Two hosts with a server and a mount each are separated, and both links are up, or both down.
pub const SWITCH_FAILS: Script = Script { name: "the switch fails", run: switch_fails };

fn switch_fails() -> Result<(), Violation> {
    for is_up in [true, false] {
        let (mut stage, _, unsynced) = start()?;
        for server in split(&mut stage, &[WRITER], LONG) {
            set_link(&mut stage, server, is_up);
        }
        run(&mut stage.world, LONG)?;
        stage.require("the leader stays", terms(&stage.world) == 1)?;
        require_unharmed(&mut stage, unsynced)?;
    }
    Ok(())
}
