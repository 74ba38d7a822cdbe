//! The nightly run: tests that are too slow for the gate. It covers more seeds, every power cut,
//! every mutant, and real clusters for minutes instead of seconds.

use crate::ci::test::NIGHTLY;
use crate::ci::timetable::Timetable;
use crate::stress::fuzz::TARGETS;
use crate::tools::{Failure, Tools, output, root, succeed};
use clap::Args;
use std::env;
use std::process::Command;
use std::time::{Instant, UNIX_EPOCH};

/// Multiplier for the number of cases in the core's randomised tests.
const TRIALS: &str = "20";

/// The number of seeds of each scenario.
const SEEDS: u64 = 500;

/// The features that change how data is written or counted. Each gets a run of `sim --with`.
const FEATURES: [&str; 4] = ["overwrite-checksums", "clones", "snapshots", "quotas"];

/// Each benchmark, at its smallest useful size. They run to show that they still work.
const BENCHMARKS: [&str; 13] = [
    "bench",
    "bench crowd",
    "bench engine --inodes 100000",
    "bench scale --files 100000 --extents 10000 --mounts 8 --no-goals",
    "bench failover --kills 2",
    "bench mount --rounds 1 --phase-ms 50 --tree-files 10000",
    "bench ageing --alone",
    "bench directory --entries 100000 --seconds 5 --no-goals",
    "bench disks --rounds 1 --beside-without checksums",
    "bench quotas --mounts 2 --rounds 1 --files 10000 --no-goals",
    "bench repair --files 2000 --samples 1",
    "bench image",
    "bench peers --compare=1",
];

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Duration of each open-ended task.
    #[arg(long, default_value_t = 10)]
    minutes: u32,
    /// First seed. The default comes from the clock, so that each run tests other cases.
    #[arg(long)]
    seed: Option<u64>,
    /// Start no task after this time, and shorten the open-ended ones to fit. By default all run.
    #[arg(long, value_name = "MINUTES", value_parser = clap::value_parser!(u32).range(1..))]
    budget: Option<u32>,
    /// Print the tasks in their order, and run none.
    #[arg(long)]
    list: bool,
}

/// Runs the tasks in sequence. A failure does not stop the remaining ones.
pub(crate) fn run(tools: &Tools, options: &Options) -> Result<(), Failure> {
    let now = UNIX_EPOCH.elapsed().map_err(Failure::new)?;
    let seed = options.seed.unwrap_or(now.as_secs() * SEEDS);
    println!("nightly: --seed {seed}");
    let own = env::current_exe().map_err(|error| Failure(format!("xtask: {error}")))?;
    let (times, start) = (Timetable::default(), Instant::now());
    let (mut failed, all) = (Vec::new(), tasks(options.minutes, None, seed));
    for index in order(&commit(), all.len()) {
        let spent = (start.elapsed().as_secs() / 60) as u32;
        let left = options.budget.map(|budget| budget.saturating_sub(spent));
        if left == Some(0) {
            println!("nightly: no time is left for cargo xtask {}", all[index]);
            continue;
        }
        let task = tasks(options.minutes, left, seed).swap_remove(index);
        if options.list {
            println!("cargo xtask {task}");
            continue;
        }
        let mut command = Command::new(&own);
        command.current_dir(root()).args(tools.option()).args(task.split(' '));
        command.env("OUTRIDER_TRIALS", TRIALS).env("PROPTEST_RNG_SEED", seed.to_string());
        command.env("OUTRIDER_FIRST_SEED", seed.to_string());
        if times.time(&task, || succeed(&task, &mut command)).is_err() {
            failed.push(task);
        }
    }
    if !options.list {
        times.print();
    }
    match failed.is_empty() {
        true => Ok(()),
        false => Err(Failure(format!("failed: cargo xtask {}", failed.join(", cargo xtask ")))),
    }
}

/// The hash of the current commit. It is empty outside a repository.
fn commit() -> String {
    let mut git = Command::new("git");
    output("git", git.current_dir(root()).args(["rev-parse", "HEAD"])).unwrap_or_default()
}

/// The indexes of all tasks. The commit chooses the first, so that short runs reach each in time.
fn order(commit: &str, count: usize) -> impl Iterator<Item = usize> + use<> {
    let number = commit.get(..7).and_then(|digits| usize::from_str_radix(digits, 16).ok());
    (0..count).map(move |index| (number.unwrap_or(0) + index) % count)
}

/// The arguments of `cargo xtask` for each task.
fn tasks(minutes: u32, minutes_left: Option<u32>, seed: u64) -> Vec<String> {
    let minutes = minutes.min(minutes_left.unwrap_or(minutes));
    let limit = minutes_left.map(|left| format!(" --minutes {left}")).unwrap_or_default();
    let sim = format!("sim --seed {seed} --seeds {SEEDS} --jobs 2");
    let seconds = minutes * 60 / TARGETS.len() as u32;
    let soak = |hosts: &str| format!("product-soak {hosts} --minutes {minutes} --seed {seed}");
    let mut tasks = vec![
        format!("{sim} --twice --demand --pairs{limit}"),
        "sim --mutants --jobs 2".to_owned(),
        "test".to_owned(),
        format!("test {NIGHTLY}"),
        "boots".to_owned(),
        "crash".to_owned(),
        "trace --check".to_owned(),
        format!("fuzz --seconds {seconds} --seed {seed}"),
        soak("processes --failovers"),
        soak("processes --failovers --images"),
        soak("processes --every 3"),
        soak("processes --every 3 --steady"),
        soak("processes --every 3 --unfenced"),
        soak("iscsi"),
        soak("nvme"),
        format!("upgrade --seed {seed}"),
        format!("full-volume --minutes {minutes} --seed {seed}"),
        format!("scripts --minutes {minutes} --seed {seed}"),
        format!("kubernetes --minutes {minutes}"),
        "guests all".to_owned(),
        "guests all --disk iscsi --multipath".to_owned(),
        "guests all --layer luks".to_owned(),
        "guests all --layer luks --disk iscsi --multipath".to_owned(),
        "guests all --layer lvm".to_owned(),
        "guests all --disk nvme --multipath --kernel backports".to_owned(),
        "package --arm64".to_owned(),
        "guests all --arm64 4k --kernel trixie".to_owned(),
        "guests all --arm64 16k --kernel trixie".to_owned(),
    ];
    tasks.extend(BENCHMARKS.map(str::to_owned));
    tasks.extend(FEATURES.map(|feature| format!("{sim} --minutes {minutes} --with {feature}")));
    tasks
}

#[cfg(test)]
mod tests {
    use super::{order, tasks};
    use crate::Arguments;
    use clap::Parser;

    #[test]
    fn commit_chooses_the_first_task() {
        assert!(order("000000af", 4).eq([2, 3, 0, 1]));
        assert!(order("", 3).eq(0..3));
    }

    #[test]
    fn tasks_parse_and_are_shortened_to_the_time_left() {
        for task in tasks(10, Some(3), 1 << 40) {
            let words = ["xtask"].into_iter().chain(task.split(' '));
            assert!(Arguments::try_parse_from(words).is_ok(), "{task}");
            assert_eq!(task.contains("--minutes"), task.contains("--minutes 3"), "{task}");
        }
    }
}
