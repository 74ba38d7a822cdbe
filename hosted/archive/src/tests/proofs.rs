//! Faults that nothing has reported before a release, and the records of bad objects.

use super::model::{self, Block, Process, World, flipped, planned, rebuilt, round};
use super::refusals::copied;
use super::stories::{FILE, corrupt, object, work, world_with};
use crate::agent::Agent;
use crate::mutant::{ACTIVE, Mutant};
use crate::parallel::lock;
use crate::record::{BAD, RETRY};
use crate::state::State;
use crate::store::Store;
use crate::verify::verify;
use crate::volume::{ROOT, Volume};
use crate::{catalog, doubt, history, rebuild};
use indicatif::ProgressBar;
use std::sync::Mutex;

/// Releases a copied file after a fault. Returns the violations, and whether it has online data.
fn release_after(mutant: Option<Mutant>, fault: impl Fn(&Mutex<World>)) -> (usize, bool) {
    let world = world_with("ab cd");
    lock(&world).cache = Some(Default::default());
    let process = Process::new(&world);
    drop(copied(&process));
    fault(&world);
    ACTIVE.set(mutant);
    work(&world, &process.context(), 3);
    ACTIVE.set(None);
    let is_online = process.stat(FILE).unwrap().online_blocks > 0;
    assert_eq!(process.index(BAD, (0, 0)).unwrap().len(), usize::from(is_online));
    let violations = lock(&world).violations.len();
    (violations, is_online)
}

#[test]
fn copy_that_is_corrupt_behind_a_cache_is_rewritten_before_the_release() {
    let fault = |world: &Mutex<World>| corrupt(world, &object(world, ".12288"));
    assert_eq!(release_after(None, fault), (0, false));
    assert_eq!(release_after(Some(Mutant::ProofFromCache), fault), (1, false));
    assert_eq!(release_after(Some(Mutant::ReleaseUnread), fault), (1, false));
}

#[test]
fn file_with_other_bytes_under_its_version_stays_online() {
    for second in [Block::Online, Block::Offline] {
        let fault = |world: &Mutex<World>| {
            let mut world = lock(world);
            let inode = world.change(FILE);
            (inode.content, inode.blocks[1]) = (flipped(&inode.content), second);
        };
        assert_eq!(release_after(None, fault), (0, true));
        assert_eq!(release_after(Some(Mutant::VersionProvesContent), fault), (1, false));
    }
    let fill_hole = |world: &Mutex<World>| lock(world).change(FILE).blocks[2] = Block::Online;
    assert_eq!(release_after(None, fill_hole), (0, true));
}

#[test]
fn good_replica_does_not_clear_a_bad_copy() {
    let world = world_with("a");
    let process = Process::new(&world);
    let (cx, hidden) = (process.context(), ProgressBar::hidden());
    work(&world, &cx, 2);
    // Each call changes between the target and its replica.
    let name = object(&world, ".0");
    let switch = || corrupt(&world, &name);
    for bad in [1, 0] {
        switch();
        assert_eq!(verify(&cx, false, &hidden).unwrap().bad.len(), bad);
        assert_eq!(process.index(BAD, (0, 0)).unwrap().len(), 1);
    }
    let marks_after_recheck = || {
        work(&world, &cx, 2);
        assert_eq!(process.index(RETRY, (0, 0)).unwrap(), []);
        process.index(BAD, (0, 0)).unwrap().len()
    };
    switch();
    assert_eq!(marks_after_recheck(), 1);
    // Now the agent's own target is good.
    switch();
    verify(&cx, false, &hidden).unwrap();
    assert_eq!(marks_after_recheck(), 0);
}

/// Whether a running agent replaces a corrupt base after a command has met it.
fn is_replaced(is_pruned: bool) -> bool {
    let world = world_with("a");
    let (process, other) = (Process::new(&world), Process::new(&world));
    let mut cx = copied(&process);
    cx.policy.sweep_ms = u64::MAX;
    let mut agent = Agent::start(&cx).unwrap().unwrap();
    let mut pass = || {
        for _ in 0..4 {
            lock(&world).tick();
            round(&world, &cx, &mut agent).unwrap();
        }
    };
    pass();
    corrupt(&world, &State::read(&other).unwrap().base.unwrap().object());
    if is_pruned {
        model::prune(&other.context(), 0).unwrap_err();
        doubt::record_catalogs(&other, &other).unwrap();
    } else {
        verify(&other.context(), true, &ProgressBar::hidden()).unwrap();
    }
    pass();
    assert_eq!(doubt::bad_catalog(&other, &State::read(&other).unwrap()), Ok(None));
    rebuilt(&world).is_ok()
}

#[test]
fn bad_catalog_is_replaced_whichever_command_meets_it() {
    assert!(is_replaced(true) && is_replaced(false));
    ACTIVE.set(Some(Mutant::BadCatalogUnrecorded));
    assert!(!is_replaced(false));
    ACTIVE.set(None);
}

#[test]
fn skipped_catalog_costs_only_the_files_that_no_other_has() {
    let world = World::new();
    let process = Process::new(&world);
    let mut cx = process.context();
    cx.policy.sweep_ms = u64::MAX;
    for ino in FILE..FILE + 4 {
        lock(&world).write(ino, "a");
        lock(&world).link(ino, ROOT, &ino.to_string());
        work(&world, &cx, 2);
    }
    for (name, _) in catalog::list(&process).unwrap() {
        let own = catalog::Catalog::read(&process, name).unwrap().entries;
        corrupt(&world, &name.object());
        assert!(rebuilt(&world).is_err());
        let store = Process::new(&world);
        store.bad_catalogs().skip();
        let found = planned(&store, &history::current(&store).unwrap().unwrap()).unwrap();
        assert!((FILE..FILE + 4).all(|ino| found.iter().chain(&own).any(|it| it.ino == ino)));
        assert!(store.bad_catalogs().met().into_keys().eq([name]));
        corrupt(&world, &name.object());
    }
}

#[test]
fn previous_chain_stands_in_for_a_skipped_sweep() {
    let world = world_with("a");
    let process = Process::new(&world);
    work(&world, &process.context(), 9);
    let state = State::read(&process).unwrap();
    let mut cx = process.context();
    cx.policy.sweep_ms = u64::MAX;
    let names = catalog::list(&process).unwrap();
    lock(&world).mkdir(FILE + 1, ROOT, "later");
    work(&world, &cx, 2);
    let chain = names.iter().filter(|(name, _)| Some(*name) >= state.base);
    chain.for_each(|(name, _)| corrupt(&world, &name.object()));
    process.bad_catalogs().skip();
    let found = planned(&process, &history::current(&process).unwrap().unwrap()).unwrap();
    assert!(found.iter().map(|it| it.ino).eq([FILE + 1, FILE]));
}

#[test]
fn copies_of_a_skipped_head_outlast_its_deletion() {
    let world = world_with("a");
    let process = Process::new(&world);
    work(&world, &process.context(), 2);
    let good = history::current(&process).unwrap().unwrap();
    lock(&world).write(FILE, "b");
    work(&world, &process.context(), 2);
    let names = catalog::list(&process).unwrap().into_iter().filter(|it| it.0 > good.name);
    let bad: Vec<String> = names.map(|(name, _)| name.object()).collect();
    bad.iter().for_each(|name| corrupt(&world, name));
    let mut new = World::new().into_inner().unwrap();
    (new.identity, new.fsid, new.objects) = (1, 1, lock(&world).objects.clone());
    *lock(&world) = new;
    rebuild::take_over(&process, &process, &good, false).unwrap();
    lock(&world).objects.retain(|name, _| !bad.contains(name));
    let process = Process::new(&world);
    work(&world, &process.context(), 8);
    assert_eq!(model::prune(&process.context(), u64::MAX).unwrap().deleted_objects, 0);
}
