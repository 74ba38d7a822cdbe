//! Scripts in which a mount discards free space.

use super::calls::{File, begin, call, create_named, outcome};
use super::journals::stage::{OTHER, WRITER, writer};
use super::{Script, run};
use crate::check::Violation;
use crate::check::discards::DiscardChecker;
use crate::sim::cluster::Cluster;
use crate::sim::cluster::volume::BLOCKS;
use crate::sim::faults::Fault;
use crate::sim::platform::Platform;
use crate::sim::time::{MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::node::MountState;
use outrider_core::client::op::{FallocateMode, Op, OpError, Reply, SetAttr};
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::wire::message::TrimRequest;

/// Two servers, two mounts and a file.
fn start(faults: &[Fault]) -> Result<Cluster, Violation> {
    let mut stage = Cluster::new(faults)?;
    stage.world.add_checker(DiscardChecker::new(stage.volume));
    stage.sync("before")?;
    Ok(stage)
}

fn begin_trim(stage: &mut Cluster, host: HostId) -> u64 {
    let begin = |at: &mut Platform, now| at.trim(now, TrimRequest::ALL);
    stage.world.with(host, begin).expect("it runs")
}

/// Requires that a trim discards most of the volume.
fn complete(stage: &mut Cluster, host: HostId, id: u64) -> Result<(), Violation> {
    let ended = outcome(&mut stage.world, host, id, MINUTE)?.map(|it| it.map(|it| it.reply));
    let half = BLOCKS / 2 * BLOCK_BYTES as u64;
    let is_most = matches!(ended, Some(Ok(Reply::Offset(bytes))) if bytes > half);
    stage.require(&format!("most is trimmed: {ended:?}"), is_most)
}

fn is_discarding(world: &World) -> bool {
    world.disk().discards().next().is_some()
}

/// Begins a trim, and runs until its first discard is in flight.
fn reach_discard(stage: &mut Cluster, host: HostId) -> Result<u64, Violation> {
    let id = begin_trim(stage, host);
    stage.until("a discard is in flight", is_discarding).map(|()| id)
}

/// One mount trims while the other writes.
pub const REPEATED: Script = Script { name: "a mount trims beside a writer", run: repeated };

fn repeated() -> Result<(), Violation> {
    let mut stage = start(&[])?;
    for round in 0..8 {
        let id = reach_discard(&mut stage, OTHER)?;
        stage.sync(&format!("during {round}"))?;
        complete(&mut stage, OTHER, id)?;
    }
    stage.audit()
}

/// A discard lands long after its mount was evicted.
pub const EVICTED: Script = Script { name: "a discard lands after an eviction", run: evicted };

fn evicted() -> Result<(), Violation> {
    let mut stage = start(&[Fault::DiskHeldWrite])?;
    reach_discard(&mut stage, WRITER)?;
    stage.world.pause(WRITER, SECOND * 40);
    run(&mut stage.world, SECOND * 30)?;
    // The other mount gets all the space that the leader lends.
    let File { ino, handle, .. } = create_named(&mut stage.world, OTHER, "all")?;
    let (len, mode) = (BLOCKS * BLOCK_BYTES as u64, FallocateMode::Allocate);
    let id = begin(&mut stage.world, OTHER, Op::Fallocate { ino, handle, at: 0, len, mode });
    let filled = outcome(&mut stage.world, OTHER, id, SECOND * 9)?;
    stage.require("the volume is full", matches!(filled, Some(Err(OpError::NoSpace))))?;
    stage.require("the discard is still in flight", is_discarding(&stage.world))?;
    stage.await_state(WRITER, MountState::Evicted)?;
    stage.until("the discard has landed", |world| !is_discarding(world))?;
    stage.audit()
}

/// A signal, a failover, an unmount and a power cut each meet a discard in flight.
pub const INTERRUPTED: Script = Script { name: "a trim is interrupted", run: interrupted };

fn interrupted() -> Result<(), Violation> {
    let mut stage = start(&[])?;
    let id = reach_discard(&mut stage, WRITER)?;
    stage.world.with(WRITER, |at: &mut Platform, now| at.interrupt(now, id));
    let ended = outcome(&mut stage.world, WRITER, id, SECOND)?;
    stage.require("the signal ends it", matches!(ended, Some(Err(OpError::Interrupted))))?;
    stage.until("the loan is returned", |world| !writer(world).is_trimming())?;

    let id = reach_discard(&mut stage, WRITER)?;
    stage.world.restart_after(stage.leader(), SECOND * 5);
    complete(&mut stage, WRITER, id)?;

    reach_discard(&mut stage, WRITER)?;
    stage.world.with(WRITER, |at: &mut Platform, now| at.mount.leave(now));
    stage.await_state(WRITER, MountState::Left)?;

    // This also shows that no loan is left.
    let id = begin_trim(&mut stage, OTHER);
    complete(&mut stage, OTHER, id)?;
    reach_discard(&mut stage, OTHER)?;
    stage.world.lose_power();
    stage.audit_volume()?;
    stage.boot()?;
    stage.audit()
}

/// A mount discards what another has freed, and then leaves the device alone.
pub const BACKGROUND: Script = Script { name: "freed space is discarded once", run: background };

fn background() -> Result<(), Violation> {
    let mut stage = start(&[])?;
    stage.add_mount_with(|it| it.timing.discard = Some(SECOND * 5));
    let File { ino, handle, .. } = create_named(&mut stage.world, WRITER, "large")?;
    let (len, mode) = (BLOCKS / 4 * BLOCK_BYTES as u64, FallocateMode::Allocate);
    call(&mut stage.world, WRITER, Op::Fallocate { ino, handle, at: 0, len, mode })?;
    run(&mut stage.world, SECOND * 20)?;
    let discarded = |stage: &Cluster| stage.world.disk().stats().discarded;
    let before = discarded(&stage);
    let set = SetAttr { size: Some(0), ..SetAttr::default() };
    call(&mut stage.world, WRITER, Op::Setattr { ino, handle: None, set })?;
    run(&mut stage.world, MINUTE)?;
    let after = discarded(&stage);
    stage.require("the file's blocks are discarded", after - before >= BLOCKS / 4)?;
    run(&mut stage.world, SECOND * 30)?;
    stage.require("an idle volume discards nothing", discarded(&stage) == after)?;
    stage.audit()
}
