//! Benchmarks. Each measures project code and a baseline in the same run, so a slow or busy machine
//! affects both.
//!
//! ```text
//! bench [NAME]...
//! ```
//!
//! Simulated benchmarks report virtual time, which is the same on every machine. Nothing is
//! asserted.

use outrider_core::crc32c::crc32c;
use outrider_core::format::block::{ExpectedHeader, Magic, Volume, open, seal};
use outrider_core::format::{BLOCK_BYTES, Block, BlockNo};
use outrider_tests::check::Violation;
use outrider_tests::scenario::scale::{RecoveryTimes, Scale};
use outrider_tests::scenario::scripted::costs::{
    Cost, Latency, Work, measure, measure_after_snapshot,
};
use std::hint::black_box;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// A benchmark's name and function.
type Bench = (&'static str, fn());

const ALL: &[Bench] = &[("block-open", block_open), ("costs", costs), (CROWD, crowd)];
/// Takes minutes, so it must be named.
const CROWD: &str = "crowd";

fn main() -> ExitCode {
    outrider_util::panics::abort_on_panic();
    let wanted: Vec<String> = std::env::args().skip(1).collect();
    if let Some(unknown) = wanted.iter().find(|name| ALL.iter().all(|(known, _)| known != *name)) {
        let known: Vec<_> = ALL.iter().map(|(name, _)| *name).collect();
        eprintln!("bench: unknown benchmark {unknown}; available: {}", known.join(", "));
        return ExitCode::FAILURE;
    }
    for (name, bench) in ALL {
        let by_default = wanted.is_empty() && *name != CROWD;
        if by_default || wanted.iter().any(|wanted| wanted == name) {
            println!("{name}");
            bench();
        }
    }
    ExitCode::SUCCESS
}

/// Rounds of a measurement; the median counts.
const ROUNDS: usize = 15;

/// Runs the workloads in turn, and returns the median round time of each.
fn medians<const N: usize>(mut works: [&mut dyn FnMut(); N]) -> [Duration; N] {
    let mut times = [const { Vec::new() }; N];
    for _ in 0..ROUNDS {
        for (work, times) in works.iter_mut().zip(&mut times) {
            let start = Instant::now();
            work();
            times.push(start.elapsed());
        }
    }
    times.map(|mut times: Vec<Duration>| {
        times.sort_unstable();
        times[ROUNDS / 2]
    })
}

/// Block verification, as the cache does it after each read.
fn block_open() {
    const BLOCKS: usize = 4096;
    const VOLUME: Volume = Volume { fsid: 1, crc_seed: 2, is_redundant: false };
    let mut blocks = vec![Block([0x5a; BLOCK_BYTES]); BLOCKS];
    for (blkno, block) in (0..).zip(&mut blocks) {
        seal(block, &VOLUME, Magic::Btree, BlockNo(blkno), 3);
    }
    let mut opened = || {
        for (blkno, block) in (0..).zip(&blocks) {
            let promise =
                ExpectedHeader { magic: Magic::Btree, blkno: BlockNo(blkno), seq: Some(3) };
            black_box(open(block, &VOLUME, &promise)).expect("sealed above");
        }
    };
    let mut ours = || {
        for block in &blocks {
            black_box(crc32c(&block.0));
        }
    };
    let mut oracle = || {
        for block in &blocks {
            black_box(::crc32c::crc32c(&block.0));
        }
    };
    let mut copy = Block::ZERO;
    let mut copied = || {
        for block in &blocks {
            copy.0.copy_from_slice(&block.0);
            black_box(&copy);
        }
    };
    let times = medians([&mut opened, &mut ours, &mut oracle, &mut copied]);
    let bytes = (BLOCKS * BLOCK_BYTES) as f64;
    let names = ["open and verify", "our CRC-32C alone", "the crate crc32c", "copying the block"];
    for (name, time) in names.iter().zip(times) {
        println!("  {name:<20} {:6.2} GB/s", bytes / time.as_secs_f64() / 1e9);
    }
}

/// Device requests, messages and serial waits per operation, in a simulated cluster.
fn costs() {
    print_costs(measure);
    println!("  after the deletion of the only snapshot:");
    print_costs(measure_after_snapshot);
}

fn print_costs(measure: fn(Work, Latency, u32) -> Result<Cost, Violation>) {
    const COUNT: u32 = 100;
    println!(
        "  {:<22} reads writes flushes messages sends device waits network trips other ms",
        ""
    );
    for (work, name) in Work::ALL {
        let latencies = [Latency::NONE, Latency::DEVICE, Latency::NETWORK];
        match latencies.map(|latency| measure(work, latency, COUNT)) {
            [Ok(base), Ok(device), Ok(network)] => {
                let Cost { reads, writes, flushes, messages, sends, .. } = device;
                let [waits, trips] = [device, network].map(|cost| (cost.ms - base.ms).max(0.0));
                print!("  {name:<22} {reads:5.1} {writes:6.1} {flushes:7.1} {messages:8.1}");
                println!(" {sends:5.1} {waits:12.1} {trips:13.1} {:8.1}", base.ms);
            }
            [Err(what), _, _] | [_, Err(what), _] | [_, _, Err(what)] => {
                println!("  {name:<22} failed: {what}");
            }
        }
    }
}

/// Two hundred mounts of a simulated cluster with ten thousand locks each, whose leader crashes.
fn crowd() {
    let size = Scale { mounts: 200, locks: 10_000 };
    let start = Instant::now();
    let took = match size.build(1).run() {
        Ok(took) => took,
        Err(what) => return println!("  failed: {what}"),
    };
    let RecoveryTimes {
        granted,
        acquisition: acquisition_time,
        election,
        welcome,
        recovery,
        recovered,
        server_bytes,
    } = took;
    println!("  {} mounts with {} locks each, {granted} in all", size.mounts, size.locks);
    println!("  memory of a server            {:>10} MiB", server_bytes >> 20);
    println!("  all granted after             {acquisition_time:>14.3?}");
    println!("  another leads after           {election:>14.3?}");
    println!("  all mounts welcomed after     {welcome:>14.3?}");
    println!("  {recovered} locks recovered after {recovery:>10.3?}");
    println!("  simulated in                  {:>14.3?}", start.elapsed());
}
