//! The nightly run: tests that are too slow for the gate. It covers more seeds, every power cut,
//! every mutant, and real clusters for minutes instead of seconds.

use crate::ci::timetable::Timetable;
use crate::stress::fuzz::TARGETS;
use crate::stress::upgrade::RELEASES;
use crate::tools::{Failure, Tools, root, succeed};
use clap::Args;
use std::env;
use std::process::Command;

/// Multiplier for the number of cases in the core's randomised tests.
const TRIALS: &str = "20";

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Duration of each open-ended task.
    #[arg(long, default_value_t = 10)]
    minutes: u32,
    /// First seed. Another value tests other cases.
    #[arg(long, default_value_t = 0)]
    seed: u64,
}

/// Runs the tasks in sequence. A failure does not stop the remaining ones.
pub(crate) fn run(tools: &Tools, options: &Options) -> Result<(), Failure> {
    let Options { minutes, seed } = options;
    let own = env::current_exe().map_err(|error| Failure(format!("xtask: {error}")))?;
    let times = Timetable::default();
    let mut failed = Vec::new();
    for task in tasks(*minutes, *seed) {
        let mut command = Command::new(&own);
        command.current_dir(root()).args(tools.option()).args(task.split(' '));
        command.env("OUTRIDER_TRIALS", TRIALS).env("PROPTEST_RNG_SEED", seed.to_string());
        if times.time(&task, || succeed(&task, &mut command)).is_err() {
            failed.push(task);
        }
    }
    times.print();
    match failed.is_empty() {
        true => Ok(()),
        false => Err(Failure(format!("failed: cargo xtask {}", failed.join(", cargo xtask ")))),
    }
}

/// The arguments of `cargo xtask` for each task.
fn tasks(minutes: u32, seed: u64) -> Vec<String> {
    let seconds = minutes * 60 / TARGETS.len() as u32;
    let upgrade = |from: &str| format!("upgrade --from {from} --seed {seed}");
    let soak = |hosts: &str| format!("torture --minutes {minutes} --seed {seed} --hosts {hosts}");
    vec![
        format!("sim --seed {seed} --seeds 500 --jobs 2 --twice --demand"),
        "sim --mutants --jobs 2".to_owned(),
        "test".to_owned(),
        "boots".to_owned(),
        "crash".to_owned(),
        "trace --check".to_owned(),
        format!("fuzz --seconds {seconds} --seed {seed}"),
        format!("torture --minutes {minutes} --seed {seed}"),
        format!("torture --minutes {minutes} --seed {seed} --qemu"),
        soak("processes --every 3"),
        soak("processes --every 3 --steady"),
        soak("iscsi"),
        soak("nvme"),
        upgrade(RELEASES[0]),
        upgrade(RELEASES[1]),
        upgrade(RELEASES[2]),
        upgrade(RELEASES[3]),
        upgrade(RELEASES[4]),
        "releases".to_owned(),
        format!("soak --minutes {minutes} --seed {seed}"),
        format!("scripts --minutes {minutes} --seed {seed}"),
        format!("kubernetes --minutes {minutes}"),
        "guests all".to_owned(),
        "guests all --disk iscsi --multipath".to_owned(),
        "guests all --disk nvme --multipath --kernel backports".to_owned(),
    ]
}
