//! Tests of simulated hosts: reboots, pauses, clocks and memory.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use crate::fake_nodes::{fake_nodes, finish, node, wait, with_node};
use outrider_hal::BlockNo;
use outrider_tests::sim::fake_node::FakeEvent;
use outrider_tests::sim::faults::Fault;
use outrider_tests::sim::time::{MILLI, MINUTE, SECOND};
use outrider_tests::sim::trace::HostId;

#[test]
fn each_boot_starts_fresh_in_same_memory() {
    let late = [Fault::DiskLateWrite, Fault::NetHalfOpen, Fault::DiskTorn];
    let mut world = fake_nodes(0, 2, &late, 1);
    for life in 1..500 {
        assert_eq!(world.boots(HostId(0)), life);
        assert!(node(&world, 0).events.is_empty());
        with_node(&mut world, 0, |node| (0..32).for_each(|tag| node.write(tag, tag, 7)));
        with_node(&mut world, 0, |node| node.flush(99));
        // Some requests are in flight, some have undelivered completions, and some are queued.
        world.run_until(MILLI / 2, |_| false).unwrap();
        world.crash(HostId(0));
        assert!(world.guest::<outrider_tests::sim::fake_node::FakeNode>(HostId(0)).is_none());
        world.boot(HostId(0));
    }
}

#[test]
fn paused_node_gets_events_after_resume() {
    let mut world = fake_nodes(0, 1, &[], 1);
    with_node(&mut world, 0, |node| node.write(1, 3, 1));
    wait(&mut world, |world| world.disk().in_flight() == 1);
    world.pause(HostId(0), MINUTE);
    let before = world.clock(HostId(0));
    world.run_until(MINUTE - SECOND, |_| false).unwrap();
    assert!(node(&world, 0).events.is_empty());
    assert_eq!(world.disk().content(BlockNo(3)).0[0], 1, "the disk has gone on");
    assert!(finish(&mut world, 0, 1));
    let (delivered_at, _) = node(&world, 0).events[0];
    assert!(delivered_at.since(before) >= MINUTE, "its clock has gone on");
}

#[test]
fn clock_may_freeze_during_pause() {
    let mut world = fake_nodes(0, 1, &[Fault::NodeClockFrozen], 1000);
    let before = world.clock(HostId(0));
    world.pause(HostId(0), MINUTE);
    world.run_until(MINUTE, |_| false).unwrap();
    assert_eq!(world.clock(HostId(0)), before);
    world.run_until(SECOND, |_| false).unwrap();
    assert_eq!(world.clock(HostId(0)).since(before), SECOND);
}

#[test]
fn action_decided_before_pause_runs_after_it() {
    let mut caught = 0;
    for seed in 0..60 {
        // Half of all actions meet a pause.
        let mut world = fake_nodes(seed, 1, &[Fault::NodePauseAtEffect], 1000);
        if !world.is_running(HostId(0)) {
            continue;
        }
        with_node(&mut world, 0, |node| node.write(1, 3, 1));
        world.run_until(MILLI / 10, |_| false).unwrap();
        if world.is_running(HostId(0)) {
            continue;
        }
        caught += 1;
        assert_eq!(world.disk().in_flight(), 0, "not yet submitted");
        assert_eq!(world.disk().content(BlockNo(3)).0[0], 0);
        let paused_at = world.clock(HostId(0));
        assert!(finish(&mut world, 0, 1));
        let (delivered_at, _) = node(&world, 0).events[0];
        assert!(delivered_at > paused_at);
    }
    assert!(caught > 10, "{caught}");
}

#[test]
fn a_crash_may_come_between_any_two_actions() {
    let mut written = std::collections::BTreeSet::new();
    for seed in 0..300 {
        let mut world = fake_nodes(seed, 1, &[Fault::NodeCrashAtEffect], 1000);
        if !world.is_running(HostId(0)) {
            continue;
        }
        with_node(&mut world, 0, |node| (0..4).for_each(|tag| node.write(tag, tag, 1)));
        world.run_until(MILLI / 10, |_| false).unwrap();
        let boots = world.boots(HostId(0));
        if boots > 1 || !world.is_running(HostId(0)) {
            let submitted = |blkno: &u64| world.disk().content(BlockNo(*blkno)).0[0] != 0;
            written.insert((0..4).filter(submitted).count());
            assert!(world.coverage().count(Fault::NodeCrashAtEffect) > 0);
        }
    }
    assert!(written.len() > 2, "crashes came after {written:?} writes");
}

#[test]
fn timers_go_off_on_the_clock_of_the_node() {
    for seed in 0..30 {
        let mut world = fake_nodes(seed, 1, &[Fault::NodeClockDrift], 1000);
        let start = world.now();
        let deadline = world.clock(HostId(0)).plus(1000 * SECOND);
        with_node(&mut world, 0, |node| node.set_timer(deadline));
        wait(&mut world, |world| node(world, 0).has_event(FakeEvent::Timer));
        let (at, _) = node(&world, 0).events[0];
        assert!(at >= deadline && at.since(deadline) < MILLI);
        let took = world.now().since(start);
        assert!(
            took >= 998 * SECOND && took <= 1002 * SECOND,
            "a thousandth off at most: {took:?}"
        );
    }
}

#[test]
fn a_clock_jump_makes_a_timer_due() {
    let mut world = fake_nodes(3, 1, &[Fault::NodeClockJump], 1000);
    let deadline = world.clock(HostId(0)).plus(10 * MINUTE);
    with_node(&mut world, 0, |node| node.set_timer(deadline));
    let start = world.now();
    world.run(5 * MINUTE).unwrap();
    assert!(node(&world, 0).has_event(FakeEvent::Timer));
    assert!(world.now().since(start) <= 5 * MINUTE);
    assert!(world.coverage().count(Fault::NodeClockJump) > 0);
}
