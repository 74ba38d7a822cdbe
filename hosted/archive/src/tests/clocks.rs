//! Clocks that are wrong or take a step, on the model.

use super::model::{self, Process, round};
use super::stories::{FILE, work, world_with};
use crate::agent::Agent;
use crate::catalog::{self, Catalog};
use crate::ledger::Retention;
use crate::mutant::{ACTIVE, Mutant};
use crate::parallel::lock;
use crate::state::State;
use std::sync::atomic::Ordering;

const DAY_MS: u64 = 86_400_000;
const YEAR_MS: i64 = 365 * DAY_MS.cast_signed();

/// A host has the agent and the target, and prunes too.
#[test]
fn step_of_all_clocks_ages_no_state_and_times_never_fall() {
    let world = world_with("a");
    let process = Process::new(&world);
    let cx = process.context();
    work(&world, &cx, 2);
    lock(&world).delete(FILE);
    for skew_ms in [0, YEAR_MS, 0] {
        cx.skew_ms.store(skew_ms, Ordering::Relaxed);
        lock(&world).target_skew_ms = skew_ms;
        work(&world, &cx, 8);
        let since_ms = cx.wall_ms(lock(&world).now_ms).saturating_sub(30 * DAY_MS);
        let pruned =
            model::prune_with(&cx, Retention { keep_ms: 30 * DAY_MS, since_ms, ..Retention::NONE })
                .unwrap();
        assert_eq!((pruned.deleted_catalogs, pruned.deleted_objects), (0, 0));
    }
    let time = |(name, _)| Catalog::read(&process, name).unwrap().header.time_ms;
    assert!(catalog::list(&process).unwrap().into_iter().map(time).is_sorted_by(|a, b| a < b));
}

#[test]
fn states_expire_when_the_agents_have_run_for_the_retention_time() {
    let world = world_with("a");
    let process = Process::new(&world);
    let cx = process.context();
    work(&world, &cx, 2);
    lock(&world).delete(FILE);
    work(&world, &cx, 8);
    let mut agent = Agent::start(&cx).unwrap().unwrap();
    for deleted in [0, 0, 1] {
        lock(&world).tick();
        round(&world, &cx, &mut agent).unwrap();
        let retention = Retention { keep_ms: 30 * DAY_MS, since_ms: u64::MAX, ..Retention::NONE };
        assert_eq!(model::prune_with(&cx, retention).unwrap().deleted_objects, deleted);
        lock(&world).now_ms += 20 * DAY_MS;
    }
}

#[test]
fn state_of_a_snapshot_outlasts_the_retention_time() {
    let deleted_objects = |has_snapshot: bool| {
        let world = world_with("a");
        let process = Process::new(&world);
        let cx = process.context();
        work(&world, &cx, 2);
        let snapshot_head = State::read(&process).unwrap().head.filter(|_| has_snapshot);
        lock(&world).delete(FILE);
        work(&world, &cx, 8);

        let retention = Retention { snapshot_head, ..Retention::NONE };
        model::prune_with(&cx, retention).unwrap().deleted_objects
    };
    assert_eq!(deleted_objects(false), 1);
    assert_eq!(deleted_objects(true), 0);

    ACTIVE.set(Some(Mutant::PruneIgnoresSnapshots));
    let with_mutant = deleted_objects(true);
    ACTIVE.set(None);
    assert_eq!(with_mutant, 1);
}

#[test]
fn retry_that_a_wrong_clock_has_dated_is_due() {
    let world = world_with("a");
    let process = Process::new(&world);
    let mut cx = process.context();
    cx.policy.retry_file_ms = 3_600_000;
    cx.skew_ms.store(YEAR_MS, Ordering::Relaxed);
    lock(&world).change(FILE).is_unreadable = true;
    work(&world, &cx, 3);
    lock(&world).change(FILE).is_unreadable = false;
    work(&world, &cx, 3);
    assert_eq!(cx.report().counters.copied_files, 0);
    cx.skew_ms.store(0, Ordering::Relaxed);
    work(&world, &cx, 3);
    assert_eq!(cx.report().counters.copied_files, 1);
}

#[test]
fn time_counts_while_a_full_target_takes_no_catalog() {
    for has_room_again in [false, true] {
        let world = world_with("a");
        let process = Process::new(&world);
        let cx = process.context();
        work(&world, &cx, 2);
        lock(&world).delete(FILE);
        work(&world, &cx, 8);
        lock(&world).is_target_full = true;
        let retention = Retention { keep_ms: 30 * DAY_MS, since_ms: u64::MAX, ..Retention::NONE };
        let deleted = || {
            drop(model::prune_with(&cx, retention));
            !lock(&world).objects.keys().any(|name| name.starts_with("data"))
        };
        // Each of two agents runs for 20 days.
        for _ in 0..2 {
            assert!(!deleted());
            let mut agent = Agent::start(&cx).unwrap().unwrap();
            for days in [0, 10, 10] {
                lock(&world).now_ms += days * DAY_MS;
                round(&world, &cx, &mut agent).unwrap();
            }
        }
        if has_room_again {
            lock(&world).is_target_full = false;
            work(&world, &cx, 2);
        }
        assert!(deleted());
    }
}
