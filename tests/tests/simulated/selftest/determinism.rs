//! Tests of the simulator: equal seeds give equal runs, hangs and nondeterminism are detected, and
//! every fault occurs.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use outrider_core::node::{Action, Event, More, Node};
use outrider_core::server::Server;
use outrider_hal::{Block, BlockNo, BlockOp, BlockRequest, Instant, StreamId, Tag};
use outrider_tests::check::Checker;
use outrider_tests::scenario::{ALL, Report, Scenario};
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::sim::faults::{Coverage, Fault, FaultSet};
use outrider_tests::sim::node::{Boot, Guest, Program};
use outrider_tests::sim::time::{MILLI, SECOND};
use outrider_tests::sim::trace::HostId;
use outrider_tests::sim::world::{Workload, World};
use outrider_tests::trials::trials;
use std::collections::HashMap;
use std::sync::OnceLock;
use std::time::Duration;

/// Two runs of each of a scenario's first seeds. Two tests use them, since they take long.
fn first_runs(index: usize) -> &'static [[Report; 2]] {
    static RUNS: [OnceLock<Vec<[Report; 2]>>; ALL.len()] = [const { OnceLock::new() }; ALL.len()];
    let scenario = &ALL[index];
    // A run of whole clusters takes a hundred times as long as one of the small scenarios.
    let seeds = match scenario.name {
        "counter" | "scrub" => 40,
        "server" | "mount" | "coherence" | "export" => trials(1).min(2),
        // `test --short` runs their first seed once, and the nightly run has more trials.
        _ => trials(1).min(3) - 1,
    };
    let run_twice = |seed| {
        // Both worlds exist at once, so their addresses differ.
        let (mut one, mut two) = ((scenario.world)(seed), (scenario.world)(seed));
        // Keeping the text must not matter.
        if seed % 4 == 0 {
            two.trace_mut().keep_lines();
        }
        [scenario.run(&mut one), scenario.run(&mut two)]
    };
    RUNS[index].get_or_init(|| (0..seeds).map(run_twice).collect())
}

#[test]
fn run_is_a_function_of_its_seed() {
    for (index, scenario) in ALL.iter().enumerate() {
        let mut hashes = std::collections::BTreeSet::new();
        for (seed, [one, two]) in first_runs(index).iter().enumerate() {
            assert_eq!(one.violation, None);
            assert_eq!(one.hash, two.hash, "{} seed {seed}", scenario.name);
            assert_eq!(one.coverage, two.coverage);
            assert!(hashes.insert(one.hash), "{} seed {seed} repeats a run", scenario.name);
        }
    }
}

/// A run in which a server crashes during a write that lands late. Random crashes seldom do that.
fn run_with_late_write(scenario: &Scenario) -> Report {
    let writer = |world: &World| {
        let mut hosts = world.disk().writes().map(|(host, _)| host);
        hosts.find(|host| world.guest::<Server<'_>>(*host).is_some())
    };
    for seed in 0..200 {
        let mut world = (scenario.world)(seed);
        if !world.injector().is_on(Fault::DiskLateWrite) {
            continue;
        }
        world.run_until(3 * SECOND, |_| false).unwrap();
        world.run_until(SECOND, |world| writer(world).is_some()).unwrap();
        let Some(host) = writer(&world) else { continue };
        world.restart_after(host, SECOND);
        let report = scenario.run(&mut world);
        assert_eq!(report.violation, None, "{} seed {seed}", scenario.name);
        if report.coverage.missing(FaultSet::of(&[Fault::DiskLateWrite])).is_empty() {
            println!("{} seed {seed} has a late write", scenario.name);
            return report;
        }
    }
    panic!("{} has no late write", scenario.name)
}

/// A node that wakes every millisecond and misbehaves in one way.
struct FaultyNode {
    how: Misbehaviour,
    map: HashMap<u64, u64>,
    buffer: Option<&'static mut Block>,
    next_at: Instant,
    ticks: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Misbehaviour {
    /// No misbehaviour.
    Well,
    /// Does things in the order of a hash map.
    HashOrder,
    /// Uses a memory address as data.
    Address,
    /// Reads the wall clock.
    WallClock,
    /// Stops working after a while.
    Hangs,
    /// Always has more to do.
    Spins,
    /// Wants to be woken in the past.
    WakesInThePast,
}

struct FaultyProgram(Misbehaviour);

impl Program for FaultyProgram {
    fn region_bytes(&self) -> usize {
        size_of::<Block>()
    }

    fn start(&self, boot: Boot) -> Box<dyn Guest> {
        let mut arena = outrider_core::arena::Arena::new(boot.region).unwrap();
        Box::new(FaultyNode {
            how: self.0,
            map: (0..20).map(|number| (number, number)).collect(),
            buffer: arena.one(Block::ZERO).unwrap(),
            next_at: boot.now,
            ticks: 0,
        })
    }
}

impl Node<'static> for FaultyNode {
    fn handle(&mut self, _now: Instant, event: Event<'static>) {
        if let Event::Completed(done) = event
            && let BlockOp::Read(_, buffer) | BlockOp::Write(_, buffer) = done.op
        {
            self.buffer = Some(buffer);
        }
    }

    fn step(&mut self, now: Instant) -> More {
        if self.next_at <= now && !(self.how == Misbehaviour::Hangs && self.ticks >= 50) {
            self.ticks += 1;
            self.next_at = now.plus(MILLI);
        }
        if self.how == Misbehaviour::Spins { More::Yes } else { More::No }
    }

    fn poll_action(&mut self) -> Option<Action<'static>> {
        if self.ticks >= 100 {
            return None;
        }
        let buffer = self.buffer.take()?;
        let number = match self.how {
            Misbehaviour::HashOrder => *self.map.keys().next().expect("there are twenty"),
            Misbehaviour::Address => buffer.0.as_ptr().addr() as u64 / 4096 % 4096,
            Misbehaviour::WallClock => {
                let since = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap();
                u64::from(since.subsec_nanos())
            }
            Misbehaviour::Well
            | Misbehaviour::Hangs
            | Misbehaviour::Spins
            | Misbehaviour::WakesInThePast => 3,
        };
        buffer.0[..8].copy_from_slice(&number.to_le_bytes());
        let op = BlockOp::Write(BlockNo(1), buffer);
        Some(Action::Block(BlockRequest { tag: Tag(0), op }))
    }

    fn poll_timeout(&self) -> Option<Instant> {
        match self.how {
            Misbehaviour::WakesInThePast => Some(Instant(0)),
            Misbehaviour::Hangs if self.ticks >= 50 => None,
            _ => Some(self.next_at),
        }
    }

    fn recv_space(&mut self, _stream: StreamId) -> &mut [u8] {
        &mut []
    }

    fn send_bytes(&self, _stream: StreamId) -> &[u8] {
        &[]
    }
}

/// Requires a hundred ticks.
struct HundredTicks;

impl Checker for HundredTicks {
    fn name(&self) -> &'static str {
        "ticks"
    }

    fn unsettled(&self, world: &World) -> Option<String> {
        let ticks = world.guest::<FaultyNode>(HostId(0)).map_or(0, |node| node.ticks);
        (ticks < 100).then(|| format!("{ticks} ticks"))
    }
}

fn faulty_world(how: Misbehaviour) -> World {
    let mut world = World::fault_free(1, DiskImage::new(8));
    world.add_host("misfit", FaultyProgram(how));
    world.add_checker(HundredTicks);
    world
}

/// Runs the same world again and again until two runs differ, at most sixteen times.
fn differs(how: Misbehaviour) -> bool {
    let mut worlds: Vec<World> = (0..16).map(|_| faulty_world(how)).collect();
    let hash = |world: &mut World| {
        world.settle(SECOND * 10).unwrap();
        world.trace().hash()
    };
    let hashes: Vec<u64> = worlds.iter_mut().map(hash).collect();
    hashes.iter().any(|hash| *hash != hashes[0])
}

#[test]
fn leaks_of_nondeterminism_show_in_the_trace() {
    assert!(!differs(Misbehaviour::Well));
    for how in [Misbehaviour::HashOrder, Misbehaviour::Address, Misbehaviour::WallClock] {
        assert!(differs(how), "{how:?}");
    }
}

#[test]
fn a_node_that_hangs_is_found() {
    assert_eq!(faulty_world(Misbehaviour::Well).settle(10 * SECOND), Ok(()));
    let violation = faulty_world(Misbehaviour::Hangs).settle(10 * SECOND).unwrap_err();
    assert_eq!(violation.what, "hangs: 50 ticks");
    assert_eq!(violation.checker, "ticks");
}

#[test]
fn busy_loop_is_detected_and_does_not_stop_time() {
    for (how, what) in [
        (Misbehaviour::Spins, "h0 never sleeps: it always has more work"),
        (Misbehaviour::WakesInThePast, "h0 never sleeps: its deadline has passed"),
    ] {
        let mut world = faulty_world(how);
        assert_eq!(world.run_until(SECOND, |_| false).unwrap_err().what, what);
        assert!(world.guest::<FaultyNode>(HostId(0)).unwrap().ticks > 1, "{how:?}");
    }
}

/// A checker that never settles.
struct Waiting;

impl Checker for Waiting {
    fn name(&self) -> &'static str {
        "waiting"
    }

    fn unsettled(&self, _world: &World) -> Option<String> {
        Some("waits".to_owned())
    }
}

#[test]
fn livelock_of_node_is_detected() {
    let mut world = faulty_world(Misbehaviour::Well);
    world.add_checker(Waiting);
    world.limit_turns(100_000);
    let violation = world.settle(10_000 * SECOND).unwrap_err();
    assert_eq!(violation.what, "livelocks: waits");
}

/// A checker that fails at the seventh tick.
struct Failing;

impl Checker for Failing {
    fn name(&self) -> &'static str {
        "failing"
    }

    fn after_step(&mut self, world: &World, host: HostId) -> Result<(), String> {
        let ticks = world.guest::<FaultyNode>(host).map_or(0, |node| node.ticks);
        if ticks == 7 { Err("seven".to_owned()) } else { Ok(()) }
    }
}

#[test]
fn violation_ends_run_at_once() {
    let mut world = faulty_world(Misbehaviour::Well);
    world.add_checker(Failing);
    let violation = world.run(10 * SECOND).unwrap_err();
    assert_eq!((violation.checker, violation.what.as_str()), ("failing", "seven"));
    assert!(violation.at <= world.now() && world.now().0 < 2_000_000_000);
}

/// Makes the node tick once more each second.
struct Nudging(u32);

impl Workload for Nudging {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        world.with(HostId(0), |node: &mut FaultyNode, _| node.ticks += 1);
        self.0 -= 1;
        (self.0 > 0).then_some(SECOND)
    }
}

#[test]
fn a_workload_reaches_the_nodes() {
    let mut world = faulty_world(Misbehaviour::Hangs);
    world.run_until(2 * SECOND, |_| false).unwrap();
    world.add_workload(Nudging(3));
    world.run_until(10 * SECOND, |_| false).unwrap();
    assert_eq!(world.guest::<FaultyNode>(HostId(0)).unwrap().ticks, 50 + 3);
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn every_fault_happens() {
    let mut all = Coverage::new();
    let seeds = |scenario: &Scenario| if scenario.name == "counter" { 400 } else { 60 };
    // `NetReorder` needs two connections between the same hosts. That is rare in a cluster and
    // common in `counter`. `DiskLateWrite` needs a crash during a write, which is rare in
    // scenarios with files.
    let rare = |scenario: &Scenario| match scenario.name {
        "register" | "mount" => FaultSet::of(&[Fault::NetReorder, Fault::DiskLateWrite]),
        _ => FaultSet::of(&[Fault::NetReorder]),
    };
    for (index, scenario) in ALL.iter().enumerate() {
        let mut coverage = Coverage::new();
        let required_faults = (scenario.required_faults)().without(rare(scenario));
        for seed in 0..seeds(scenario) {
            let report = match first_runs(index).get(seed as usize) {
                Some([report, _]) => report.clone(),
                None => scenario.run(&mut (scenario.world)(seed)),
            };
            assert_eq!(report.violation, None, "{} seed {seed}", scenario.name);
            coverage.add(&report.coverage);
            if coverage.missing(required_faults) == [Fault::DiskLateWrite]
                && scenario.name != "counter"
            {
                coverage.add(&run_with_late_write(scenario).coverage);
            }
            // `counter` runs all its seeds, to cover the rare faults.
            if scenario.name != "counter" && coverage.missing(required_faults).is_empty() {
                break;
            }
        }
        assert_eq!(coverage.missing(required_faults), [], "{}", scenario.name);
        all.add(&coverage);
    }
    println!("{}", all.report());
    assert_eq!(all.missing(FaultSet::ALL), []);
}
