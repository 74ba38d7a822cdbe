//! The evidence that a restructuring has changed no behaviour: the simulator's trace hashes for the
//! first seeds of each scenario, compared with those that were recorded before it.

use crate::tools::{Failure, build_test_program, output, target};
use clap::Args;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// What separates a run from its hash in the simulator's output.
const SEPARATOR: &str = ": trace hash ";

/// The file of hashes, and whether to write it.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The recorded hashes [default: trace-hashes.txt in the target directory].
    file: Option<PathBuf>,
    /// Write the file instead of comparing with it.
    #[arg(long)]
    record: bool,
    /// Seeds of each scenario to record. A comparison runs as many as the file has.
    #[arg(long, default_value_t = 2, requires = "record")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
}

/// Trace hashes by scenario and seed.
type Hashes = BTreeMap<(String, u64), String>;

/// Records the hashes, or compares them. Fails if one differs.
pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let file = options.file.clone().unwrap_or_else(|| target().join("trace-hashes.txt"));
    let name = file.display();
    if options.record {
        let hashes = simulate(options.seeds)?;
        let text: String = hashes
            .iter()
            .map(|((scenario, seed), hash)| format!("{scenario} seed {seed}{SEPARATOR}{hash}\n"))
            .collect();
        fs::write(&file, text).map_err(|error| Failure(format!("{name}: {error}")))?;
        println!("recorded {} trace hashes in {name}", hashes.len());
        return Ok(());
    }
    let remedy = "run `cargo xtask hashes --record` before the change";
    let text =
        fs::read_to_string(&file).map_err(|error| Failure(format!("{name}: {error}; {remedy}")))?;
    let recorded = parse(&text);
    let last = recorded.keys().map(|(_, seed)| *seed).max();
    let last = last.ok_or_else(|| Failure(format!("{name} has no hashes; {remedy}")))?;
    let changed = differences(&recorded, &simulate(last.saturating_add(1))?);
    changed.iter().for_each(|line| println!("{line}"));
    if !changed.is_empty() {
        return Err(Failure(format!(
            "{} runs differ from {name}; to see how, compare the output of `cargo run --bin sim -- \
             --scenario NAME --seed SEED --trace` before and after the change",
            changed.len()
        )));
    }
    println!("all {} trace hashes are unchanged", recorded.len());
    Ok(())
}

/// Runs the first seeds of every scenario, in the tests' build, which is quick to bring up to date.
fn simulate(seeds: u64) -> Result<Hashes, Failure> {
    let jobs = std::thread::available_parallelism().map_or(1, |cores| cores.get().min(256));
    let mut sim = Command::new(build_test_program("sim")?);
    sim.args(["--hashes", "--seeds", &seeds.to_string(), "--jobs", &jobs.to_string()]);
    Ok(parse(&output("sim", &mut sim)?))
}

/// Reads the lines `SCENARIO seed SEED: trace hash HASH`, and ignores all others.
fn parse(text: &str) -> Hashes {
    let entry = |line: &str| {
        let (run, hash) = line.split_once(SEPARATOR)?;
        let (scenario, seed) = run.split_once(" seed ")?;
        Some(((scenario.to_owned(), seed.parse().ok()?), hash.to_owned()))
    };
    text.lines().filter_map(entry).collect()
}

/// One line for each run that has another hash now, or that only one side has.
fn differences(recorded: &Hashes, now: &Hashes) -> Vec<String> {
    let runs: BTreeSet<_> = recorded.keys().chain(now.keys()).collect();
    let line = |run: &(String, u64)| {
        let [was, is] = [recorded, now].map(|side| side.get(run).map_or("none", String::as_str));
        (was != is).then(|| format!("{} seed {}: was {was}, is {is}", run.0, run.1))
    };
    runs.into_iter().filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::{differences, parse};

    #[test]
    fn changed_missing_and_new_runs_differ() {
        let recorded =
            parse("a seed 0: trace hash 01\na seed 1: trace hash 02\nb seed 0: trace hash 03\n");
        let now = parse(
            "a seed 1: trace hash 04\na seed 0: trace hash 01\na: 2 seeds from 0, all clean\n\
             c seed 0: trace hash 05\n",
        );
        assert_eq!(differences(&recorded, &recorded), [""; 0]);
        let expected =
            ["a seed 1: was 02, is 04", "b seed 0: was 03, is none", "c seed 0: was none, is 05"];
        assert_eq!(differences(&recorded, &now), expected);
    }
}
