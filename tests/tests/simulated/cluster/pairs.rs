//! Every event meets every scenario, every other event and every released set of features.

use outrider_tests::scenario::events::pairs::{Factor, Pair, Pairs, pairs_of};
use outrider_tests::scenario::features::{self, RELEASED};
use outrider_tests::scenario::{ALL, Scenario, coherence};
use outrider_tests::sim::cluster::volume::volume;
use outrider_tests::sim::platform::Platform;
use std::cmp::Reverse;

/// The seeds from which the runs are chosen.
const SEEDS: u64 = 10_000;
/// The runs of one scenario after which a pair counts as missing.
const RUNS_MAX: usize = 32;

/// Runs the seeds that attempt the most missing pairs, until the `wanted` ones have occurred.
fn cover(scenario: &Scenario, pairs: &mut Pairs, wanted: impl Fn(&Pair) -> bool) {
    let rules = scenario.events.expect("it has mounts");
    let attempts = |seed| {
        let schedule = rules.draw(seed);
        schedule.delays_faults().then(|| (seed, pairs_of(scenario, seed, |it| schedule.has(it))))
    };
    let mut seeds: Vec<_> = (0..SEEDS).filter_map(attempts).collect();
    for run in 0..RUNS_MAX {
        let (missing, others): (Vec<Pair>, Vec<Pair>) =
            pairs.missing().into_iter().partition(&wanted);
        if missing.is_empty() {
            return;
        }
        let others: Vec<Pair> = others.into_iter().filter(is_of_event).collect();
        seeds.sort_by_cached_key(|(seed, attempted)| {
            let count = |among: &[Pair]| attempted.iter().filter(|it| among.contains(it)).count();
            // An event that was missed is likelier if its feature is there from the start.
            let features = if run == 0 { 0 } else { features::draw(*seed).count_ones() };
            (count(&missing), features, count(&others), Reverse(*seed))
        });
        let (seed, _) = seeds.pop().expect("there are more seeds than runs");
        let report = scenario.run(&mut (scenario.world)(seed));
        assert_eq!(report.violation, None, "{}, seed {seed}", scenario.name);
        pairs.add(scenario, seed, &report);
    }
}

fn is_of_event(pair: &Pair) -> bool {
    matches!(pair.0, Factor::Event(_))
}

/// The nightly test below also requires that each such event has an effect.
#[test]
fn some_seed_attempts_each_pair() {
    let mut missing = Pairs::new().missing();
    for (scenario, rules) in ALL.iter().filter_map(|it| Some((it, it.events?))) {
        for seed in 0..SEEDS {
            let schedule = rules.draw(seed);
            let attempted = pairs_of(scenario, seed, |event| schedule.has(event));
            missing.retain(|pair| !attempted.contains(pair));
        }
    }
    assert_eq!(missing, []);
}

#[test]
fn every_scenario_gets_the_volume_of_every_release() {
    for (scenario, rules) in ALL.iter().filter_map(|it| Some((it, it.events?))) {
        for (name, set) in RELEASED {
            // Some seeds add a feature that their calls need.
            let is_made = (0..200).filter(|seed| features::draw(*seed) == set).any(|seed| {
                let volume = volume(&(scenario.world)(seed).disk().image()).expect("a volume");
                volume.settings().features == set | rules.features
            });
            assert!(is_made, "{} never runs on {name}", scenario.name);
        }
    }
}

#[test]
fn scenario_without_events_has_no_mounts() {
    for scenario in ALL.iter().filter(|it| it.events.is_none()) {
        let mut world = (scenario.world)(0);
        for host in world.hosts() {
            world.boot(host);
            assert!(world.guest::<Platform>(host).is_none(), "{} has a mount", scenario.name);
        }
    }
}

/// Scripts catch these mutants too. This shows that the events alone would have found the bugs.
#[cfg(debug_assertions)]
#[test]
fn bad_disk_and_scarcity_catch_their_mutants() {
    use outrider_core::mutant::{Mutant, activate};
    use outrider_tests::scenario::events::Event;

    let bad_disk = (&coherence::listings::SCENARIO, &[Event::BadDisk][..], "bad disk");
    let backup = (&coherence::rejoin::SCENARIO, &[Event::Scarcity, Event::Snapshot][..], "hangs");
    for (mutant, (scenario, events, symptom)) in [
        (Mutant::OldBytesUnverified, bad_disk),
        (Mutant::CopyOutlivesChecksum, bad_disk),
        (Mutant::BegunReadAwaitsList, backup),
    ] {
        let rules = scenario.events.expect("it has mounts");
        let has_events = |seed: &u64| events.iter().all(|event| rules.draw(*seed).has(*event));
        let mut seeds = (0..SEEDS).filter(has_events).take(RUNS_MAX);

        activate(Some(mutant));
        let caught = seeds.find_map(|seed| scenario.run(&mut (scenario.world)(seed)).violation);
        activate(None);
        assert!(
            caught.as_ref().is_some_and(|found| found.to_string().contains(symptom)),
            "{caught:?}"
        );
    }
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn every_event_meets_every_scenario_event_and_release() {
    let (mut pairs, has_event) = (Pairs::new(), |it: &Pair| matches!(it.1, Factor::Event(_)));
    for scenario in ALL.iter().filter(|it| it.events.is_some()) {
        cover(scenario, &mut pairs, |it| it.0 == Factor::Scenario(scenario.name) && has_event(it));
    }
    cover(&coherence::SCENARIO, &mut pairs, is_of_event);
    println!("{pairs}");
    let mut missing = pairs.missing();
    // `every_scenario_gets_the_volume_of_every_release` has the other pairs, which need no run.
    missing.retain(|it| is_of_event(it) || has_event(it));
    assert_eq!(missing, []);
}
