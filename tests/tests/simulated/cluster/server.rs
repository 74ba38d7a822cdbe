//! The metadata server under faults: a few seeds, and a clean shutdown.
#![allow(clippy::unwrap_used, reason = "tests")]

use outrider_core::format::run::SEGMENT_BLOCKS;
use outrider_core::server::{Counters, Server};
use outrider_hal::Instant;
use outrider_tests::scenario::server::{BLOCKS, SCENARIO, SERVERS, quiet, with_silent_compactors};
use outrider_tests::sim::time::{MILLI, MINUTE, SECOND};
use outrider_tests::sim::trace::HostId;
use outrider_tests::sim::world::World;
use std::collections::BTreeMap;

#[test]
fn every_commit_accounts_for_all_blocks_and_mounts_finish() {
    let mut work: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in 24..38 {
        let report = SCENARIO.run(&mut (SCENARIO.world)(seed));
        assert_eq!(report.violation, None, "seed {seed}");
        if seed == 24 {
            assert_eq!(report.hash, SCENARIO.run(&mut (SCENARIO.world)(seed)).hash);
        }
        for (what, count) in report.work {
            *work.entry(what).or_default() += count;
        }
    }
    println!("{work:?}");
    for (what, least) in [
        ("commits confirmed", 1000),
        ("terms served", 40),
        ("transactions answered", 800),
        ("farewells answered", 70),
        ("requests dropped", 5),
        ("terms lost", 5),
        ("evictions begun", 10),
        ("locks granted", 1000),
        ("locks reported", 5),
        ("inodes unused", 50),
        ("merges", 300),
        ("compactions by clients", 200),
        ("compactions refused", 5),
        ("compactions rejected", 5),
        ("runs moved down", 20),
        ("readings of all items", 300),
    ] {
        assert!(work[what] >= least, "count too low: {what}");
    }
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn silent_compactors_do_not_stall_the_cluster() {
    for seed in 1..=6 {
        let report = SCENARIO.run(&mut with_silent_compactors(seed));
        assert_eq!(report.violation, None, "seed {seed}");
        let work: BTreeMap<&str, u64> = report.work.into_iter().collect();
        assert!(work["compactions asked for"] > 0 && work["requests held"] > 0, "{work:?}");
        assert_eq!(work["compactions by clients"], 0);
    }
}

/// Counters of work that a server starts by itself: compactions, their blocks, remote compaction
/// requests, and evictions.
fn begun(server: &Server<'_>) -> [u64; 4] {
    let Counters { compaction, evictions, .. } = server.counters();
    [compaction.merges, compaction.blocks, compaction.asked, evictions]
}

#[test]
fn shutdown_releases_slot_and_another_server_leads() {
    let serves = |world: &World, host| {
        world.guest::<Server<'_>>(host).is_some_and(|server| server.serving().is_some())
    };
    let (mut stopped, mut took_over, mut still) = (0, 0, 0);
    for seed in 40..50 {
        let mut world = (SCENARIO.world)(seed);
        let servers = || (0..SERVERS).map(HostId);
        // A server that has compacted will have more to compact.
        let is_busy = |world: &World, host| {
            let merged = |server: &Server<'_>| server.counters().compaction.merges > 0;
            serves(world, host) && world.guest::<Server<'_>>(host).is_some_and(merged)
        };
        let any = |world: &World| servers().any(|host| is_busy(world, host));
        // Faults never stop here, so there may be no leader. The scenario itself requires one after
        // faults have stopped.
        if !world.run_until(MINUTE, any).unwrap() {
            continue;
        }
        let first = servers().find(|host| is_busy(&world, *host)).unwrap();
        let boots = world.boots(first);
        let stop = |server: &mut Server<'_>, _: Instant| {
            server.stop();
            begun(server)
        };
        let Some(at_stop) = world.with(first, stop) else { continue };
        let is_stopped =
            |world: &World| world.guest::<Server<'_>>(first).is_some_and(|server| server.is_over());
        let over = |world: &World| is_stopped(world) || world.boots(first) > boots;
        assert_eq!(world.run_until(MINUTE, over), Ok(true), "seed {seed}");
        // The server stays inactive from now on, unless it has crashed.
        let stands_still = |world: &World| {
            let same = world.guest::<Server<'_>>(first).filter(|_| world.boots(first) == boots);
            same.is_some_and(|server| {
                assert!(!serves(world, first), "seed {seed}");
                assert!(!world.disk().is_writing(first), "seed {seed}");
                assert_eq!(begun(server), at_stop, "seed {seed}");
                true
            })
        };
        stopped += u32::from(stands_still(&world));
        let other = |world: &World| servers().any(|host| host != first && serves(world, host));
        took_over += u32::from(world.run_until(MINUTE, other).unwrap());
        still += u32::from(stands_still(&world));
    }
    assert!(stopped >= 5 && took_over >= 5, "{stopped} stopped, {took_over} took over");
    assert!(still >= 3, "{still} were there to the end");
}

/// The leader, and the run allocation cursor in its newest root.
fn cursor(world: &World) -> Option<(HostId, u64)> {
    (0..SERVERS).map(HostId).find_map(|host| {
        let server = world.guest::<Server<'_>>(host)?;
        server.serving()?;
        Some((host, server.store().root()?.fields().cursor.get()))
    })
}

#[test]
fn run_allocation_cursor_survives_failover() {
    let mut world = quiet(5, &[]);
    let (mut last, mut onward, mut back, mut leaders) = (0, 0, 0, 0);
    for turn in 1..=6000 {
        // A turn also ends when the cursor moves, so that no position goes unseen.
        let before = cursor(&world);
        assert!(world.run_until(10 * MILLI, |world| cursor(world) != before).is_ok());
        if turn % 1000 == 0 {
            // Just after a commit, no later root is in flight that the successor might find.
            let before = cursor(&world);
            assert_eq!(world.run_until(10 * SECOND, |world| cursor(world) != before), Ok(true));
        }
        let Some((leader, at)) = cursor(&world) else { continue };
        // The first lap ends at the end of the volume. In later laps the free extents between
        // surviving runs may be too short.
        if at < last {
            assert!(back > 0 || last + SEGMENT_BLOCKS > BLOCKS, "back from {last} to {at}");
            back += 1;
        }
        onward += u32::from(at > last && back == 0);
        last = at;
        if turn % 1000 == 0 {
            leaders += 1;
            world.crash(leader);
            assert_eq!(world.run_until(10 * SECOND, |world| cursor(world).is_some()), Ok(true));
            let (_, inherited) = cursor(&world).unwrap();
            assert!((last..last + SEGMENT_BLOCKS).contains(&inherited), "{last}, {inherited}");
            world.boot(leader);
        }
    }
    assert!(onward > 50 && back > 0 && leaders > 3, "{onward}, {back}, {leaders} leaders");
}
