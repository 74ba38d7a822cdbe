//! Leader choice when not every mount reaches every voter. The only faults are network partitions
//! and the loss of a voter's disk path.
#![allow(clippy::unwrap_used, reason = "tests")]

use outrider_core::client::node::MountState;
use outrider_core::format::Term;
use outrider_core::format::quorum::Slot;
use outrider_core::quorum::Loss;
use outrider_core::server::{Server, ServerEvent};
use outrider_tests::sim::cluster::{Builder, Cluster, leader, state};
use outrider_tests::sim::platform::Platform;
use outrider_tests::sim::time::{MINUTE, SECOND};
use outrider_tests::sim::trace::HostId;
use std::time::Duration;

/// All are up, and the mounts are mounted.
fn start(seed: u64, count: u16, mounts: u16) -> Cluster {
    let mut cluster = Builder::new(seed).servers(count).mounts(mounts).boot_ids().build();
    cluster.await_mounts().unwrap();
    cluster
}

/// The server that serves and may act, and its term.
fn elected_server(cluster: &Cluster) -> Option<(HostId, Term)> {
    let host = leader(&cluster.world)?;
    Some((host, cluster.server(host).serving()?))
}

fn works(cluster: &Cluster, mount: HostId) -> bool {
    state(&cluster.world, mount) == Some(MountState::Mounted)
}

fn run(cluster: &mut Cluster, how_long: Duration) {
    cluster.world.run(how_long).unwrap();
}

#[track_caller]
fn until(cluster: &mut Cluster, what: &str, so: impl Fn(&Cluster) -> bool) {
    for _ in 0..600 {
        if so(cluster) {
            return;
        }
        run(cluster, Duration::from_millis(100));
    }
    panic!("timed out: {what}");
}

/// The reason why a server was last deposed.
fn loss(cluster: &mut Cluster, host: HostId) -> Option<Loss> {
    let events = cluster.world.with(host, |server: &mut Server<'_>, _| {
        std::iter::from_fn(|| server.poll_event()).collect::<Vec<_>>()
    });
    events?.into_iter().rev().find_map(|event| match event {
        ServerEvent::Deposed(_, loss) => Some(loss),
        _ => None,
    })
}

fn slot(host: HostId) -> Slot {
    Slot::ALL[usize::from(host.0)]
}

#[test]
fn unreachable_leader_hands_over_to_reachable_voter() {
    for seed in 0..4 {
        let mut cluster = start(seed, 3, 2);
        let (first, term) = elected_server(&cluster).unwrap();
        let mounts: Vec<HostId> = cluster.mounts.clone();
        for mount in &mounts {
            cluster.cut(first, *mount, MINUTE * 2);
        }
        until(&mut cluster, "another leads", |cluster| {
            elected_server(cluster).is_some_and(|(host, later)| host != first && later > term)
        });
        let (second, _) = elected_server(&cluster).unwrap();
        let Some(Loss::Outnumbered(by)) = loss(&mut cluster, first) else {
            panic!("seed {seed}: the leader did not step down");
        };
        assert_ne!(by, slot(first));
        until(&mut cluster, "the mounts work again", |cluster| {
            mounts.iter().all(|mount| works(cluster, *mount))
        });
        // Leadership stays there, even after the partition heals.
        let elected = elected_server(&cluster).unwrap();
        run(&mut cluster, MINUTE * 3);
        assert_eq!(elected_server(&cluster,), Some(elected), "seed {seed}");
        assert_eq!(elected.0, second, "seed {seed}");
        assert!(mounts.iter().all(|mount| works(&cluster, *mount)));
    }
}

#[test]
fn reachable_voter_leads_after_leader_crash() {
    for seed in 0..4 {
        let mut cluster = start(seed, 3, 2);
        let (first, _) = elected_server(&cluster).unwrap();
        let mut others = (0..3).map(HostId).filter(|host| *host != first);
        let (unreached, reached) = (others.next().unwrap(), others.next().unwrap());
        let mounts: Vec<HostId> = cluster.mounts.clone();
        for mount in &mounts {
            cluster.cut(unreached, *mount, MINUTE * 5);
        }
        run(&mut cluster, SECOND);
        cluster.world.crash(first);
        // The unreachable voter may claim first, but does not stay leader.
        until(&mut cluster, "the mounts work again", |cluster| {
            let leads = elected_server(cluster).is_some_and(|(host, _)| host == reached);
            leads && mounts.iter().all(|mount| works(cluster, *mount))
        });
    }
}

#[test]
fn tie_in_reachability_keeps_leader() {
    let mut cluster = start(7, 2, 2);
    let (first, term) = elected_server(&cluster).unwrap();
    let other = HostId(1 - first.0);
    let lost = cluster.mounts.iter().copied().next().unwrap();
    cluster.cut(first, lost, MINUTE);
    until(&mut cluster, "it probes the other voter", |cluster| {
        cluster.server(other).counters().reach_probes > 0
    });
    run(&mut cluster, SECOND * 20);
    assert_eq!(elected_server(&cluster,), Some((first, term)));
}

#[test]
fn voter_without_disk_does_not_depose_leader() {
    let mut cluster = start(8, 2, 2);
    let (first, term) = elected_server(&cluster).unwrap();
    let other = HostId(1 - first.0);
    cluster.world.fail_disk_path(other);
    run(&mut cluster, SECOND * 5);
    let mounts: Vec<HostId> = cluster.mounts.clone();
    for mount in &mounts {
        cluster.cut(first, *mount, SECOND * 30);
    }
    until(&mut cluster, "they probe the other voter", |cluster| {
        cluster.server(other).counters().reach_probes > 0
    });
    run(&mut cluster, SECOND * 20);
    assert_eq!(elected_server(&cluster,), Some((first, term)), "no other voter could lead");
}

#[test]
fn leader_without_disk_is_replaced_and_still_answers_probes() {
    let mut cluster = start(9, 2, 2);
    let (first, term) = elected_server(&cluster).unwrap();
    cluster.world.fail_disk_path(first);
    let mounts: Vec<HostId> = cluster.mounts.clone();
    until(&mut cluster, "another leads", |cluster| {
        elected_server(cluster).is_some_and(|(host, later)| host != first && later > term)
    });
    until(&mut cluster, "the mounts work again", |cluster| {
        mounts.iter().all(|mount| works(cluster, *mount))
    });
    assert!(cluster.server(first).counters().reach_probes > 0);
}

#[test]
fn last_active_voter_is_needed_while_mounts_remain() {
    let mut cluster = start(10, 2, 2);
    let (first, _) = elected_server(&cluster).unwrap();
    let other = HostId(1 - first.0);
    assert!(!cluster.server(first).is_needed(), "another would lead");
    assert!(!cluster.server(other).is_needed(), "it doesn't lead");
    cluster.world.with(first, |server: &mut Server<'_>, _| server.stop()).unwrap();
    let mounts: Vec<HostId> = cluster.mounts.clone();
    until(&mut cluster, "the mounts have failed over", |cluster| {
        let over = elected_server(cluster).is_some_and(|(host, _)| host == other);
        over && mounts.iter().all(|mount| works(cluster, *mount))
    });
    until(&mut cluster, "no other voter writes", |cluster| cluster.server(other).is_needed());
    for mount in &mounts {
        assert!(cluster.server(other).is_needed(), "a mount is there");
        cluster.world.with(*mount, |at: &mut Platform, now| at.mount.leave(now)).unwrap();
        until(&mut cluster, "it has left", |cluster| {
            let platform: Option<&Platform> = cluster.world.guest(*mount);
            platform.is_none_or(|at| at.mount.state() == MountState::Left)
        });
    }
    assert!(!cluster.server(other).is_needed(), "all have left");
}
