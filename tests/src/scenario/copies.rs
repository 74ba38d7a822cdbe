//! A volume in use, and a copy of it on the same network with its own server and mount. The copy
//! has the same key, ids and addresses, and is refreshed from time to time.
//!
//! The addresses in the copy's super block lead to the original's servers, so no mount finds the
//! copy's server.
//!
//! # Invariants
//!
//! * No mount of the copy is ever served, and each detects that its device is a copy.
//! * No mount of the original mistakes its device for a copy, under any fault.

use crate::check::Checker;
use crate::check::volume::VolumeChecker;
use crate::scenario::Scenario;
use crate::scenario::events::{Event, Rules};
use crate::sim::cluster::programs::{MountProgram, ServerProgram};
use crate::sim::cluster::{Builder, Cluster};
use crate::sim::faults::{Fault, FaultSet};
use crate::sim::platform::Platform;
use crate::sim::time::{MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::node::{MountLimits, MountState, Refusal};
use std::time::Duration;

const SERVERS: u16 = 2;
const BLOCKS: u64 = 1 << 14;
/// Mounts of the original.
const MOUNTS: [HostId; 2] = [HostId(SERVERS), HostId(SERVERS + 1)];
/// The mount of the copy.
const COPY_MOUNT: HostId = HostId(SERVERS + 2);

/// Counter label: mounts that detected a copy.
const DETECTED: &str = "copies found out";

const EVENTS: Rules = Rules {
    omitted: &[(Event::Growth, "the copy follows the volume on the simulated disk")],
    ..Rules::lasting(MINUTE)
};

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "copies",
    required_faults,
    required_work: &[DETECTED],
    goals: &[(DETECTED, 10_000)],
    fault_goal: None,
    events: Some(EVENTS),
    world,
    faulty: MINUTE,
    settles_within: MINUTE.saturating_mul(6),
};

fn required_faults() -> FaultSet {
    FaultSet::of(&[
        Fault::DiskCopied,
        Fault::DiskReorder,
        Fault::DiskSlow,
        Fault::NetDelay,
        Fault::NetPartition,
        Fault::NetReset,
        Fault::NodeClockFrozen,
        Fault::NodeClockJump,
        Fault::NodeCrash,
        Fault::NodePause,
    ])
}

fn world(seed: u64) -> World {
    let schedule = EVENTS.draw(seed);
    let Cluster { mut world, volume, .. } = Builder::new(seed)
        .blocks(BLOCKS)
        .servers(SERVERS)
        .mounts(MOUNTS.len() as u16)
        .features(schedule.features())
        .random_faults(required_faults())
        .build();
    let copy = world.copy_device(BLOCKS);
    let stray =
        world.add_host("mount of the copy", MountProgram::new(volume, MountLimits::small()));
    let serving = ServerProgram { is_elsewhere: true, ..ServerProgram::new(0, volume) };
    let server = world.add_host("server of the copy", serving);
    [stray, server].into_iter().for_each(|host| world.attach(host, copy));
    schedule.start(&mut world, volume, &MOUNTS);
    world.add_workload(Operator);
    world.add_checker(Copies::default());
    world.add_checker(VolumeChecker::new(volume));
    world
}

fn mount(world: &World, host: HostId) -> Option<(MountState, Option<Refusal>)> {
    world.guest::<Platform>(host).map(|at| (at.mount.state(), at.mount.refusal()))
}

/// Restarts evicted mounts, and refused ones while faults are injected.
struct Operator;

impl Workload for Operator {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        for host in world.hosts() {
            let has_ended = match mount(world, host) {
                Some((MountState::Evicted, _)) => true,
                Some((MountState::Refused, _)) => !world.injector().has_stopped(),
                _ => false,
            };
            if has_ended && world.is_running(host) {
                world.crash(host);
                world.boot(host);
            }
        }
        Some(SECOND * 3)
    }
}

/// Checks which mounts are served.
#[derive(Default)]
struct Copies {
    /// Boots in which the copy's mount detected the copy.
    detected: std::collections::BTreeSet<u32>,
}

impl Checker for Copies {
    fn name(&self) -> &'static str {
        "copies"
    }

    fn after_step(&mut self, world: &World, host: HostId) -> Result<(), String> {
        match mount(world, host) {
            Some((MountState::Refused, Some(Refusal::OtherDevice(_)))) if host == COPY_MOUNT => {
                self.detected.insert(world.boots(host));
            }
            Some((MountState::Joining, _)) | None => {}
            Some(other) if host == COPY_MOUNT => {
                return Err(format!("the copy's mount is {other:?}"));
            }
            Some((MountState::Refused, why)) => {
                return Err(format!("the original's mount {host} was refused: {why:?}"));
            }
            Some(_) => {}
        }
        Ok(())
    }

    fn unsettled(&self, world: &World) -> Option<String> {
        let stands = |host: HostId, state| {
            let is = mount(world, host).map(|(is, _)| is);
            (is != Some(state)).then(|| format!("the mount {host} is {is:?}"))
        };
        let mut mounts = MOUNTS.into_iter().filter_map(|host| stands(host, MountState::Mounted));
        mounts.next().or_else(|| stands(COPY_MOUNT, MountState::Refused))
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        vec![(DETECTED, self.detected.len() as u64)]
    }
}
