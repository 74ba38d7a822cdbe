//! Tests of the simulated network: no fault loses, duplicates or reorders bytes within a stream.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use crate::fake_nodes::{closed, connect, dial, endpoint, fake_nodes, node, wait, with_node};
use outrider_core::node::Action;
use outrider_hal::StreamId;
use outrider_tests::sim::fake_node::FakeEvent;
use outrider_tests::sim::faults::{Coverage, Fault};
use outrider_tests::sim::rng::Rng;
use outrider_tests::sim::time::{MINUTE, SECOND};
use outrider_tests::sim::trace::HostId;

const UNRELIABLE: &[Fault] = &[
    Fault::NetDrop,
    Fault::NetDelay,
    Fault::NetStall,
    Fault::NetPartialSend,
    Fault::NetPartialRecv,
    Fault::NetHalfOpen,
    Fault::NetOneWay,
    Fault::NetPartition,
];

fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    Rng::new(seed).fill(&mut bytes);
    bytes
}

#[test]
fn everything_arrives_once_and_in_order() {
    let mut coverage = Coverage::new();
    for seed in 0..60 {
        // Without partitions, which may end a connection.
        let mut world = fake_nodes(seed, 2, &UNRELIABLE[..5], 4);
        let (here, there) = connect(&mut world, 0, 1);
        let (out, back) = (noise(seed, 5000), noise(seed + 1, 3000));
        with_node(&mut world, 0, |node| node.send(here, &out));
        with_node(&mut world, 1, |node| node.send(there, &back));
        wait(&mut world, |world| {
            let (got_out, got_back) =
                (node(world, 1).received(there), node(world, 0).received(here));
            assert!(out.starts_with(got_out) && back.starts_with(got_back));
            got_out.len() == out.len() && got_back.len() == back.len()
        });
        coverage.add(world.coverage());
    }
    for fault in &UNRELIABLE[..5] {
        assert!(coverage.count(*fault) > 0, "{fault:?}");
    }
}

#[test]
fn a_cut_leaves_a_prefix_of_any_length() {
    let mut lens = std::collections::BTreeSet::new();
    let (mut resets, mut half_open) = (0, 0);
    for seed in 0..200 {
        let faults = [UNRELIABLE, &[Fault::NetReset]].concat();
        let mut world = fake_nodes(seed, 2, &faults, 10);
        let (here, there) = connect(&mut world, 0, 1);
        let out = noise(seed, 4000);
        with_node(&mut world, 0, |node| node.send(here, &out));
        world.run(5 * SECOND).unwrap();
        world.crash(HostId(0));
        world.run_until(5 * MINUTE, |world| closed(world, 1, there)).unwrap();
        let got = node(&world, 1).received(there).to_vec();
        assert!(out.starts_with(&got));
        lens.insert(got.len());
        resets += world.coverage().count(Fault::NetReset);
        half_open += world.coverage().count(Fault::NetHalfOpen);
    }
    assert!(resets > 20 && half_open > 20, "{resets} resets, {half_open} half open");
    assert!(lens.len() > 20, "only these lengths: {lens:?}");
}

#[test]
fn data_sent_before_close_arrives() {
    let mut world = fake_nodes(5, 2, &[Fault::NetDelay, Fault::NetPartialRecv], 10);
    let (here, there) = connect(&mut world, 0, 1);
    let out = noise(1, 50);
    with_node(&mut world, 0, |node| node.send(here, &out));
    wait(&mut world, |world| node(world, 0).unsent(here) == 0);
    with_node(&mut world, 0, |node| node.act(Action::Close(here)));
    wait(&mut world, |world| closed(world, 1, there));
    assert_eq!(node(&world, 1).received(there), out);
    assert!(!closed(&world, 0, here), "the closing side gets no event");
}

#[test]
fn reset_may_truncate_data_at_any_byte() {
    let mut lens = std::collections::BTreeSet::new();
    for seed in 0..60 {
        // The bytes travel in one piece: they fit the smallest window.
        let mut world = fake_nodes(seed, 2, &[Fault::NetReset], 1000);
        let (here, there) = connect(&mut world, 0, 1);
        let out = noise(seed, 60);
        with_node(&mut world, 0, |node| node.send(here, &out));
        wait(&mut world, |world| node(world, 0).unsent(here) == 0);
        with_node(&mut world, 0, |node| node.act(Action::Close(here)));
        wait(&mut world, |world| closed(world, 1, there));
        assert!(out.starts_with(node(&world, 1).received(there)));
        lens.insert(node(&world, 1).received(there).len());
    }
    assert!(lens.len() > 10, "only these lengths: {lens:?}");
}

#[test]
fn a_reader_that_does_not_read_stops_its_writer() {
    for seed in 0..10 {
        let mut world = fake_nodes(seed, 2, &[], 1);
        let (here, there) = connect(&mut world, 0, 1);
        let out = noise(seed, 1 << 18);
        with_node(&mut world, 1, |node| node.block_recv(there, true));
        with_node(&mut world, 0, |node| node.send(here, &out));
        world.run_until(MINUTE, |_| false).unwrap();
        let unsent = node(&world, 0).unsent(here);
        assert!(unsent >= (1 << 18) - (1 << 17), "a window of {} bytes", (1 << 18) - unsent);
        assert!(node(&world, 1).received(there).is_empty());
        with_node(&mut world, 1, |node| node.block_recv(there, false));
        wait(&mut world, |world| node(world, 1).received(there).len() == out.len());
        assert_eq!(node(&world, 1).received(there), out);
    }
}

#[test]
fn refused_connection_differs_from_timeout() {
    let mut world = fake_nodes(0, 3, &[], 1);
    with_node(&mut world, 1, |node| node.act(Action::Unlisten));
    world.run_until(SECOND, |_| false).unwrap();
    let start = world.now();
    dial(&mut world, 0, 1);
    wait(&mut world, |world| node(world, 0).has_event(FakeEvent::ConnectFailed(1)));
    assert!(world.now().since(start) < SECOND, "refused at once");
    world.crash(HostId(2));
    let (start, to) = (world.now(), endpoint(2));
    with_node(&mut world, 0, |node| node.act(Action::Connect { attempt: 2, to }));
    wait(&mut world, |world| node(world, 0).has_event(FakeEvent::ConnectFailed(2)));
    assert!(world.now().since(start) > SECOND, "fails only by timeout");
}

#[test]
fn a_half_open_peer_is_found_by_sending() {
    let mut world = fake_nodes(0, 2, &[Fault::NetHalfOpen], 1000);
    let (here, _) = connect(&mut world, 0, 1);
    world.crash(HostId(1));
    world.boot(HostId(1));
    world.run_until(10 * MINUTE, |_| false).unwrap();
    assert!(!closed(&world, 0, here), "the peer's crash is not signalled");
    with_node(&mut world, 0, |node| node.send(here, b"are you there?"));
    wait(&mut world, |world| closed(world, 0, here));
    assert!(node(&world, 1).events.is_empty(), "the new boot never had that stream");
}

#[test]
fn a_one_way_cut_lets_the_other_way_through() {
    let mut world = fake_nodes(0, 2, &[], 1);
    let (here, there) = connect(&mut world, 0, 1);
    world.block(HostId(0), HostId(1), 8 * SECOND);
    let start = world.now();
    with_node(&mut world, 0, |node| node.send(here, b"ping"));
    with_node(&mut world, 1, |node| node.send(there, b"pong"));
    wait(&mut world, |world| node(world, 0).received(here) == b"pong");
    assert!(world.now().since(start) < SECOND);
    wait(&mut world, |world| node(world, 1).received(there) == b"ping");
    assert!(world.now().since(start) >= 8 * SECOND);
}

#[test]
fn sender_times_out_in_long_partition() {
    let mut timed_out = 0;
    for seed in 0..10 {
        let mut world = fake_nodes(seed, 2, &[], 1);
        let (here, there) = connect(&mut world, 0, 1);
        world.block(HostId(0), HostId(1), 10 * MINUTE);
        with_node(&mut world, 0, |node| node.send(here, b"ping"));
        world.run_until(9 * MINUTE, |_| false).unwrap();
        timed_out += u32::from(closed(&world, 0, here));
        assert!(!closed(&world, 1, there), "that can't have come through");
    }
    assert!(timed_out > 5);
}

#[test]
fn a_stream_ends_once_and_ids_are_never_used_again() {
    for seed in 0..60 {
        let faults = [UNRELIABLE, &[Fault::NetReset, Fault::NetGhost, Fault::NetRefuse]].concat();
        let mut world = fake_nodes(seed, 2, &faults, 20);
        for _ in 0..20 {
            dial(&mut world, 0, 1);
            world.run(2 * SECOND).unwrap();
        }
        let mut begun = std::collections::BTreeSet::<StreamId>::new();
        for host in 0..2 {
            let mut open = std::collections::BTreeSet::new();
            for (_, seen) in &node(&world, host).events {
                match seen {
                    FakeEvent::Accepted(stream) | FakeEvent::Connected(_, stream) => {
                        assert!(begun.insert(*stream) && open.insert(*stream));
                    }
                    FakeEvent::Closed(stream) => assert!(open.remove(stream)),
                    _ => {}
                }
            }
        }
    }
}
