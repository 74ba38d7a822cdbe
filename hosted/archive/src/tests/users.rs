//! What one user can cost the agent or gain from it, on the model.

use super::model::{Process, World, rebuilt, round};
use super::stories::{FILE, work, world_with};
use crate::adoption::adopt;
use crate::agent::Agent;
use crate::context::Context;
use crate::copy::{Job, copy};
use crate::names::{self, CATALOGS};
use crate::parallel::lock;
use crate::record::Record;
use crate::restore::selection::Selection;
use crate::state::{self, SYNC_REQUEST, State};
use crate::volume::{Ino, ROOT};
use std::sync::Mutex;
use std::sync::atomic::Ordering;

/// The bytes of all catalogs after 30 files are created below nested directories, each of which
/// has this many attributes of 1,000 bytes.
fn catalog_bytes(levels: Ino, attributes: usize) -> usize {
    let world = World::new();
    let process = Process::new(&world);
    let mut cx = process.context();
    cx.policy.sweep_ms = u64::MAX;
    let mut users = lock(&world);
    // The feed has the deepest first.
    let dirs = (100..100 + levels).rev();
    for (dir, parent) in dirs.clone().zip([ROOT].into_iter().chain(dirs)) {
        users.mkdir(dir, parent, "dir");
        let xattrs = (0..attributes).map(|n| (format!("user.{n}"), vec![b'x'; 1000].into()));
        users.change(dir).xattrs.extend(xattrs);
    }
    for ino in 1000..1030 {
        users.write(ino, "");
        users.link(ino, 100, &ino.to_string());
    }
    drop(users);
    work(&world, &cx, 3);
    assert_eq!(rebuilt(&world).unwrap().len() as u64, levels + 30);
    let world = lock(&world);
    world.objects.iter().filter(|it| it.0.starts_with(CATALOGS)).map(|it| it.1.0.len()).sum()
}

#[test]
fn heavy_directories_are_not_repeated_for_each_file() {
    let bytes_max = 4 * 3 * 10_000;
    assert!(catalog_bytes(3, 10) < bytes_max);
}

#[test]
fn line_has_only_some_of_very_many_names() {
    let world = world_with("a");
    let names = (0..20_000).map(|n| (ROOT, format!("{n:0255}").into_bytes()));
    lock(&world).change(FILE).links.extend(names);
    let process = Process::new(&world);
    let mut cx = process.context();
    cx.policy.high = 100;
    work(&world, &cx, 1);
    let file = rebuilt(&world).unwrap().remove(&FILE).unwrap();
    assert!(file.incomplete && (15_000..16_000).contains(&file.links.len()));
}

#[test]
fn old_content_goes_to_its_last_owner() {
    // Version 0.2 has recorded no owner.
    for has_recorded_owner in [true, false] {
        let world = world_with("a");
        let process = Process::new(&world);
        let mut cx = process.context();
        cx.policy.high = 100;
        lock(&world).change(FILE).stat.uid = 7;
        work(&world, &cx, 2);
        let mut record = Record::read(&process, FILE, 1).unwrap().unwrap();
        record.access = record.access.filter(|_| has_recorded_owner);
        lock(&world).change(FILE).xattrs.insert(Record::attribute(1), names::json(&record).into());
        lock(&world).change(FILE).stat.uid = 8;
        work(&world, &cx, 2);
        cx.policy.settle_ms = 1_000_000;
        lock(&world).write(FILE, "b");
        lock(&world).change(FILE).stat.uid = 9;
        // Also after sweeps, and under another agent.
        (0..2).for_each(|_| work(&world, &cx, 5));
        let file = rebuilt(&world).unwrap().remove(&FILE).unwrap();
        assert_eq!((file.outdated, file.uid, file.mode & 0o7777), (true, 8, 0o600));
    }
}

/// Syncs with an agent whose copies end a second after they begin, while users act.
fn sync_slowly(world: &Mutex<World>, cx: &Context<'_>, agent: &mut Agent<'_>, act: fn(&mut World)) {
    let barrier = state::barrier(cx.volume).unwrap();
    state::write(cx.volume, SYNC_REQUEST, &barrier).unwrap();
    let mut running = Vec::<Job>::new();
    for _ in 0..12 {
        act(&mut lock(world));
        lock(world).tick();
        let now_ms = lock(world).now_ms;
        agent.follow(now_ms).unwrap();
        running.drain(..).for_each(|job| agent.finish(now_ms, job, copy(cx, job)).unwrap());
        running.extend(std::iter::from_fn(|| agent.take_job()));
        while agent.catalog(now_ms).unwrap() {}
        if State::read(cx.volume).unwrap().synced >= barrier {
            return;
        }
    }
    panic!("the sync does not end");
}

#[test]
fn sync_ends_beside_a_file_that_is_written_again_and_again() {
    let world = world_with("a");
    let process = Process::new(&world);
    let cx = process.context();
    let mut agent = Agent::start(&cx).unwrap().unwrap();
    sync_slowly(&world, &cx, &mut agent, |world| world.write(FILE, "b"));
}

#[test]
fn sync_hastens_no_copy_of_what_is_written_after_it() {
    let world = world_with("a");
    let process = Process::new(&world);
    let mut cx = process.context();
    (cx.policy.high, cx.policy.settle_ms) = (100, 1_000_000);
    let mut agent = Agent::start(&cx).unwrap().unwrap();
    sync_slowly(&world, &cx, &mut agent, |world| {
        // The first transaction is that of the request.
        world.tick();
        world.write(FILE + 1, "b");
        world.link(FILE + 1, ROOT, "busy");
    });
    assert_eq!(cx.report().counters.copied_files, 1);
}

#[test]
fn sync_waits_for_a_file_that_gets_its_name_behind_many_changes() {
    let world = World::new();
    let process = Process::new(&world);
    let mut cx = process.context();
    (cx.policy.high, cx.policy.sweep_ms) = (100, u64::MAX);
    let mut agent = Agent::start(&cx).unwrap().unwrap();
    lock(&world).write(100, "a");
    for _ in 0..3 {
        lock(&world).tick();
        round(&world, &cx, &mut agent).unwrap();
    }
    (10..30).for_each(|ino| lock(&world).mkdir(ino, ROOT, &ino.to_string()));
    lock(&world).link(100, 29, "file");
    sync_slowly(&world, &cx, &mut agent, |_| {});
    assert!(rebuilt(&world).unwrap()[&100].copy.is_some());
}

#[test]
fn job_that_ran_before_its_file_got_a_name_is_repeated() {
    let world = World::new();
    let process = Process::new(&world);
    let cx = process.context();
    let mut agent = Agent::start(&cx).unwrap().unwrap();
    lock(&world).write(FILE, "a");
    lock(&world).tick();
    agent.follow(0).unwrap();
    let job = agent.take_job().unwrap();
    assert_eq!(copy(&cx, job), Ok(false));
    lock(&world).link(FILE, ROOT, "file");
    lock(&world).tick();
    while agent.catalog(0).unwrap() {}
    agent.finish(0, job, Ok(false)).unwrap();
    assert_eq!(copy(&cx, agent.take_job().unwrap()), Ok(true));
}

#[test]
fn adoption_succeeds_beside_an_agent_that_is_starting() {
    let world = world_with("a");
    work(&world, &Process::new(&world).context(), 2);
    for at in 0.. {
        let world = Mutex::new(lock(&world).clone());
        let before = |process: &Process<'_>, call| {
            if call == at {
                Agent::start(&Process::new(process.world).context()).unwrap();
            }
        };
        let process = Process { before: &before, ..Process::new(&world) };
        assert_eq!(adopt(&process, &process), Ok(()), "at call {at}");
        if process.calls.load(Ordering::Relaxed) <= at {
            break;
        }
    }
}

#[test]
fn lost_file_below_a_heavy_directory_keeps_its_path() {
    for is_pruned in [false, true] {
        let world = World::new();
        let process = Process::new(&world);
        let mut cx = process.context();
        cx.policy.sweep_ms = u64::MAX;
        for (ino, parent, name) in [(20, ROOT, "alice"), (21, 20, "heavy"), (22, 21, "bob")] {
            lock(&world).mkdir(ino, parent, name);
        }
        lock(&world).change(21).xattrs.insert("user.a".into(), vec![b'x'; 6000].into());
        let mut agent = Agent::start(&cx).unwrap().unwrap();
        let mut run = || {
            for _ in 0..4 {
                lock(&world).tick();
                round(&world, &cx, &mut agent).unwrap();
            }
        };
        run();
        let old = lock(&world).objects.clone();
        lock(&world).write(FILE, "a");
        lock(&world).link(FILE, 22, "keys");
        run();
        lock(&world).inodes.remove(&FILE);
        lock(&world).identity += 1;
        adopt(&process, &process).unwrap();
        work(&world, &cx, 6);
        let is_gone = |name: &String| name.starts_with(CATALOGS) && old.contains_key(name);
        lock(&world).objects.retain(|name, _| !is_pruned || !is_gone(name));
        let lost = Selection::of_lost(&cx, &indicatif::ProgressBar::hidden()).unwrap().unwrap();
        let top = if is_pruned { "inode-21" } else { "alice/heavy" };
        assert_eq!(lost.paths()(&lost.files[0]), format!("lost/{top}/bob/keys"));
    }
}
