//! Shutdown of voters whose mounts leave, in any order or simultaneously.
//!
//! Each voter belongs to a mount, like a server that runs beside one. When the mount has left, the
//! voter is asked to leave and is not restarted.
#![allow(clippy::unwrap_used, reason = "tests")]

use outrider_core::client::node::MountState;
use outrider_core::quorum::Role;
use outrider_core::server::Server;
use outrider_tests::sim::cluster;
use outrider_tests::sim::cluster::{Builder, Cluster, state};
use outrider_tests::sim::platform::Platform;
use outrider_tests::sim::rng::Rng;
use outrider_tests::sim::time::{MILLI, SECOND};
use outrider_tests::sim::trace::HostId;
use std::time::Duration;

/// Longer than an election plus the reconnection of all mounts.
const LONG: Duration = Duration::from_secs(60);

/// Starts voters, a mount for each, and one mount that has no voter.
fn start(seed: u64, count: u16) -> Cluster {
    let mut cluster = Builder::new(seed).servers(count).mounts(count + 1).boot_ids().build();
    cluster.await_mounts().unwrap();
    cluster
}

fn mount_of(cluster: &Cluster, voter: HostId) -> HostId {
    cluster.mounts[usize::from(voter.0)]
}

/// The mount without a voter.
fn plain_mount(cluster: &Cluster) -> HostId {
    cluster.mounts[cluster.servers.len()]
}

fn has_left(cluster: &Cluster, mount: HostId) -> bool {
    state(&cluster.world, mount) == Some(MountState::Left)
}

fn role(cluster: &Cluster, voter: HostId) -> Option<Role> {
    Some(cluster.world.guest::<Server<'static>>(voter)?.voter().role())
}

fn has_stopped(cluster: &Cluster, voter: HostId) -> bool {
    role(cluster, voter) == Some(Role::Stopped)
}

fn unmount(cluster: &mut Cluster, mount: HostId) {
    cluster.world.with(mount, |at: &mut Platform, now| at.mount.leave(now));
}

/// Asks the voters whose mounts have left to leave, and runs for `how_long`. A voter that is
/// still starting was restarted for other mounts, and is asked only once it votes.
fn run(cluster: &mut Cluster, how_long: Duration) {
    for voter in cluster.servers.clone() {
        let votes = role(cluster, voter) != Some(Role::Starting);
        if votes && has_left(cluster, mount_of(cluster, voter)) {
            cluster.world.with(voter, |server: &mut Server<'_>, now| server.leave(now));
        }
    }
    cluster.world.run_until(how_long, |_| false).unwrap();
}

/// Runs until all mounts have left and their servers have stopped.
#[track_caller]
fn until_ended(cluster: &mut Cluster) {
    until(cluster, "all have left", |cluster| {
        cluster.mounts.iter().copied().all(|mount| has_left(cluster, mount))
    });
    until(cluster, "all have stopped", |cluster| {
        cluster.servers.iter().copied().all(|voter| has_stopped(cluster, voter))
    });
}

#[track_caller]
fn until(cluster: &mut Cluster, what: &str, so: impl Fn(&Cluster) -> bool) {
    let mut left = LONG;
    while !so(cluster) {
        let describe = |host| cluster.world.guest::<Platform>(host).map(Platform::describe);
        let mounts: Vec<_> = cluster.mounts.iter().copied().map(describe).collect();
        let roles: Vec<_> =
            cluster.servers.iter().copied().map(|voter| role(cluster, voter)).collect();
        assert!(!left.is_zero(), "timed out: {what}: {roles:?} {mounts:#?}");
        left = left.saturating_sub(20 * MILLI);
        run(cluster, 20 * MILLI);
    }
}

#[test]
fn one_voter_stays_for_remaining_mounts() {
    let mut stayed = [0; 3];
    for seed in 0..60 {
        let count = 2 + (seed % 2) as u16;
        let mut cluster = start(seed, count);
        run(&mut cluster, SECOND + MILLI * (seed as u32 * 71 % 1000));
        let leader = cluster::leader(&cluster.world).unwrap();
        // Delay between the voters' requests to leave.
        let between = MILLI * [0, 1, 4, 9, 30, 120, 300, 600][seed as usize % 8];
        let mut order: Vec<HostId> = cluster.servers.clone();
        order.rotate_left((seed % u64::from(count)) as usize);
        for voter in order {
            cluster.world.with(voter, |server: &mut Server<'_>, now| server.leave(now)).unwrap();
            cluster.world.run_until(between, |_| false).unwrap();
        }
        until(&mut cluster, "all but one have stopped", |cluster| {
            let stopped = cluster
                .servers
                .iter()
                .copied()
                .filter(|voter| has_stopped(cluster, *voter))
                .count();
            stopped + 1 == usize::from(count)
        });
        run(&mut cluster, SECOND * 15);
        let stays = cluster::leader(&cluster.world).expect("one stays");
        stayed[usize::from(stays == leader)] += 1;
        assert!(cluster.world.guest::<Server<'static>>(stays).unwrap().stays(), "seed {seed}");
        let mounts: Vec<HostId> = cluster.mounts.clone();
        for mount in &mounts {
            assert_eq!(state(&cluster.world, *mount), Some(MountState::Mounted), "seed {seed}");
        }
        for mount in mounts {
            unmount(&mut cluster, mount);
            until(&mut cluster, "it has left", |cluster| has_left(cluster, mount));
        }
        until(&mut cluster, "the last has stopped", |cluster| has_stopped(cluster, stays));
    }
    println!("a follower stayed {} times, the leader {} times", stayed[0], stayed[1]);
}

#[test]
fn mounts_and_their_voters_leave_in_any_order_while_leaders_are_killed() {
    for seed in 0..40 {
        let mut rng = Rng::new(seed).fork("unmounts");
        let mut cluster = start(seed, 3);
        let mut mounts: Vec<HostId> = cluster.mounts.clone();
        for at in (1..mounts.len()).rev() {
            mounts.swap(at, rng.below(at as u64 + 1) as usize);
        }
        for mount in mounts {
            run(&mut cluster, rng.span(MILLI, 800 * MILLI));
            // A server is restarted as long as its mount exists.
            if let Some(leader) = cluster::leader(&cluster.world).filter(|_| rng.below(2) == 0)
                && !has_left(&cluster, mount_of(&cluster, leader))
            {
                cluster.world.crash(leader);
                run(&mut cluster, rng.span(MILLI, 100 * MILLI));
                cluster.world.boot(leader);
            }
            unmount(&mut cluster, mount);
        }
        until_ended(&mut cluster);
    }
}

#[test]
fn lost_reply_to_last_farewell_does_not_block_unmount() {
    let mut alone = 0;
    for after in 0..40 {
        let mut cluster = start(after, 1);
        let (server, own, last) = (HostId(0), HostId(1), plain_mount(&cluster));
        unmount(&mut cluster, own);
        until(&mut cluster, "it has left", |cluster| has_left(cluster, own));
        unmount(&mut cluster, last);
        // At a varying point, the server's messages stop reaching the mount.
        run(&mut cluster, MILLI * after as u32 / 2);
        cluster.world.block(server, last, LONG * 10);
        let left = has_left(&cluster, last);
        until_ended(&mut cluster);
        alone += u32::from(!left && cluster.world.boots(server) == 1);
    }
    assert!(alone > 10, "too few lost farewell replies: {alone}");
}

#[test]
fn all_leave_despite_leader_crashes_and_lost_replies() {
    let mut killed = 0;
    for seed in 0..60 {
        let mut rng = Rng::new(seed).fork("farewells");
        let mut cluster = start(seed, 1 + (seed % 3) as u16);
        let mut mounts: Vec<HostId> = cluster.mounts.clone();
        for at in (1..mounts.len()).rev() {
            mounts.swap(at, rng.below(at as u64 + 1) as usize);
        }
        for mount in mounts {
            unmount(&mut cluster, mount);
            // Faults hit any step of this farewell or an earlier one.
            run(&mut cluster, rng.span(Duration::ZERO, 40 * MILLI));
            let Some(leader) = cluster::leader(&cluster.world) else { continue };
            if rng.below(2) == 0 {
                // Too short for an eviction, after which the mount would wait for a server.
                cluster.world.block(leader, mount, rng.span(SECOND, 5 * SECOND));
                run(&mut cluster, rng.span(Duration::ZERO, 20 * MILLI));
            }
            if rng.below(2) == 0 {
                // Even a server whose mount has left is restarted, for the other mounts.
                killed += 1;
                cluster.world.crash(leader);
                run(&mut cluster, rng.span(MILLI, SECOND));
                cluster.world.boot(leader);
            }
        }
        until_ended(&mut cluster);
    }
    assert!(killed > 30, "{killed}");
}

#[test]
fn unmount_waits_while_client_may_be_recorded() {
    let mut cluster = start(3, 1);
    let (server, own, last) = (HostId(0), HostId(1), plain_mount(&cluster));
    // An earlier leader shut down with no clients recorded. This one is killed with both recorded.
    for mount in [own, last] {
        unmount(&mut cluster, mount);
    }
    until_ended(&mut cluster);
    for host in [server, own, last] {
        cluster.world.crash(host);
        cluster.world.boot(host);
    }
    until(&mut cluster, "all are mounted", |cluster| {
        [own, last].iter().all(|mount| state(&cluster.world, *mount) == Some(MountState::Mounted))
    });
    cluster.world.crash(server);
    for mount in [own, last] {
        unmount(&mut cluster, mount);
    }
    run(&mut cluster, LONG);
    assert!(![own, last].iter().any(|mount| has_left(&cluster, *mount)));
    // A later leader that shuts down at once still has them recorded.
    cluster.world.boot(server);
    until(&mut cluster, "it serves", |cluster| cluster::leader(&cluster.world).is_some());
    cluster.world.block(server, own, LONG * 10);
    until(&mut cluster, "the other has left", |cluster| has_left(cluster, last));
    cluster.world.with(server, |server: &mut Server<'_>, _| server.stop()).unwrap();
    until(&mut cluster, "it has stopped", |cluster| has_stopped(cluster, server));
    run(&mut cluster, LONG);
    assert!(!has_left(&cluster, own));
}

#[test]
fn leaving_voter_stays_until_another_is_active() {
    let mut cluster = start(5, 2);
    let leader = cluster::leader(&cluster.world).unwrap();
    let other = HostId(1 - leader.0);
    cluster.world.with(other, |server: &mut Server<'_>, _| server.stop()).unwrap();
    until(&mut cluster, "it has stopped", |cluster| has_stopped(cluster, other));
    let mount = mount_of(&cluster, leader);
    unmount(&mut cluster, mount);
    run(&mut cluster, SECOND * 20);
    assert_eq!(cluster::leader(&cluster.world), Some(leader));
    assert_eq!(state(&cluster.world, plain_mount(&cluster,)), Some(MountState::Mounted));
    cluster.world.crash(other);
    cluster.world.boot(other);
    until(&mut cluster, "leadership has moved", |cluster| {
        has_stopped(cluster, leader) && cluster::leader(&cluster.world) == Some(other)
    });
    run(&mut cluster, SECOND * 10);
    assert_eq!(state(&cluster.world, plain_mount(&cluster,)), Some(MountState::Mounted));
}
