//! Scripts in which servers are added and removed while the volume is in use.

use super::journals::stage::{Fixture, OTHER, WRITER};
use super::settings::each_cut;
use super::{Script, run};
use crate::check::Violation;
use crate::check::image::{amended, check};
use crate::scenario::configurer::{Configurer, ConfigurerProgram, Wanted};
use crate::scenario::leader;
use crate::scenario::mount::{ServerProgram, formatted, volume};
use crate::sim::disk_image::DiskImage;
use crate::sim::platform::Platform;
use crate::sim::time::SECOND;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::check::Id;
use outrider_core::format::wire::message::Reason;
use outrider_core::quorum::Role;
use outrider_core::server::{Server, ServerLimits};
use std::collections::BTreeMap;

/// A world in which each server's slot is its host's number.
struct Cluster {
    stage: Fixture,
    operator: HostId,
}

impl Cluster {
    /// Starts this many servers and no mount, and waits until they have entered their slots.
    fn without_mounts(image: DiskImage, servers: u16) -> Result<Cluster, Violation> {
        let volume = volume(&image).expect("the super block does not change");
        let mut world = World::fault_free(45, image);
        for me in 0..servers {
            let limits = ServerLimits::for_clients(8);
            world.add_host("server", ServerProgram { limits, ..ServerProgram::new(me, volume) });
        }
        let operator = world.add_host("operator", ConfigurerProgram(volume));
        run(&mut world, SECOND * 4)?;
        Ok(Cluster { stage: Fixture { world, volume, synced: BTreeMap::new() }, operator })
    }

    /// Asks for a set of voters, and returns the reasons for a refusal.
    fn ask(&mut self, voters: u8) -> Result<Vec<Reason>, Violation> {
        let operator = self.operator;
        self.stage.world.with(operator, |at: &mut Configurer, _| {
            at.voters = Some(voters);
            at.ask(Wanted::default());
        });
        let answer = |world: &World| world.guest::<Configurer>(operator)?.obstacles.clone();
        self.stage.until("the change is answered", |world| answer(world).is_some())?;
        Ok(answer(&self.stage.world).into_iter().flatten().map(|it| it.reason).collect())
    }

    fn expect(&mut self, voters: u8, wanted: &[Reason]) -> Result<(), Violation> {
        let found = self.ask(voters)?;
        self.stage.require(&format!("{voters:#b}: {found:?} is {wanted:?}"), found == wanted)
    }

    fn stop(&mut self, host: HostId) -> Result<(), Violation> {
        self.stage.world.with(host, |server: &mut Server<'_>, _| server.stop());
        let runs = |it: &Server<'_>| it.voter().role() != Role::Stopped;
        self.stage.until("it has stopped", |world| !world.guest(host).is_some_and(runs))?;
        self.stage.world.crash(host);
        Ok(())
    }
}

/// Both servers are replaced under two mounts, which know only the first addresses.
pub const REPLACED: Script = Script { name: "all servers are replaced", run: replaced };

fn replaced() -> Result<(), Violation> {
    let mut stage = Fixture::new(&[])?;
    let operator = stage.world.add_host("operator", ConfigurerProgram(stage.volume));
    stage.world.boot(operator);
    let (mut cluster, mut voters) = (Cluster { stage, operator }, 0b11);
    for (old, new) in [(0, 5), (1, 6)] {
        cluster.expect(voters | 1 << new, &[Reason::NOT_RUNNING])?;
        cluster.stage.world.add_host("server", ServerProgram::new(new, cluster.stage.volume));
        run(&mut cluster.stage.world, SECOND * 3)?;
        cluster.stage.put(&format!("unsynced {new}"))?;
        voters |= 1 << new;
        cluster.expect(voters, &[])?;
        voters &= !(1 << old);
        cluster.expect(voters, &[Reason::RUNNING])?;
        let began = cluster.stage.world.now();
        cluster.stop(HostId(old))?;
        cluster.expect(voters, &[])?;
        cluster.stage.sync(&format!("without {old}"))?;
        let took = cluster.stage.world.now().since(began);
        cluster.stage.require(&format!("no failover is as long as {took:?}"), took < SECOND * 3)?;
    }
    // A removed server that starts again does not lead, even when no other runs.
    let last = cluster.stage.leader();
    let dead = HostId(11 - last.0);
    cluster.stage.world.crash(dead);
    run(&mut cluster.stage.world, SECOND * 3)?;
    cluster.expect(1 << last.0, &[Reason::NOT_STOPPED])?;
    cluster.stage.world.crash(last);
    cluster.stage.world.boot(HostId(0));
    run(&mut cluster.stage.world, SECOND * 5)?;
    cluster.stage.require("no server leads", leader(&cluster.stage.world).is_none())?;
    cluster.stage.world.boot(dead);
    cluster.stage.sync("after")?;
    let violations =
        |host| cluster.stage.world.guest(host).map(|at: &Platform| at.mount.counters().violations);
    cluster.stage.require("no mount objects", [WRITER, OTHER].map(violations) == [Some(0); 2])?;
    cluster.stage.audit()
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
    cluster.stage.world.disk_mut().record();
    cluster.expect(either[1], &[])?;
    let recording = cluster.stage.world.disk_mut().take_recording().expect("it was recording");
    let is_durable = stored(cluster.stage.world.disk().durable()) == either[1];
    cluster.stage.require("an answered change is durable", is_durable)?;
    each_cut(&recording, |image| {
        let findings = check(&image, &cluster.stage.volume);
        let is_whole = findings.iter().all(|it| it.id == Id::RootCopy);
        cluster
            .stage
            .require("the set is old or new", is_whole && either.contains(&stored(&image)))?;
        let mut again = Cluster::without_mounts(image, servers)?;
        again.expect(either[1], &[])?;
        if servers == 2 {
            again.stage.world.crash(HostId(0));
            again.stage.until("the new server leads", |world| leader(world) == Some(HostId(1)))?;
        }
        again.stage.audit_volume()
    })?;
    if servers == 2 {
        cluster.stop(HostId(1))?;
    }
    Ok(cluster.stage.world.disk().image())
}
