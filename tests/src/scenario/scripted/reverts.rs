//! Scripts in which a node is reverted to a memory snapshot, while the volume has moved on.
//!
//! # Invariants
//!
//! * The volume stays consistent, and keeps all that was synced.
//! * A node whose later life has left a trace on the device stops, and writes nothing.

use super::Script;
use super::calls::{File, begin, begin_with, call, create_named, end, fsync, outcome, write};
use super::journals::stage::{OTHER, WRITER, pair, writer};
use crate::check::Violation;
use crate::model::OpOutput;
use crate::sim::cluster::{Builder, Cluster, state};
use crate::sim::platform::Platform;
use crate::sim::time::{MICRO, MILLI, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::revert::{ClockAfter, MemorySnapshot};
use outrider_core::client::node::MountState;
use outrider_core::client::op::{
    FallocateMode, Op, OpenAccess, OpenHow, Reply, SyncScope, WriteAt,
};
use outrider_core::format::journal::ENTRY_BLOCKS;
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

/// The leader has heard nothing from a mount since its snapshot. Only the journal has its syncs.
pub const MOUNT_JOURNAL: Script =
    Script { name: "a mount is reverted after syncs to its journal", run: mount_journal };

/// The snapshot is of a mount that has to send a transaction again.
pub const MOUNT_IN_DOUBT: Script =
    Script { name: "a mount is reverted with a transaction in doubt", run: mount_in_doubt };

/// Since its snapshot, a mount has only returned blocks to a leader that is gone.
pub const MOUNT_LOANS: Script =
    Script { name: "a mount is reverted after it has returned blocks", run: mount_loans };

/// Since its snapshot, a mount has got a lock, and synced under it. Another mount waits for that.
pub const MOUNT_LOCKS: Script =
    Script { name: "a mount is reverted after it has got a lock", run: mount_locks };

/// Since its snapshot, a mount has only released a clean lock. Another mount has used that.
pub const MOUNT_RELEASES: Script =
    Script { name: "a mount is reverted after it has released a lock", run: mount_releases };

/// Runs a cluster until `reach` names a host, and takes a snapshot of that.
fn snapshot_at<T>(
    plan: impl Fn() -> Builder<'static>,
    reach: impl Fn(&mut Cluster) -> Result<(HostId, T), Violation>,
) -> Result<(Cluster, MemorySnapshot, HostId, T), Violation> {
    let run = || {
        let mut stage = plan().certain_faults(&[]).start()?;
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

fn revert_and_tell(stage: &mut Cluster, snapshot: MemorySnapshot, host: HostId) {
    stage.world.revert(snapshot, ClockAfter::Saved);
    stage.world.with(host, |server: &mut Server<'_>, now| server.on_restored(now));
}

fn told() -> Result<(), Violation> {
    for step in 0..12 {
        let (mut stage, snapshot, host, ()) = snapshot_at(
            || pair(step.into()),
            |stage| {
                stage.put("in flight")?;
                stage.await_transaction()?;
                stage.wait(step * step * 100 * MICRO)?;
                Ok((stage.leader(), ()))
            },
        )?;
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
        let (mut stage, snapshot, host, ()) = snapshot_at(
            || pair(20),
            |stage| {
                let host = server(stage, is_leader);
                stage.until("it checks the device", |world| world.is_reading(host, 0))?;
                Ok((host, ()))
            },
        )?;
        stage.wait(3 * SECOND)?;
        revert_and_tell(&mut stage, snapshot, host);
        expect_stop(&mut stage, host)?;
    }
    Ok(())
}

fn untold() -> Result<(), Violation> {
    for is_leader in [true, false] {
        for clock in [ClockAfter::Present, ClockAfter::Saved] {
            let (mut stage, snapshot, host, ()) = snapshot_at(
                || pair(30),
                |stage| {
                    let host = server(stage, is_leader);
                    stage.wait(10 * SECOND)?;
                    stage.until("it writes its block", |world| world.disk().is_writing(host))?;
                    stage.wait(50 * MILLI).map(|()| (host, ()))
                },
            )?;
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
        let (mut stage, snapshot, _, file) = snapshot_at(
            || pair(40),
            |stage| {
                let file = stage.sync("open")?;
                reach(stage)?;
                Ok((WRITER, file))
            },
        )?;
        for number in 0..4 {
            stage.sync(&format!("late {number}"))?;
            stage.wait(4 * SECOND)?;
        }
        if has_new_leader {
            stage.world.restart_after(stage.leader(), SECOND);
        }
        revert_mount(&mut stage, snapshot, file)?;
    }
    Ok(())
}

fn mount_journal() -> Result<(), Violation> {
    // Successive transactions and entries use each of the four entry blocks.
    for (has_new_leader, commits, syncs) in (0..8).map(|it| (it & 4 == 0, it >> 1 & 1, it & 1)) {
        let reach = |stage: &mut Cluster| {
            commit_files(stage, "more", commits)?;
            let file = stage.sync("open")?;
            (0..syncs).try_for_each(|_| stage.sync("logged").map(drop))?;
            stage.wait(100 * MILLI)?;
            stage.partition(6 * SECOND);
            Ok((WRITER, file))
        };
        let (mut stage, snapshot, host, file) = snapshot_at(|| pair(50), reach)?;
        stage.sync("late")?;
        stage.world.crash(host);
        if has_new_leader {
            stage.world.restart_after(stage.leader(), SECOND);
        }
        stage.wait(5 * SECOND)?;
        revert_mount(&mut stage, snapshot, file)?;
    }
    Ok(())
}

fn mount_in_doubt() -> Result<(), Violation> {
    let reach = |stage: &mut Cluster| {
        let (file, mut blocks) = (stage.put("open")?, Vec::new());
        let sent = writer(&stage.world).counters().transactions;
        stage.until("a transaction is sent", |world| {
            blocks.extend(world.disk().writes().filter(|it| it.0 == WRITER).map(|it| it.1));
            writer(world).counters().transactions > sent
        })?;
        // The leader answers with an I/O error while it cannot read the run.
        blocks.iter().for_each(|it| stage.world.disk_mut().make_unreadable(*it, true));
        stage.await_transaction()?;
        stage.wait(50 * MILLI)?;
        blocks.iter().for_each(|it| stage.world.disk_mut().make_unreadable(*it, false));
        Ok((WRITER, file))
    };
    // A journal would show the revert too.
    let plan = || pair(60).each_mount(|mount| mount.limits.journal_blocks = 0);
    let (mut stage, snapshot, _, file) = snapshot_at(plan, reach)?;
    stage.sync("late")?;
    stage.sync("later")?;
    stage.wait(5 * SECOND)?;
    stage.world.restart_after(stage.leader(), SECOND);
    revert_mount(&mut stage, snapshot, file)
}

fn idle_writer(stage: &mut Cluster) -> Result<(HostId, File), Violation> {
    let file = stage.sync("open")?;
    stage.wait(30 * SECOND)?;
    Ok((WRITER, file))
}

/// Stops the writer's machine for longer than its lease, and replaces the leader.
fn stop_writer_and_leader(stage: &mut Cluster) -> Result<(), Violation> {
    stage.world.crash(WRITER);
    stage.world.restart_after(stage.leader(), SECOND);
    stage.wait(5 * SECOND)
}

fn mount_loans() -> Result<(), Violation> {
    let reach = |stage: &mut Cluster| {
        let large = create_named(&mut stage.world, OTHER, "large")?;
        idle_writer(stage).map(|(host, file)| (host, (file, large)))
    };
    let plan = || pair(70).each_mount(|it| it.timing.empty_commit = 1000 * SECOND);
    let (mut stage, snapshot, _, (file, File { ino, handle, .. })) = snapshot_at(plan, reach)?;
    let before = writer(&stage.world).counters();
    // The other mount takes all space, so that the leader recalls the writer's.
    for at in (0..1 << 30).step_by(1 << 20) {
        let fill = Op::Fallocate { ino, handle, at, len: 1 << 20, mode: FallocateMode::Allocate };
        let fill = begin(&mut stage.world, OTHER, fill);
        if !matches!(outcome(&mut stage.world, OTHER, fill, 60 * SECOND)?, Some(Ok(_))) {
            break;
        }
    }
    let after = writer(&stage.world).counters();
    let has_returned = after.loans > before.loans && after.transactions == before.transactions;
    stage.require("the writer has only returned blocks", has_returned)?;
    stop_writer_and_leader(&mut stage)?;
    revert_mount(&mut stage, snapshot, file)
}

fn mount_locks() -> Result<(), Violation> {
    let reach = |stage: &mut Cluster| {
        let theirs = create_named(&mut stage.world, OTHER, "shared")?;
        idle_writer(stage).map(|(host, _)| (host, theirs))
    };
    let (mut stage, snapshot, _, theirs) = snapshot_at(|| pair(80), reach)?;
    let own = stage.open(WRITER, "shared")?.expect("it was created");
    write(&mut stage.world, own, 0, b"synced")?;
    call(&mut stage.world, WRITER, fsync(own))?;
    let start = stage.journal().start;
    stop_writer_and_leader(&mut stage)?;
    let read = Op::Read { ino: theirs.ino, handle: theirs.handle, at: 0, len: 100 };
    let read = begin(&mut stage.world, OTHER, read);
    stage.world.revert(snapshot, ClockAfter::Present);
    // The journal's reads fail until shortly after the admission.
    let set_unreadable = |stage: &mut Cluster, is_so| {
        (0..ENTRY_BLOCKS)
            .for_each(|at| stage.world.disk_mut().make_unreadable(start.plus(at), is_so));
    };
    set_unreadable(&mut stage, true);
    let greetings = writer(&stage.world).counters().greetings;
    stage.until("it is admitted", |world| writer(world).counters().greetings > greetings)?;
    stage.wait(200 * MILLI)?;
    set_unreadable(&mut stage, false);
    let found = end(&mut stage.world, OTHER, read)?.data;
    stage.require("the other mount reads what was synced", found == b"synced")?;
    stage.audit()
}

fn mount_releases() -> Result<(), Violation> {
    // The file has no pages, clean ones, or ones that may be dirty. The other mount may have left.
    for (pages, is_held) in [(None, true), (None, false), (Some(false), false), (Some(true), true)]
    {
        let reach = |stage: &mut Cluster| {
            let file @ File { ino, handle, .. } = create_named(&mut stage.world, WRITER, "log")?;
            write(&mut stage.world, file, 0, b"first ")?;
            if let Some(stores) = pages {
                let fault = Op::ReadPages { ino, handle, at: 0, len: 4096, stores };
                call(&mut stage.world, WRITER, fault)?;
            }
            stage.wait(30 * SECOND)?;
            // A read is in progress at the snapshot.
            let read = begin(&mut stage.world, WRITER, Op::Read { ino, handle, at: 0, len: 100 });
            let runs = writer(&stage.world).counters().runs;
            stage.until("it has its lock", |world| writer(world).counters().runs > runs)?;
            Ok((WRITER, (file, read)))
        };
        let plan = || pair(90).each_mount(|it| it.timing.empty_commit = 1000 * SECOND);
        let (mut stage, snapshot, _, (file, read)) = snapshot_at(plan, reach)?;
        let how = OpenHow::new(OpenAccess::ReadWrite);
        let open = begin(&mut stage.world, OTHER, Op::Open { ino: file.ino, how });
        let Reply::Opened(handle) = end_invalidating(&mut stage, OTHER, open)?.reply else {
            unreachable!("an open gives a handle")
        };
        let theirs = File { host: OTHER, handle, ..file };
        let appended = append(&mut stage, theirs, b"second ");
        end_invalidating(&mut stage, OTHER, appended)?;
        if !is_held {
            stage.world.with(OTHER, |at: &mut Platform, now| at.mount.leave(now));
            stage.wait(SECOND)?;
        }
        stop_writer_and_leader(&mut stage)?;
        if pages == Some(true) {
            revert_mount(&mut stage, snapshot, file)?;
            continue;
        }
        stage.world.revert(snapshot, ClockAfter::Present);
        let appended = append(&mut stage, file, b"third");
        // The kernel is slow to invalidate.
        stage.wait(3 * SECOND)?;
        end_invalidating(&mut stage, WRITER, appended)?;
        let is_repeated = end(&mut stage.world, WRITER, read)?.data.starts_with(b"first second");
        stage.require("the read is repeated under a new grant", is_repeated || pages.is_some())?;
        let File { host, ino, handle } = if is_held { theirs } else { file };
        let found = call(&mut stage.world, host, Op::Read { ino, handle, at: 0, len: 100 })?.data;
        stage.require("no append is overwritten", found == b"first second third")?;
        stage.audit_volume()?;
    }
    Ok(())
}

fn append(stage: &mut Cluster, File { host, ino, handle }: File, data: &[u8]) -> u64 {
    let (at, len) = (WriteAt::End, data.len() as u32);
    let op = Op::Write { ino, handle, at, len, clear_setid: false, sync: None };
    begin_with(&mut stage.world, host, op, data)
}

/// Waits for a call, while the writer's kernel completes its invalidations.
fn end_invalidating(stage: &mut Cluster, host: HostId, call: u64) -> Result<OpOutput, Violation> {
    for _ in 0..100 {
        stage.world.with(WRITER, |at: &mut Platform, now| {
            at.invalidations.drain(..).for_each(|it| at.mount.invalidated(now, &it));
        });
        if let Some(result) = outcome(&mut stage.world, host, call, 100 * MILLI)? {
            stage.require("the call succeeds", result.is_ok())?;
            return Ok(result.expect("it was checked"));
        }
    }
    end(&mut stage.world, host, call)
}

/// Reverts the writer, whose lease has expired since the snapshot, and checks that it stops.
fn revert_mount(
    stage: &mut Cluster,
    snapshot: MemorySnapshot,
    file: File,
) -> Result<(), Violation> {
    stage.world.revert(snapshot, ClockAfter::Present);
    // The append would take blocks that the later files have.
    let (ino, handle, at, len) = (file.ino, file.handle, WriteAt::Offset(4), 1 << 15);
    let write = Op::Write { ino, handle, at, len, clear_setid: false, sync: Some(SyncScope::All) };
    begin_with(&mut stage.world, WRITER, write, &vec![7; len as usize]);
    begin(&mut stage.world, WRITER, fsync(file));
    watch(stage, WRITER, 20 * SECOND)?;
    stage.audit()?;
    stage.until("the mount has stopped", |world| {
        matches!(state(world, WRITER), Some(MountState::Refused | MountState::Evicted))
    })
}
