//! What proves more than anybody waits for at a landing: more seeds, every power cut, every mistake
//! that is made on purpose, and real clusters and volumes for minutes instead of seconds.

use crate::ci::timetable::Timetable;
use crate::tools::{Failure, root, succeed};
use clap::Args;
use std::env;
use std::process::Command;

/// How many times as much the random tests of the core try.
const TRIALS: &str = "20";

/// How long.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// For how long each of the chores goes on that have no end of their own.
    #[arg(long, default_value_t = 10)]
    minutes: u32,
    /// Where the seeds of this night begin: another number gives others.
    #[arg(long, default_value_t = 0)]
    seed: u64,
}

/// Runs one chore after the other. One that fails keeps none from being run.
pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let Options { minutes, seed } = options;
    let own = env::current_exe().map_err(|error| Failure(format!("xtask: {error}")))?;
    let times = Timetable::default();
    let mut failed = Vec::new();
    for chore in chores(*minutes, *seed) {
        let mut command = Command::new(&own);
        command.current_dir(root()).args(chore.split(' '));
        command.env("OUTRIDER_TRIALS", TRIALS).env("PROPTEST_RNG_SEED", seed.to_string());
        if times.time(&chore, || succeed(&chore, &mut command)).is_err() {
            failed.push(chore);
        }
    }
    times.print();
    match failed.is_empty() {
        true => Ok(()),
        false => Err(Failure(format!("failed: cargo xtask {}", failed.join(", cargo xtask ")))),
    }
}

/// The command lines, behind `cargo xtask`.
fn chores(minutes: u32, seed: u64) -> Vec<String> {
    /// The fuzzer's targets, which go on one after the other.
    const TARGETS: u32 = 7;
    let seconds = minutes * 60 / TARGETS;
    vec![
        format!("sim --seed {seed} --seeds 500 --jobs 2 --twice --demand"),
        "sim --mutants".to_owned(),
        "test".to_owned(),
        "crash".to_owned(),
        "trace --check".to_owned(),
        format!("fuzz --seconds {seconds} --seed {seed}"),
        format!("torture --minutes {minutes} --seed {seed}"),
        format!("torture --minutes {minutes} --seed {seed} --qemu"),
        format!("upgrade --seed {seed}"),
        format!("soak --minutes {minutes} --seed {seed}"),
    ]
}
