//! Scripted scenarios for whole-mount syncs: syncfs, idle sync, and unmount without a server.

use super::super::{Script, run};
use super::stage::{WRITER, writer};
use crate::check::Violation;
use crate::sim::cluster::Cluster;
use crate::sim::faults::Fault;
use crate::sim::platform::Platform;
use crate::sim::time::{MILLI, MINUTE, SECOND};
use outrider_core::client::node::{MountLimits, MountState};
use outrider_core::client::op::OpError;

/// One cluster with journals and one without. A power loss drops unflushed writes in both.
fn stages() -> impl Iterator<Item = Result<Cluster, Violation>> {
    let limits = [MountLimits::small(), MountLimits { journal_blocks: 0, ..MountLimits::small() }];
    limits.into_iter().map(|limits| Cluster::with_limits(&[Fault::DiskLost], limits))
}

/// Writes five files without fsync. The audit will expect them.
fn write_files(stage: &mut Cluster) -> Result<(), Violation> {
    for name in ["a", "b", "c", "d", "e"] {
        stage.put(name)?;
        stage.expect_file(name, name.as_bytes());
    }
    Ok(())
}

fn begin_sync(stage: &mut Cluster) -> u64 {
    stage.world.with(WRITER, |at: &mut Platform, _| at.mount.begin_sync()).expect("it runs")
}

pub(super) fn lose_power_and_audit(stage: &mut Cluster) -> Result<(), Violation> {
    stage.world.lose_power();
    stage.boot()?;
    stage.audit()
}

/// All hosts lose power the moment a syncfs completes.
pub const THEN_POWER_LOSS: Script =
    Script { name: "syncfs, then power loss", run: syncfs_then_power_loss };

fn syncfs_then_power_loss() -> Result<(), Violation> {
    for stage in stages() {
        let mut stage = stage?;
        write_files(&mut stage)?;
        let ticket = begin_sync(&mut stage);
        // Sooner than the periodic commit.
        let is_done = |world: &_| writer(world).poll_sync(ticket) == Some(Ok(()));
        let is_done = stage.world.run_until(MILLI * 300, is_done)?;
        stage.require("syncfs starts a write", is_done)?;
        lose_power_and_audit(&mut stage)?;
    }
    Ok(())
}

/// Without a lease, syncfs succeeds on a clean mount, waits on a dirty one, and fails on eviction.
pub const IN_OUTAGE: Script = Script { name: "syncfs in an outage", run: syncfs_in_outage };

fn syncfs_in_outage() -> Result<(), Violation> {
    for is_dirty in [false, true] {
        let mut stage = Cluster::new(&[])?;
        stage.sync("first")?;
        stage.partition(SECOND * 20);
        if is_dirty {
            stage.put("lost")?;
        }
        stage.until("the lease expires", |world| writer(world).state() == MountState::Suspended)?;
        let ticket = begin_sync(&mut stage);
        run(&mut stage.world, MILLI * 100)?;
        let result = writer(&stage.world).poll_sync(ticket);
        stage.require("only a clean mount syncs", result == (!is_dirty).then_some(Ok(())))?;
        stage.until("it is evicted", |world| writer(world).state() == MountState::Evicted)?;
        let result = writer(&stage.world).poll_sync(ticket);
        stage.require("syncfs fails after eviction", result == Some(Err(OpError::Io)))?;
    }
    Ok(())
}

/// With idle sync, changes survive a power loss that comes long before the periodic commit.
pub const IDLE: Script = Script { name: "idle sync, then power loss", run: idle_then_power_loss };

fn idle_then_power_loss() -> Result<(), Violation> {
    for stage in stages() {
        let mut stage = stage?;
        stage.world.with(WRITER, |at: &mut Platform, _| at.mount.sync_when_idle());
        write_files(&mut stage)?;
        run(&mut stage.world, MILLI * 200)?;
        let writes = |stage: &Cluster| {
            let counters = writer(&stage.world).counters();
            counters.journal.flushes + counters.transactions
        };
        let before = writes(&stage);
        run(&mut stage.world, MILLI * 100)?;
        stage.require("an idle mount syncs only once", writes(&stage) == before)?;
        lose_power_and_audit(&mut stage)?;
    }
    Ok(())
}

/// A client unmounts while no server runs, and its host is switched off before one returns.
pub const UNMOUNT_IN_OUTAGE: Script =
    Script { name: "unmount in an outage, then power loss", run: unmount_in_outage };

fn unmount_in_outage() -> Result<(), Violation> {
    for is_dirty in [false, true] {
        let mut stage = Cluster::new(&[Fault::DiskLost])?;
        stage.sync("first")?;
        run(&mut stage.world, SECOND * 3)?;
        stage.stop_servers();
        if is_dirty {
            write_files(&mut stage)?;
        }
        stage.world.with(WRITER, |at: &mut Platform, now| at.mount.leave(now));
        run(&mut stage.world, MINUTE / 2)?;
        let may_exit = writer(&stage.world).lacks_only_farewell();
        stage.require("only a client with nothing to commit may exit", may_exit != is_dirty)?;
        lose_power_and_audit(&mut stage)?;
    }
    Ok(())
}
