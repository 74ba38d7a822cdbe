//! A full volume, leases, and waiters that cannot be served, on the model.

use super::model::{Process, round, serve};
use super::recall::{FILE, offline, released, world_with};
use crate::agent::Agent;
use crate::copy::copy;
use crate::parallel::lock;
use crate::record::RETRY;
use crate::stage::Stager;
use crate::volume::{BLOCK, Volume};
use rustix::io::Errno;
use std::time::Duration;

#[test]
fn full_volume_gets_no_catalog_for_each_attempt() {
    let world = world_with(FILE..FILE + 1, "a");
    let process = Process::new(&world);
    let cx = process.context();
    let mut agent = Agent::start(&cx).unwrap().unwrap();
    lock(&world).tick();
    agent.follow(0).unwrap();
    let job = agent.take_job().unwrap();
    agent.finish(0, job, copy(&cx, job)).unwrap();
    lock(&world).is_full = true;
    for _ in 0..5 {
        assert!(agent.catalog(0).unwrap_err().is(Errno::NOSPC));
    }
    assert_eq!(cx.report().counters.catalogs, 0);
    lock(&world).is_full = false;
    for _ in 0..3 {
        lock(&world).tick();
        round(&world, &cx, &mut agent).unwrap();
    }
    assert_eq!(offline(&world), [FILE]);
}

#[test]
fn leased_files_are_tried_again_soon_and_fail_only_if_the_lease_lasts() {
    let world = world_with(FILE..FILE + 3, "a");
    let process = Process::new(&world);
    let mut cx = process.context();
    (cx.policy.retry_file_ms, cx.policy.catalog_ms) = (3_600_000, 1000);
    let mut agent = Agent::start(&cx).unwrap().unwrap();
    let mut pass = |seconds, leased: &[u64]| {
        (FILE..FILE + 3).for_each(|ino| lock(&world).change(ino).is_leased = leased.contains(&ino));
        for _ in 0..seconds {
            lock(&world).tick();
            round(&world, &cx, &mut agent).unwrap();
        }
        (offline(&world), process.index(RETRY, (0, 0)).unwrap().len())
    };
    assert_eq!(pass(3, &[FILE, FILE + 1]), (vec![FILE + 2], 0));
    assert_eq!(pass(10, &[FILE]), (vec![FILE + 1, FILE + 2], 1));
    assert_eq!(pass(50, &[]), (vec![FILE, FILE + 1, FILE + 2], 0));
}

#[test]
fn waiters_for_one_window_are_all_refused_after_the_timeout() {
    let world = world_with(FILE..FILE + 1, "aa");
    drop(released(&Process::new(&world)));
    lock(&world).is_target_down = true;
    let plain = Process::new(&world);
    let mut other = plain.context();
    (other.policy.stage_timeout_ms, other.policy.stage_threads) = (Some(3000), 2);
    let clock = || lock(&world).now_ms;
    // A second thread takes the other want before each call of the first in turn.
    for turn in 0..16 {
        let stager = Stager::default();
        let second = |_: &Process<'_>, call| {
            while call == turn && stager.work(&other, &clock, Duration::ZERO).unwrap() {}
        };
        lock(&world).refused.clear();
        lock(&world).waiters.extend([(FILE, 0), (FILE, BLOCK)]);
        for _ in 0..8 {
            lock(&world).tick();
            let process = Process { before: &second, ..Process::new(&world) };
            let mut cx = process.context();
            cx.policy = other.policy.clone();
            serve(&world, &cx, &stager).unwrap();
        }
        assert_eq!(lock(&world).refused, [(FILE, Errno::IO); 2], "turn {turn}");
    }
}
