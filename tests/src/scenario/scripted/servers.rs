//! Scripts in which servers are added and removed while the volume is in use.

use super::journals::stage::{OTHER, WRITER};
use super::settings::each_cut;
use super::{Script, run};
use crate::check::Violation;
use crate::check::image::{amended, check};
use crate::scenario::configurer::{Configurer, Wanted};
use crate::sim::cluster::programs::ServerProgram;
use crate::sim::cluster::volume::{formatted, volume};
use crate::sim::cluster::{Builder, Cluster, leader};
use crate::sim::disk_image::DiskImage;
use crate::sim::platform::Platform;
use crate::sim::time::SECOND;
use crate::sim::trace::HostId;
use outrider_core::check::Id;
use outrider_core::format::wire::message::Reason;
use outrider_core::quorum::Role;
use outrider_core::server::Server;

impl Cluster {
    /// Starts this many servers and no mount, and waits until they have entered their slots.
    fn without_mounts(image: DiskImage, servers: u16) -> Result<Cluster, Violation> {
        let volume = volume(&image).expect("the super block does not change");
        let mut cluster =
            Builder::new(45).on((image, volume)).servers(servers).clients_max(8).build();
        cluster.add_configurer();
        cluster.wait(SECOND * 4)?;
        Ok(cluster)
    }

    /// Asks for a set of voters, and returns the reasons for a refusal.
    fn ask_voters(&mut self, voters: u8) -> Result<Vec<Reason>, Violation> {
        self.world.with(self.configurer(), |at: &mut Configurer, _| {
            at.voters = Some(voters);
            at.ask(Wanted::default());
        });
        Ok(self.obstacles()?.into_iter().map(|it| it.reason).collect())
    }

    fn expect_voters(&mut self, voters: u8, wanted: &[Reason]) -> Result<(), Violation> {
        let found = self.ask_voters(voters)?;
        self.require(&format!("{voters:#b}: {found:?} is {wanted:?}"), found == wanted)
    }

    fn stop(&mut self, host: HostId) -> Result<(), Violation> {
        self.world.with(host, |server: &mut Server<'_>, _| server.stop());
        let runs = |it: &Server<'_>| it.voter().role() != Role::Stopped;
        self.until("it has stopped", |world| !world.guest(host).is_some_and(runs))?;
        self.world.crash(host);
        Ok(())
    }
}

/// Both servers are replaced under two mounts, which know only the first addresses.
pub const REPLACED: Script = Script { name: "all servers are replaced", run: replaced };

fn replaced() -> Result<(), Violation> {
    let (mut cluster, mut voters) = (Cluster::new(&[])?, 0b11);
    let operator = cluster.add_configurer();
    cluster.world.boot(operator);
    for (old, new) in [(0, 5), (1, 6)] {
        cluster.expect_voters(voters | 1 << new, &[Reason::NOT_RUNNING])?;
        cluster.world.add_host("server", ServerProgram::new(new, cluster.volume));
        run(&mut cluster.world, SECOND * 3)?;
        cluster.put(&format!("unsynced {new}"))?;
        voters |= 1 << new;
        cluster.expect_voters(voters, &[])?;
        voters &= !(1 << old);
        cluster.expect_voters(voters, &[Reason::RUNNING])?;
        let began = cluster.world.now();
        cluster.stop(HostId(old))?;
        cluster.expect_voters(voters, &[])?;
        cluster.sync(&format!("without {old}"))?;
        let took = cluster.world.now().since(began);
        cluster.require(&format!("no failover is as long as {took:?}"), took < SECOND * 3)?;
    }
    // A removed server that starts again does not lead, even when no other runs.
    let last = cluster.leader();
    let dead = HostId(11 - last.0);
    cluster.world.crash(dead);
    run(&mut cluster.world, SECOND * 3)?;
    cluster.expect_voters(1 << last.0, &[Reason::NOT_STOPPED])?;
    cluster.world.crash(last);
    cluster.world.boot(HostId(0));
    run(&mut cluster.world, SECOND * 5)?;
    cluster.require("no server leads", leader(&cluster.world).is_none())?;
    cluster.world.boot(dead);
    cluster.sync("after")?;
    let violations =
        |host| cluster.world.guest(host).map(|at: &Platform| at.mount.counters().violations);
    cluster.require("no mount objects", [WRITER, OTHER].map(violations) == [Some(0); 2])?;
    cluster.audit()
}

/// The power fails at each write of an addition and of a removal, and the change is repeated.
pub const POWER_CUTS: Script =
    Script { name: "the power fails in a change of the servers", run: power_cuts };

fn power_cuts() -> Result<(), Violation> {
    let added = cut_each_write(formatted(1).0, 2, [0b01, 0b11])?;
    cut_each_write(added, 1, [0b11, 0b01]).map(drop)
}

fn stored(image: &DiskImage) -> u8 {
    amended(image, &volume(image).expect("it is valid")).settings().voters
}

/// Returns the device after the uninterrupted change, with the second server stopped.
fn cut_each_write(image: DiskImage, servers: u16, either: [u8; 2]) -> Result<DiskImage, Violation> {
    let mut cluster = Cluster::without_mounts(image, servers)?;
    cluster.world.disk_mut().record();
    cluster.expect_voters(either[1], &[])?;
    let recording = cluster.world.disk_mut().take_recording().expect("it was recording");
    let is_durable = stored(cluster.world.disk().durable()) == either[1];
    cluster.require("an answered change is durable", is_durable)?;
    each_cut(&recording, |image| {
        let findings = check(&image, &cluster.volume);
        let is_whole = findings.iter().all(|it| it.id == Id::RootCopy);
        cluster.require("the set is old or new", is_whole && either.contains(&stored(&image)))?;
        let mut again = Cluster::without_mounts(image, servers)?;
        again.expect_voters(either[1], &[])?;
        if servers == 2 {
            again.world.crash(HostId(0));
            again.until("the new server leads", |world| leader(world) == Some(HostId(1)))?;
        }
        again.audit_volume()
    })?;
    if servers == 2 {
        cluster.stop(HostId(1))?;
    }
    Ok(cluster.world.disk().image())
}
