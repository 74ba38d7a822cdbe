//! Scripts in which a node is reverted to a memory snapshot, while the volume has moved on.
//!
//! # Invariants
//!
//! * The volume stays consistent, and keeps all that was synced.
//! * A node whose later life has left a trace on the device stops, and writes nothing.

use super::Script;
use super::calls::{begin, begin_with, fsync};
use super::journals::stage::{OTHER, WRITER, pair};
use crate::check::Violation;
use crate::cluster::{Cluster, state};
use crate::sim::time::{MICRO, MILLI, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::revert::{ClockAfter, Snapshot};
use outrider_core::client::mount::MountState;
use outrider_core::client::op::{Op, WriteAt};
use outrider_core::quorum::{Refusal, Role};
use outrider_core::server::Server;
use std::time::Duration;

/// The platform reports the restore. The snapshots are of a leader at each stage of a commit, and
/// of a leader and a standby with a device check in flight.
pub const SERVER_TOLD: Script = Script { name: "a server is reverted, and is told", run: told };

/// An idle leader and a standby have only the device to tell them.
pub const SERVER_UNTOLD: Script =
    Script { name: "a server is reverted, and is not told", run: untold };

/// A mount with an expired lease meets its old leader, or a new one that admits it.
pub const MOUNT: Script = Script { name: "a mount is reverted", run: mount };

/// Runs a cluster until `reach` names a host, and takes a snapshot of that.
fn snapshot_at<T>(
    seed: u64,
    reach: impl Fn(&mut Cluster) -> Result<(HostId, T), Violation>,
) -> Result<(Cluster, Snapshot, HostId, T), Violation> {
    let run = || {
        let mut stage = pair(seed).certain_faults(&[]).start()?;
        commit_files(&mut stage, "early", 2)?;
        reach(&mut stage).map(|reached| (stage, reached))
    };
    let ((mut stage, (host, more)), (twin, _)) = (run()?, run()?);
    let snapshot = stage.world.snapshot(host, twin.world)?;
    Ok((stage, snapshot, host, more))
}

/// Creates files, each of which the other mount opens. That takes a commit.
fn commit_files(stage: &mut Cluster, prefix: &str, count: u32) -> Result<(), Violation> {
    (0..count).try_for_each(|number| {
        let name = format!("{prefix} {number}");
        stage.sync(&name)?;
        stage.open(OTHER, &name).map(drop)
    })
}

fn server(stage: &Cluster, is_leader: bool) -> HostId {
    HostId(stage.leader().0 ^ u16::from(!is_leader))
}

/// Runs for this long, and checks that the volume is consistent and that the host has not written.
fn watch(stage: &mut Cluster, host: HostId, how_long: Duration) -> Result<(), Violation> {
    let mut written = None;
    stage.world.run_until(how_long, |world| {
        written = written.or(world.disk().writes().find(|(writer, _)| *writer == host));
        false
    })?;
    stage.audit_volume()?;
    stage.require(&format!("the reverted node writes nothing: {written:?}"), written.is_none())
}

fn expect_stop(stage: &mut Cluster, host: HostId) -> Result<(), Violation> {
    watch(stage, host, 5 * SECOND)?;
    let role = stage.server(host).voter().role();
    stage.require(&format!("it stops: {role:?}"), role == Role::Refused(Refusal::Reverted))?;
    stage.audit()
}

fn revert_and_tell(stage: &mut Cluster, snapshot: Snapshot, host: HostId) {
    stage.world.revert(snapshot, ClockAfter::Saved);
    stage.world.with(host, |server: &mut Server<'_>, now| server.on_restored(now));
}

fn told() -> Result<(), Violation> {
    for step in 0..12 {
        let (mut stage, snapshot, host, ()) = snapshot_at(step.into(), |stage| {
            stage.put("in flight")?;
            stage.await_transaction()?;
            stage.wait(step * step * 100 * MICRO)?;
            Ok((stage.leader(), ()))
        })?;
        // A migration, a revert that may be within one renewal, or a later one.
        let files = [0, 1, 8, 8][step as usize % 4];
        commit_files(&mut stage, "late", files)?;
        if files > 1 {
            stage.wait(SECOND)?;
            revert_and_tell(&mut stage, snapshot, host);
            expect_stop(&mut stage, host)?;
            continue;
        }
        revert_and_tell(&mut stage, snapshot, host);
        commit_files(&mut stage, "last", 2)?;
        stage.require("a migrated server goes on", files > 0 || !stage.server(host).is_over())?;
        stage.audit()?;
    }
    for is_leader in [true, false] {
        let (mut stage, snapshot, host, ()) = snapshot_at(20, |stage| {
            let host = server(stage, is_leader);
            stage.until("it checks the device", |world| world.is_reading(host, 0))?;
            Ok((host, ()))
        })?;
        stage.wait(3 * SECOND)?;
        revert_and_tell(&mut stage, snapshot, host);
        expect_stop(&mut stage, host)?;
    }
    Ok(())
}

fn untold() -> Result<(), Violation> {
    for is_leader in [true, false] {
        for clock in [ClockAfter::Present, ClockAfter::Saved] {
            let (mut stage, snapshot, host, ()) = snapshot_at(30, |stage| {
                let host = server(stage, is_leader);
                stage.wait(10 * SECOND)?;
                stage.until("it writes its block", |world| world.disk().is_writing(host))?;
                stage.wait(50 * MILLI).map(|()| (host, ()))
            })?;
            commit_files(&mut stage, "late", 8)?;
            stage.wait(3 * SECOND)?;
            stage.world.revert(snapshot, clock);
            expect_stop(&mut stage, host)?;
        }
    }
    Ok(())
}

fn mount() -> Result<(), Violation> {
    type Reach = fn(&mut Cluster) -> Result<(), Violation>;
    let idle: Reach = |stage| stage.wait(3 * SECOND);
    let flushing: Reach = |stage| {
        stage.until("it writes a transaction", |world| world.disk().is_writing(WRITER))?;
        stage.until("it has written that", |world| !world.disk().is_writing(WRITER))
    };
    let sending: Reach = Cluster::await_transaction;
    for (has_new_leader, reach) in [(true, idle), (true, flushing), (true, sending), (false, idle)]
    {
        let (mut stage, snapshot, host, file) = snapshot_at(40, |stage| {
            let file = stage.sync("open")?;
            reach(stage)?;
            Ok((WRITER, file))
        })?;
        for number in 0..4 {
            stage.sync(&format!("late {number}"))?;
            stage.wait(4 * SECOND)?;
        }
        if has_new_leader {
            stage.world.restart_after(stage.leader(), SECOND);
        }
        stage.world.revert(snapshot, ClockAfter::Present);
        // The append would take blocks that the later files have.
        let (ino, handle, at, len) = (file.ino, file.handle, WriteAt::Offset(4), 1 << 15);
        let write = Op::Write { ino, handle, at, len, clear_setid: false, sync: true };
        begin_with(&mut stage.world, host, write, &vec![7; len as usize]);
        begin(&mut stage.world, host, fsync(file));
        watch(&mut stage, host, 20 * SECOND)?;
        stage.audit()?;
        stage.until("the mount has stopped", |world| {
            matches!(state(world, host), Some(MountState::Refused | MountState::Evicted))
        })?;
    }
    Ok(())
}
