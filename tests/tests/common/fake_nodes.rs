//! Worlds of fake nodes, for tests of the simulator itself.
#![allow(dead_code, reason = "each test uses some of it")]
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use outrider_hal::{Endpoint, StreamId};
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::sim::fake_node::{FakeEvent, FakeNode, FakeNodeProgram};
use outrider_tests::sim::faults::{Fault, FaultBudget, FaultInjector, FaultSet};
use outrider_tests::sim::net::Net;
use outrider_tests::sim::rng::Rng;
use outrider_tests::sim::time::{MINUTE, SECOND};
use outrider_tests::sim::trace::HostId;
use outrider_tests::sim::world::World;

pub(crate) const BLOCKS: u64 = 64;
pub(crate) const PORT: u16 = 9;

/// A world of `hosts` running fake nodes with only these faults, at `times` their usual rate.
pub(crate) fn fake_nodes(seed: u64, hosts: u16, faults: &[Fault], times: u32) -> World {
    let promise = FaultBudget {
        survives: FaultSet::ALL,
        hosts_impaired_max: 1,
        blocks_corrupt_max: 4,
        corruptible: 0..BLOCKS,
    };
    let root = Rng::new(seed);
    let injector = FaultInjector::fixed(&root, promise, FaultSet::of(faults), times);
    let mut world = World::with_injector(&root, injector, DiskImage::new(BLOCKS));
    for _ in 0..hosts {
        world.add_host("node", FakeNodeProgram { blocks: 32, port: PORT });
    }
    wait(&mut world, |world| world.hosts().all(|host| world.is_running(host)));
    world.run_until(SECOND, |_| false).unwrap();
    world
}

/// Runs the world until the condition holds. Panics on timeout.
pub(crate) fn wait(world: &mut World, so: impl FnMut(&World) -> bool) {
    assert!(world.run_until(30 * MINUTE, so).unwrap(), "timed out");
}

pub(crate) fn node(world: &World, host: u16) -> &FakeNode {
    world.guest(HostId(host)).expect("it is up")
}

/// Runs a closure on a host's fake node.
pub(crate) fn with_node<R>(
    world: &mut World,
    host: u16,
    act: impl FnOnce(&mut FakeNode) -> R,
) -> R {
    world.with(HostId(host), |node: &mut FakeNode, _| act(node)).expect("it runs")
}

/// Waits for the request of this tag. Returns whether it succeeded.
pub(crate) fn finish(world: &mut World, host: u16, tag: u64) -> bool {
    wait(world, |world| node(world, host).result(tag).is_some());
    node(world, host).result(tag).unwrap().is_ok()
}

pub(crate) fn endpoint(host: u16) -> Endpoint {
    Endpoint { addr: Net::addr(HostId(host)), port: PORT }
}

pub(crate) fn dial(world: &mut World, from: u16, to: u16) {
    let connect = outrider_core::node::Action::Connect { attempt: 1, to: endpoint(to) };
    with_node(world, from, |node| node.act(connect));
}

/// Connects two fake nodes. Returns both ends of the stream.
pub(crate) fn connect(world: &mut World, from: u16, to: u16) -> (StreamId, StreamId) {
    dial(world, from, to);
    wait(world, |world| [from, to].iter().all(|host| node(world, *host).stream().is_some()));
    (node(world, from).stream().unwrap(), node(world, to).stream().unwrap())
}

pub(crate) fn closed(world: &World, host: u16, stream: StreamId) -> bool {
    node(world, host).has_event(FakeEvent::Closed(stream))
}
