//! Invariant checkers, which observe a cluster from outside. Each has its own file. A checker that
//! depends on the nodes of one scenario is a submodule of that scenario.
//!
//! # Invariants
//!
//! * A checker can read the whole world, and changes nothing in it.
//! * A checker runs after every step of a node, and once more when faults have stopped and the
//!   cluster has settled.
//! * A checker also reports pending work. This detects hangs: once faults have stopped, a cluster
//!   must settle within a time bound.

pub mod bad_disk;
pub mod checksums;
pub mod compaction;
pub mod discards;
pub mod feed;
pub mod image;
pub mod late_writes;
pub mod leaders;
pub mod readers;
pub mod settings;
pub mod shared_blocks;
pub mod snapshots;
pub mod volume;

pub use crate::sim::world::checker::{Checker, Violation};

use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::format::root::Root;
use outrider_core::server::Server;

/// The newest root of a host's server, unless that serves a copy of the device.
fn root_of(world: &World, host: HostId) -> Option<&Root> {
    world.guest::<Server<'static>>(host).filter(|_| !world.is_on_copy(host))?.store().root()
}
