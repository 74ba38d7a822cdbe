//! Scripts in which a node waits for a long time. The simulator requires that it sleeps meanwhile.

use super::journals::stage::{Fixture, WRITER, writer};
use super::{Script, run};
use crate::check::Violation;
use crate::sim::platform::Platform;
use crate::sim::time::SECOND;
use outrider_core::client::mount::MountState;

/// A mount has nothing left to do but its farewell, and cannot reach the leader.
pub const UNMOUNT: Script = Script { name: "an unmount waits for the leader", run: unmount };

fn unmount() -> Result<(), Violation> {
    let mut stage = Fixture::new(&[])?;
    run(&mut stage.world, SECOND * 3)?;
    stage.partition(SECOND * 3);
    stage.world.with(WRITER, |at: &mut Platform, now| at.mount.leave(now));
    run(&mut stage.world, SECOND * 2)?;
    stage.require("the mount waits", writer(&stage.world).state() == MountState::Leaving)?;
    stage.await_state(WRITER, MountState::Left)?;
    stage.audit()
}
