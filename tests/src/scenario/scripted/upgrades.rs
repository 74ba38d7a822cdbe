//! Scripts in which a server meets a program or a volume that is too old for it.

use super::journals::stage::{WRITER, pair};
use super::{Script, run};
use crate::check::Violation;
use crate::fixtures::journals::newest_root;
use crate::scenario::operator::{OldMount, Operator};
use crate::sim::cluster::volume::formatted_without;
use crate::sim::cluster::{Cluster, leader};
use crate::sim::time::SECOND;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::format::features::INCOMPAT_DECLARATIONS;
use outrider_core::quorum::{Refusal, Role};
use outrider_core::server::Server;

const SERVERS: [HostId; 2] = [HostId(0), HostId(1)];

fn are_all_refused(world: &World, reason: Refusal) -> bool {
    let is_refused = |server: &Server<'_>| server.voter().role() == Role::Refused(reason);
    SERVERS.iter().all(|host| world.guest(*host).is_some_and(is_refused))
}

/// An old program cannot mount. If it is mounted already, the servers stop, and do not evict it.
pub const OLD_MOUNT: Script = Script { name: "a mount is too old for the servers", run: old_mount };

fn old_mount() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let first = stage.leader();
    let volume = stage.volume;
    let stranger = stage.world.add_host("stranger", OldMount { volume, nonce: [9; 16] });
    run(&mut stage.world, SECOND * 3)?;

    let is_served = stage.world.guest::<Operator>(stranger).is_some_and(|old| old.is_accepted);
    let is_refused = stage.server(first).counters().refused > 0 && !is_served;
    stage.require("a new one is refused", is_refused)?;
    stage.require("the leader goes on", leader(&stage.world) == Some(first))?;

    let client = stage.mount(WRITER).client().expect("it is mounted");
    let nonce = stage.mount(WRITER).config().nonce;
    stage.world.crash(WRITER);
    stage.world.add_host("old", OldMount { volume, nonce });
    stage.until("both servers stop", |world| are_all_refused(world, Refusal::OldMount(client)))
}

/// Only the root can tell whether a volume has got the required features in use.
pub const UNCONVERTED: Script =
    Script { name: "a volume lacks a required feature", run: unconverted };

fn unconverted() -> Result<(), Violation> {
    let (image, volume) = formatted_without(WRITER.0, INCOMPAT_DECLARATIONS);
    let before = newest_root(&image, &volume).map(|root| root.blkno());
    let mut stage = pair(45).on((image, volume)).mounts(0).build();
    stage.until("both servers stop", |world| are_all_refused(world, Refusal::Unconverted))?;

    let after = newest_root(&stage.world.disk().image(), &volume).map(|root| root.blkno());
    stage.require("no root is written", after == before)
}
