//! What `prune` keeps and what a rebuild gives in rare cases, on the model.

use super::model::{self, LOCK_INO, Process, World, rebuilt};
use super::stories::{FILE, corrupt, work, world_with};
use crate::adoption::{adopt, begin_again};
use crate::agent::Agent;
use crate::catalog::{self, Catalog, Entry};
use crate::copy::copy;
use crate::history::Horizon;
use crate::ledger::Retention;
use crate::mutant::{ACTIVE, Mutant};
use crate::names::DATA;
use crate::parallel::lock;
use crate::prune::{Request, prune};
use crate::record::{ACCESS_ACL, CAPABILITY, RESTORING};
use crate::release::release;
use crate::state::{self, SYNC_REQUEST, State};
use crate::verify::verify;
use crate::volume::{ROOT, Volume};
use bytes::Bytes;
use indicatif::ProgressBar;
use std::sync::Mutex;

fn data_objects(world: &Mutex<World>) -> usize {
    lock(world).objects.keys().filter(|name| name.starts_with(DATA)).count()
}

/// The rebuilt file of user 7 and mode 640, after its content and rights have changed uncopied.
fn rebuilt_after_change(uid: u32, mode: u32) -> Entry {
    let world = world_with("a");
    let process = Process::new(&world);
    let mut cx = process.context();
    let change = |uid, mode| {
        let mut world = lock(&world);
        let stat = &mut world.change(FILE).stat;
        (stat.uid, stat.mode) = (uid, 0o100_000 | mode);
    };
    change(7, 0o640);
    work(&world, &cx, 2);
    cx.policy.settle_ms = 1_000_000;
    cx.policy.high = 100;
    cx.is_pressed.store(false, std::sync::atomic::Ordering::Relaxed);
    lock(&world).write(FILE, "b");
    change(uid, mode);
    lock(&world).change(FILE).xattrs.insert(CAPABILITY.into(), Bytes::new());
    work(&world, &cx, 2);
    let file = rebuilt(&world).unwrap().remove(&FILE).unwrap();
    assert!(file.outdated);
    file
}

#[test]
fn old_content_gets_no_newer_rights() {
    for (now, wanted) in [((7, 0o640), 0o600), ((7, 0o644), 0o600), ((0, 0o4755), 0o600)] {
        let file = rebuilt_after_change(now.0, now.1);
        assert_eq!((file.uid, file.mode & 0o7777, file.xattrs), (7, wanted, Vec::new()));
    }
}

#[test]
fn old_content_gets_new_rights_caught() {
    ACTIVE.set(Some(Mutant::OldContentGetsNewRights));
    let file = rebuilt_after_change(0, 0o4755);
    ACTIVE.set(None);
    assert_eq!((file.uid, file.mode & 0o7777), (0, 0o4755));
}

/// The rebuilt mode of a file that gets mode 600 before a sync, and is released during it.
fn mode_after_release_during_sync() -> u32 {
    let world = world_with("a");
    let process = Process::new(&world);
    let (mut idle, mut cx) = (process.context(), process.context());
    (idle.policy.high, cx.policy.sweep_ms) = (100, u64::MAX);
    work(&world, &idle, 4);
    let mut agent = Agent::start(&cx).unwrap().unwrap();
    let mut step = || {
        let now_ms = lock(&world).now_ms;
        agent.follow(now_ms).unwrap();
        while let Some(job) = agent.take_job() {
            agent.finish(now_ms, job, copy(&cx, job)).unwrap();
        }
        while agent.catalog(now_ms).unwrap() {}
        lock(&world).tick();
    };
    (0..3).for_each(|_| step());
    lock(&world).change(FILE).stat.mode = 0o100_600;
    let barrier = state::barrier(&process).unwrap();
    state::write(&process, SYNC_REQUEST, &barrier).unwrap();
    step();
    let now_ms = lock(&world).now_ms;
    release(&cx, now_ms).unwrap();
    process.sync().unwrap();
    step();
    assert!(lock(&world).offline(FILE).is_some());
    assert!(State::read(&process).unwrap().synced >= barrier);
    rebuilt(&world).unwrap()[&FILE].mode & 0o7777
}

#[test]
fn sync_covers_a_file_that_the_agent_moves_in_the_feed() {
    assert_eq!(mode_after_release_during_sync(), 0o600);
}

#[test]
fn busy_inodes_missed_caught() {
    ACTIVE.set(Some(Mutant::BusyInodesMissed));
    let mode = mode_after_release_during_sync();
    ACTIVE.set(None);
    assert_eq!(mode, 0o644);
}

#[test]
fn files_with_too_many_attributes_hold_up_nothing_and_keep_their_acls() {
    let world = world_with("a");
    let process = Process::new(&world);
    let cx = process.context();
    let odd = FILE + 1..FILE + 103;
    for ino in odd.clone() {
        let mut world = lock(&world);
        world.write(ino, "");
        world.link(ino, ROOT, &ino.to_string());
        // Too many names for a listing, or too many bytes for a line.
        let (names, value) = if ino == odd.start { (17, 1 << 16) } else { (270, 0) };
        let xattrs = &mut world.change(ino).xattrs;
        xattrs.extend((0..names).map(|n| (format!("user.{n:0250}"), vec![0; value].into())));
        xattrs.insert(ACCESS_ACL.into(), "acl".into());
    }
    work(&world, &cx, 3);
    assert_eq!(lock(&world).offline(FILE), Some(0));
    let files = rebuilt(&world).unwrap();
    assert!(odd.into_iter().all(|ino| files[&ino].incomplete && files[&ino].xattrs.len() == 1));
}

/// The catalogs that named a deleted file are lost, so nothing proves its deletion.
#[test]
fn copy_that_a_bad_catalog_may_have_named_stays_until_it_is_discarded() {
    for is_missing in [false, true] {
        let world = world_with("a");
        let process = Process::new(&world);
        let cx = process.context();
        work(&world, &cx, 2);
        lock(&world).delete(FILE);
        work(&world, &cx, 2);
        let naming = catalog::list(&process).unwrap();
        work(&world, &cx, 8);
        for name in naming.iter().map(|(name, _)| name.object()) {
            if is_missing {
                drop(lock(&world).objects.remove(&name));
            } else {
                corrupt(&world, &name);
            }
        }
        for _ in 0..2 {
            assert_eq!(model::prune(&cx, u64::MAX).unwrap().lost_files, 1);
        }
        assert_eq!(data_objects(&world), 1);
        let request = Request { retention: Retention::NONE, dry_run: false, discards_lost: true };
        prune(&cx, request, &ProgressBar::hidden()).unwrap();
        assert_eq!(data_objects(&world), 0);
    }
}

#[test]
fn full_target_can_be_pruned() {
    let world = world_with("a");
    let process = Process::new(&world);
    let cx = process.context();
    work(&world, &cx, 2);
    lock(&world).delete(FILE);
    work(&world, &cx, 8);
    lock(&world).is_target_full = true;
    // The model stays full, so the catalogs must stay too.
    let catalogs = catalog::list(&process).unwrap();
    assert!(model::prune(&cx, u64::MAX).is_err());
    let first = Catalog::read(&process, catalogs[0].0).unwrap().header;
    assert!(Horizon::known(&process, &process).unwrap().check(&first).is_err());
    assert_eq!((data_objects(&world), catalog::list(&process).unwrap()), (0, catalogs));
}

#[test]
fn copy_of_a_deleted_file_stays_while_the_file_is_open() {
    let world = world_with("a");
    let process = Process::new(&world);
    let cx = process.context();
    work(&world, &cx, 2);
    let base = State::read(&process).unwrap().base;
    lock(&world).set_links(FILE, Vec::new());
    work(&world, &cx, 8);
    assert!(State::read(&process).unwrap().base > base && rebuilt(&world).unwrap().is_empty());
    assert_eq!(model::prune(&cx, u64::MAX).unwrap().kept_objects, 1);
    lock(&world).delete(FILE);
    work(&world, &cx, 2);
    let pruned = model::prune(&cx, u64::MAX).unwrap();
    assert_eq!((pruned.kept_objects, pruned.lost_files), (0, 0));
}

#[test]
fn empty_target_gets_a_new_archive_only_on_request() {
    let world = world_with("a");
    let process = Process::new(&world);
    let mut cx = process.context();
    cx.policy.high = 100;
    work(&world, &cx, 2);
    assert!(begin_again(&process, &process).is_err());
    lock(&world).objects.clear();
    lock(&world).change(LOCK_INO).xattrs.clear();
    assert!(Agent::start(&cx).is_err() && lock(&world).objects.is_empty());
    begin_again(&process, &process).unwrap();
    work(&world, &cx, 2);
    assert!(state::unverified(&process).unwrap().is_some());
    assert!(verify(&cx, false, &ProgressBar::hidden()).unwrap().bad[0].repaired);
    assert_eq!(state::unverified(&process), Ok(None));
    cx.policy.high = 0;
    work(&world, &cx, 2);
    assert_eq!(lock(&world).offline(FILE), Some(0));
    assert_eq!(data_objects(&world), 1);
    assert_eq!(lock(&world).violations, [""; 0]);
}

#[test]
fn old_replica_of_the_target_must_be_verified() {
    let world = world_with("a");
    let process = Process::new(&world);
    let cx = process.context();
    work(&world, &cx, 2);
    let replica = lock(&world).objects.clone();
    lock(&world).write(FILE, "b");
    work(&world, &cx, 2);
    assert_eq!(state::unverified(&process), Ok(None));
    lock(&world).objects = replica;
    Agent::start(&cx).unwrap();
    assert!(state::unverified(&process).unwrap().is_some());
}

#[test]
fn volume_can_return_to_the_archive_that_it_has_given_up() {
    let world = world_with("a");
    let process = Process::new(&world);
    let cx = process.context();
    work(&world, &cx, 2);
    let old = std::mem::take(&mut lock(&world).objects);
    begin_again(&process, &process).unwrap();
    work(&world, &cx, 2);
    lock(&world).objects = old;
    assert!(Agent::start(&cx).is_err());
    adopt(&process, &process).unwrap();
    work(&world, &cx, 2);
    assert!(verify(&cx, false, &ProgressBar::hidden()).unwrap().bad.is_empty());
    assert!(rebuilt(&world).unwrap()[&FILE].copy.is_some());
}

/// The objects that are left of a lost file, after the remains of its restore are deleted.
fn objects_after_unfinished_restore() -> usize {
    let world = world_with("a");
    let process = Process::new(&world);
    let cx = process.context();
    work(&world, &cx, 2);
    let mut restored = (*lock(&world).inodes.remove(&FILE).unwrap()).clone();
    adopt(&process, &process).unwrap();
    work(&world, &cx, 4);
    restored.xattrs.insert(RESTORING.into(), Bytes::new());
    *lock(&world).change(FILE + 1) = restored;
    lock(&world).link(FILE + 1, ROOT, "restoring");
    work(&world, &cx, 4);
    lock(&world).delete(FILE + 1);
    work(&world, &cx, 8);
    model::prune(&cx, u64::MAX).unwrap();
    data_objects(&world)
}

#[test]
fn lost_file_stays_lost_until_its_restore_has_ended() {
    assert_eq!(objects_after_unfinished_restore(), 1);
}

#[test]
fn unfinished_restore_retires_caught() {
    ACTIVE.set(Some(Mutant::UnfinishedRestoreRetires));
    let objects = objects_after_unfinished_restore();
    ACTIVE.set(None);
    assert_eq!(objects, 0);
}
