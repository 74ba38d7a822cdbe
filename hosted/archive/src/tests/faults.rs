//! One workload, with a fault before each of the agent's calls in turn.
//!
//! The gate tries a sample of the calls. With `OUTRIDER_TRIALS` set, as at night, it tries all.

use super::model::{self, Process, World, check_released, rebuilt, round};
use crate::agent::Agent;
use crate::mutant::{ACTIVE, Mutant};
use crate::parallel::lock;
use crate::release::release;
use crate::verify::verify;
use crate::volume::ROOT;
use indicatif::ProgressBar;
use std::sync::Mutex;
use std::sync::atomic::Ordering;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    PowerCut,
    /// The agent pauses while another takes over, and then goes on.
    Successor,
    Overwrite,
    /// By the agent's own thread for that, or by a deposed agent.
    Release,
    /// With no retention time.
    Prune,
    /// Until the next second. Its puts land afterwards.
    Outage,
    CorruptPut,
}

const DIR: u64 = 10;
/// Its attributes change all the time, so the metadata feed never has it.
const BUSY: u64 = 11;
const SPARSE: u64 = 12;
const LATE: u64 = 13;
const UNLINKED: u64 = 14;

/// What users do in each second.
const WORKLOAD: [fn(&mut World); 6] = [
    |world| {
        world.mkdir(DIR, ROOT, "dir");
        for (ino, name, shape) in [(BUSY, "a", "a"), (SPARSE, "b", " bc d"), (UNLINKED, "u", "u")] {
            world.write(ino, shape);
            world.link(ino, DIR, name);
        }
        world.write(LATE, "t");
    },
    |world| world.link(LATE, ROOT, "was without a name"),
    |world| world.waiters.extend(world.offline(SPARSE).map(|at| (SPARSE, at))),
    |world| world.set_links(UNLINKED, Vec::new()),
    |world| {
        world.write(SPARSE, "efg");
        world.link(DIR, ROOT, "renamed");
    },
    |_| {},
];
/// Quiet seconds after the workload.
const REST: usize = 3;

fn inject(fault: Fault, process: &Process<'_>) {
    let (world, other) = (process.world, Process::new(process.world));
    match fault {
        Fault::Kill | Fault::PowerCut => {
            process.is_dead.store(true, Ordering::Relaxed);
            if fault == Fault::PowerCut {
                lock(world).lose_power();
            }
        }
        Fault::Successor => {
            let cx = other.context();
            let mut agent = Agent::start(&cx).unwrap().unwrap();
            for shape in ["s", "v"] {
                lock(world).write(BUSY, shape);
                lock(world).tick();
                round(world, &cx, &mut agent).unwrap();
            }
        }
        Fault::Overwrite => [BUSY, SPARSE].into_iter().for_each(|ino| lock(world).write(ino, "xy")),
        Fault::Release => release(&other.context(), 0).map(drop).unwrap(),
        // It is refused while there is no archive.
        Fault::Prune => drop(model::prune(&other.context(), u64::MAX)),
        Fault::Outage => lock(world).is_target_down = true,
        Fault::CorruptPut => lock(world).corrupts_next_put = true,
    }
}

/// Runs the workload with a fault before a call. Returns the workload's calls, or a violation.
fn run(fault: Fault, at: usize) -> Result<usize, String> {
    let world = &World::new();
    let before = |process: &Process<'_>, call| {
        assert!(call < 20_000, "{fault:?} at call {at}: the agent does not end");
        if call == at {
            inject(fault, process);
        }
    };
    let process = Process { before: &before, ..Process::new(world) };
    let (mut second, mut end, mut calls) = (0, WORKLOAD.len() + REST, 0);
    while second < end {
        process.is_dead.store(false, Ordering::Relaxed);
        lock(world).is_target_down = false;
        let cx = process.context();
        let Ok(Some(mut agent)) = Agent::start(&cx) else { continue };
        while second < end {
            let mut users = lock(world);
            WORKLOAD.get(second).inspect(|act| act(&mut users));
            users.is_target_down = false;
            users.tick();
            users.change(BUSY);
            drop(users);
            let result = round(world, &cx, &mut agent);
            second += 1;
            if second == WORKLOAD.len() {
                calls = process.calls.load(Ordering::Relaxed);
            }
            if result.is_err() {
                end = end.max(second + REST);
                break;
            }
        }
    }
    check_end(world).map(|()| calls).map_err(|what| format!("{fault:?} at call {at}: {what}"))
}

/// All is archived and released, survives a prune, and comes back.
fn check_end(world: &Mutex<World>) -> Result<(), String> {
    let process = Process::new(world);
    let (cx, hidden) = (process.context(), ProgressBar::hidden());
    model::prune(&cx, u64::MAX).map_err(|error| error.to_string())?;
    check_released(world);
    if let Some(violation) = lock(world).violations.first() {
        return Err(violation.clone());
    }
    let entries = rebuilt(world).map_err(|error| error.to_string())?;
    for ino in [DIR, BUSY, SPARSE, LATE] {
        let world = lock(world);
        let links = entries.get(&ino).map(|entry| (entry.links[0].0, entry.links[0].1.0.clone()));
        if links.as_ref() != world.inodes[&ino].links.first() {
            return Err(format!("inode {ino} would be rebuilt at {links:?}"));
        }
        if ino != DIR && world.offline(ino).is_none() {
            return Err(format!("inode {ino} was never released"));
        }
    }
    if let Some(bad) = verify(&cx, true, &hidden).map_err(|error| error.to_string())?.bad.first() {
        return Err(format!("{bad:?}"));
    }
    let inos = [BUSY, SPARSE, LATE, UNLINKED];
    let mut readers = lock(world);
    readers.waiters = inos.iter().filter_map(|ino| Some((*ino, readers.offline(*ino)?))).collect();
    drop(readers);
    model::stage(world, &cx).map_err(|error| error.to_string())?;
    let world = lock(world);
    match inos.iter().all(|ino| world.offline(*ino).is_none()) && world.violations.is_empty() {
        true => Ok(()),
        false => Err(format!("not staged: {:?} {:?}", world.refused, world.violations)),
    }
}

fn explore(fault: Fault, step: usize) -> Result<(), String> {
    let calls = run(fault, usize::MAX)?;
    assert!(calls > 300, "{calls} calls");
    let step = if std::env::var_os("OUTRIDER_TRIALS").is_some() { 1 } else { step };
    (0..calls).step_by(step).try_for_each(|at| run(fault, at).map(drop))
}

#[test]
fn agent_is_killed_at_each_call() {
    explore(Fault::Kill, 5).unwrap();
    explore(Fault::PowerCut, 13).unwrap();
}

#[test]
fn deposed_agent_does_no_harm() {
    explore(Fault::Successor, 17).unwrap();
}

#[test]
fn writes_releases_and_prunes_race_the_agent() {
    explore(Fault::Release, 19).unwrap();
    explore(Fault::Overwrite, 19).unwrap();
    explore(Fault::Prune, 23).unwrap();
}

#[test]
fn target_fails_at_each_call() {
    explore(Fault::Outage, 29).unwrap();
    explore(Fault::CorruptPut, 101).unwrap();
}

fn caught(mutant: Mutant, fault: Fault, violation: &str) {
    ACTIVE.set(Some(mutant));
    let found = explore(fault, 3).unwrap_err();
    ACTIVE.set(None);
    assert!(found.contains(violation), "{found}");
}

#[test]
fn release_before_catalog_caught() {
    caught(Mutant::ReleaseBeforeCatalog, Fault::Release, "no catalog has the released inode");
}

#[test]
fn copy_unverified_caught() {
    caught(Mutant::CopyUnverified, Fault::CorruptPut, "has a bad object");
}

#[test]
fn prune_live_caught() {
    caught(Mutant::PruneLive, Fault::Prune, "is missing");
}

#[test]
fn deposed_agent_commits_caught() {
    caught(Mutant::DeposedAgentCommits, Fault::Successor, "no catalog has the released inode");
}
