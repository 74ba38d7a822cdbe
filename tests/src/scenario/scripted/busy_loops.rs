//! Scripts in which a node waits for a long time. The simulator requires that it sleeps meanwhile.

use super::journals::stage::{WRITER, writer};
use super::kernel_cache::{CACHING, world_with_cached_entry};
use super::{Script, partition, run};
use crate::check::Violation;
use crate::sim::cluster::Cluster;
use crate::sim::platform::Platform;
use crate::sim::time::{MILLI, MINUTE, SECOND};
use outrider_core::client::node::MountState;

/// A mount has nothing left to do but its farewell, and cannot reach the leader.
pub const UNMOUNT: Script = Script { name: "an unmount waits for the leader", run: unmount };

fn unmount() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    run(&mut stage.world, SECOND * 3)?;
    stage.partition(SECOND * 3);
    stage.world.with(WRITER, |at: &mut Platform, now| at.mount.leave(now));
    run(&mut stage.world, SECOND * 2)?;
    stage.require("the mount waits", writer(&stage.world).state() == MountState::Leaving)?;
    stage.await_state(WRITER, MountState::Left)?;
    stage.audit()
}

/// A mount whose kernel has cached entries unmounts while a request of its lease is unanswered.
pub const LATE_ANSWER: Script = Script { name: "a farewell waits for an answer", run: late_answer };

fn late_answer() -> Result<(), Violation> {
    let (mut world, ..) = world_with_cached_entry(22)?;
    partition(&mut world, CACHING, 1, SECOND * 3);
    run(&mut world, MILLI * 1500)?;
    world.with(CACHING, |at: &mut Platform, now| at.mount.leave(now));
    let has_left = |at: &Platform| at.mount.state() == MountState::Left;
    let ended = world.run_until(MINUTE, |world| world.guest(CACHING).is_none_or(has_left))?;
    assert!(ended, "the mount has not left");
    Ok(())
}
