//! The simulated cluster of all scenarios, scripts and crash tests: real servers and real clients
//! in one [`World`]. A [`Builder`] makes it.
//!
//! A method that runs the world fails with the first violation that a checker finds, or if what it
//! waits for has not happened after a minute.

use crate::check::Violation;
use crate::sim::platform::Platform;
use crate::sim::time::MINUTE;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::node::{Mount, MountLimits, MountState};
use outrider_core::format::super_block::Super;
use outrider_core::server::Server;
use programs::MountProgram;
use std::collections::BTreeMap;
use std::time::Duration;

pub mod aged;
mod builder;
pub mod handle;
pub mod programs;
pub mod volume;

pub use builder::Builder;

/// Servers and mounts on one device.
pub struct Cluster {
    /// The machines, their disk and their network.
    pub world: World,
    /// The super block with which new nodes start.
    pub volume: Super,
    /// The hosts of the servers that it was built with.
    pub servers: Vec<HostId>,
    /// The hosts of the mounts.
    pub mounts: Vec<HostId>,
    /// The contents of each file that a script has synced; `None` if it must not exist.
    pub synced: BTreeMap<String, Option<Vec<u8>>>,
}

impl Cluster {
    /// Adds a mount, whose host boots within a second.
    pub fn add_mount(&mut self) -> HostId {
        self.add_mount_with(|_| ())
    }

    /// The same, with a changed program.
    pub fn add_mount_with(&mut self, change: impl FnOnce(&mut MountProgram)) -> HostId {
        let mut program = MountProgram::new(self.volume, MountLimits::small());
        change(&mut program);
        let host = self.world.add_host("mount", program);
        self.mounts.push(host);
        host
    }

    /// Boots what is down, and waits until all mounts are mounted.
    pub fn boot(&mut self) -> Result<(), Violation> {
        self.world.hosts().for_each(|host| self.world.boot(host));
        self.await_mounts()
    }

    /// Waits until all mounts are mounted.
    pub fn await_mounts(&mut self) -> Result<(), Violation> {
        let mounts = self.mounts.clone();
        self.until("all are mounted", |world| {
            mounts.iter().all(|host| state(world, *host) == Some(MountState::Mounted))
        })
    }

    /// Waits until a mount is in this state.
    pub fn await_state(&mut self, host: HostId, wanted: MountState) -> Result<(), Violation> {
        self.until(&format!("a mount is {wanted:?}"), |world| state(world, host) == Some(wanted))
    }

    /// Runs the world until the condition holds.
    pub fn until(&mut self, what: &str, so: impl FnMut(&World) -> bool) -> Result<(), Violation> {
        let is_so = self.world.run_until(MINUTE, so)?;
        self.require(what, is_so)
    }

    /// Runs the world for this long.
    pub fn wait(&mut self, how_long: Duration) -> Result<(), Violation> {
        self.world.run_until(how_long, |_| false).map(drop)
    }

    /// Fails unless the expectation `what` is met.
    pub fn require(&self, what: &str, is_so: bool) -> Result<(), Violation> {
        require(&self.world, what, is_so)
    }

    /// The leader, which must exist.
    #[must_use]
    pub fn leader(&self) -> HostId {
        leader(&self.world).expect("there is a leader")
    }

    /// The server of a host, which must be up.
    #[must_use]
    pub fn server(&self, host: HostId) -> &Server<'static> {
        self.world.guest(host).expect("it runs")
    }

    /// The mount of a host, which must be up.
    #[must_use]
    pub fn mount(&self, host: HostId) -> &Mount<'static> {
        &self.world.guest::<Platform>(host).expect("it runs").mount
    }

    /// Partitions two hosts in both directions.
    pub fn cut(&mut self, one: HostId, other: HostId, how_long: Duration) {
        self.world.block(one, other, how_long);
        self.world.block(other, one, how_long);
    }
}

/// A world without faults: a server, and mounts that send their boot ids.
#[must_use]
pub fn fault_free(seed: u64, mounts: u16, limits: MountLimits) -> World {
    Builder::new(seed).mounts(mounts).boot_ids().each_mount(|it| it.limits = limits).build().world
}

/// The leader, if there is one and it is running.
#[must_use]
pub fn leader(world: &World) -> Option<HostId> {
    world.hosts().find(|host| {
        let server = world.guest::<Server<'static>>(*host).filter(|_| world.is_running(*host));
        server.is_some_and(|server| {
            server.serving().is_some() && server.voter().may_act(world.clock(*host))
        })
    })
}

/// The state of a host's mount, if the host is up.
#[must_use]
pub fn state(world: &World, host: HostId) -> Option<MountState> {
    Some(world.guest::<Platform>(host)?.mount.state())
}

/// Fails unless the expectation `what` is met.
pub fn require(world: &World, what: &str, is_so: bool) -> Result<(), Violation> {
    let (at, what) = (world.now(), format!("expectation failed: {what}"));
    if is_so { Ok(()) } else { Err(Violation { at, checker: "script", what }) }
}
