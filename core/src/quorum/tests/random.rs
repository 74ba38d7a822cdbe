//! Random fault schedules. No acknowledged commit is lost or reported as lost, and a leader is
//! elected once the faults stop.

extern crate std;

use super::super::Exclusion;
use super::sim::{Counts, MS, Memory, PauseAfter, SECOND, Sim};
use crate::mutant::{Mutant, activate};
use crate::rng::Rng;
use crate::tests::trials;
use std::string::String;
use std::vec::Vec;

/// Time after the last fault within which a leader must listen, if at least one voter runs. It
/// covers the maximum backoff (4 s) or a start (1.25 s and a scan), then a failover (2 s) with the
/// claim delay of a voter that few mounts reach (1.25 s), and slow requests still in flight.
const LIVENESS_MS: u64 = 10_000;

struct Outcome {
    counts: Counts,
    violations: Vec<String>,
}

/// Injects one fault, more often than not into the leader.
pub(super) fn fault(sim: &mut Sim<'_>) {
    let mut node = sim.rng.below(sim.nodes.len() as u64) as usize;
    if let Some(leader) = sim.leader()
        && sim.rng.one_in(2)
    {
        node = leader;
    }
    if !sim.is_up(node) {
        sim.start(node);
        return;
    }
    // Pause lengths are log-uniform, from a scheduling delay to a minute.
    let scale = sim.rng.below(7);
    let pause = ((15 * MS) << (2 * scale)).min(60 * SECOND);
    let pause = sim.rng.within(pause / 2..=pause);
    let blind = !sim.clocks_count_pauses && sim.rng.one_in(2);
    let stalls_io = sim.rng.one_in(2);
    match sim.rng.below(12) {
        0 if sim.counts.crashes.is_multiple_of(2) => sim.crash(node),
        0 => sim.reboot(node),
        1 | 2 => sim.pause(node, pause, blind, stalls_io),
        3..=5 => sim.pause_after_write(node, PauseAfter::Any, pause, blind, stalls_io),
        6 => sim.slow(node, pause.min(5 * SECOND)),
        7 => {
            let one_in = sim.rng.within(1..=20);
            sim.fail_io(node, pause.min(5 * SECOND), one_in);
        }
        8 => sim.resign(node),
        9 => {
            let mounts = sim.rng.below(4) as u32;
            sim.reach(node, mounts);
        }
        10 => sim.stop(node),
        // All voters resign at once and compete in the next election.
        _ => (0..sim.nodes.len()).for_each(|node| sim.resign(node)),
    }
}

pub(super) fn is_over(sim: &Sim<'_>, node: usize) -> bool {
    let voter = sim.nodes[node].voter.as_ref();
    voter.is_some_and(|voter| {
        matches!(voter.role(), super::super::Role::Stopped) && voter.is_quiescent()
    })
}

fn schedule(seed: u64, mutant: Option<Mutant>) -> Outcome {
    activate(mutant);
    let mut memory = Memory::new(48);
    let mut draw = Rng::new(seed);
    let voters = [1, 2, 2, 3, 3, 3, 5, 7][draw.below(8) as usize];
    let mut sim = Sim::new(&mut memory, voters, seed);
    sim.latency_spikes = true;
    sim.confirms = true;
    sim.clocks_count_pauses = !draw.one_in(3);
    sim.commit_every_ms = [5, 20, 100, 400][draw.below(4) as usize];
    let every = [100, 400, 1000, 2500][draw.below(4) as usize] * MS;
    for node in 0..voters {
        if !draw.one_in(4) {
            sim.start(node);
        }
    }
    if draw.one_in(3) {
        sim.exclusion = Exclusion::Volume;
    }
    let end = sim.now + draw.within(4..=16) * SECOND;
    while sim.now < end && sim.violations.is_empty() {
        let next = sim.now + draw.below(2 * every);
        sim.run_until(next);
        for node in 0..voters {
            if is_over(&sim, node) {
                sim.crash(node);
            }
        }
        fault(&mut sim);
    }
    settle(&mut sim, &mut draw, seed);
    Outcome { counts: sim.counts.clone(), violations: sim.violations.clone() }
}

/// Ends all faults, ensures that at least one voter runs, and checks that a leader is elected in
/// time.
fn settle(sim: &mut Sim<'_>, draw: &mut Rng, seed: u64) {
    let voters = sim.nodes.len();
    let must_run = draw.below(voters as u64) as usize;
    for node in 0..voters {
        sim.nodes[node].clear_faults();
        if node == must_run || draw.one_in(2) {
            if !sim.is_up(node) || sim.nodes[node].is_leaving() {
                sim.crash(node);
                sim.start(node);
            }
        } else if sim.is_up(node) && draw.one_in(2) {
            sim.crash(node);
        }
    }
    let resumed = sim.nodes.iter().map(|node| node.resumes_at()).max().unwrap_or(0).max(sim.now);
    let up = sim.nodes[must_run].voter.is_some();
    sim.run_until(resumed);
    let late = sim.run_while(resumed + LIVENESS_MS * MS, |sim| sim.listening().is_none());
    if late && up {
        let roles: Vec<_> =
            sim.nodes.iter().map(|node| node.voter.as_ref().map(|voter| voter.role())).collect();
        sim.violations.push(std::format!("seed {seed}: no leader: {roles:?}"));
    }
    sim.counts.slowest_ms = (sim.now - resumed) / MS;
}

fn run(seeds: core::ops::Range<u64>) -> Counts {
    let mut counts = Counts::default();
    let schedules = seeds.end - seeds.start;
    for seed in seeds {
        let outcome = schedule(seed, None);
        assert!(outcome.violations.is_empty(), "seed {seed}: {:#?}", outcome.violations);
        counts.add(&outcome.counts);
    }
    std::println!("{schedules} schedules: {counts:#?}");
    counts
}

#[test]
fn random_schedules_lose_no_acknowledged_commit() {
    let schedules = u64::from(trials(500));
    let counts = run(0..schedules);
    // Check that the schedules exercised each kind of event.
    assert!(counts.elections > 2 * schedules && counts.answers > 50 * schedules);
    assert!(counts.crashes > schedules && counts.pauses > schedules);
    assert!(counts.blind_pauses > schedules / 2 && counts.io_errors > schedules);
    let rare = [counts.torn, counts.late_claims, counts.checks_denied];
    assert!(rare.iter().all(|count| *count > schedules / 20) && counts.late_roots > schedules / 80);
}

/// Returns the first violation found, starting at seed `from`.
fn first_violation(mutant: Mutant, from: u64) -> Option<(u64, String)> {
    (from..from + 4000).find_map(|seed| {
        let outcome = schedule(seed, Some(mutant));
        outcome.violations.into_iter().next().map(|what| (seed, what))
    })
}

/// Each search starts at a seed known to catch the mutant, and continues past it in case the
/// schedules have changed.
#[test]
fn each_mutant_is_caught_by_some_seed() {
    for (mutant, from) in [
        (Mutant::AnswerBeforeReread, 362),
        (Mutant::EvictByOwnClock, 0),
        (Mutant::LeaseFromCompletion, 12_661),
        (Mutant::ClaimWithoutScan, 155),
        (Mutant::ClaimWithoutLease, 11_602),
    ] {
        let caught = first_violation(mutant, from);
        std::println!("{mutant:?}: {caught:?}");
        let (seed, _) = caught.unwrap_or_else(|| panic!("{mutant:?} was not noticed"));
        assert_eq!(schedule(seed, None).violations, [""; 0], "seed {seed} without a mutant");
    }
}
