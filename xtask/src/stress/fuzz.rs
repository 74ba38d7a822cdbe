//! Fuzzing of every decoder. The targets are the tests in `tests/tests/simulated/fuzz.rs`.
//! The target `image` is the unit tests with `fuzz` in their names: those of rings, SCSI, DHCP,
//! HTTP and firmware tables.

use crate::ci::test::WITHOUT_CORE;
use crate::tools::{Failure, cargo, succeed};
use clap::Args;

/// All targets.
pub(crate) const TARGETS: [&str; 16] = [
    "blocks",
    "calls",
    "disk_requests",
    "frames_and_greetings",
    "block_frames",
    "image",
    "items",
    "locks",
    "messages",
    "records",
    "repair",
    "replica_frames",
    "snapshot_records",
    "snapshot_volumes",
    "undo_file",
    "volumes",
];

/// The cases of each test of the target `image` that take about a second.
const CASES_PER_SECOND: u64 = 200;

/// The targets and their duration.
#[derive(Args)]
pub(crate) struct Options {
    /// Only this target: blocks, calls, `frames_and_greetings`, items, locks, messages, records,
    /// repair, `replica_frames`, `snapshot_records`, `snapshot_volumes`, `undo_file`, volumes,
    /// `disk_requests`, image.
    target: Option<String>,
    /// Duration of each target.
    #[arg(long, default_value_t = 60)]
    pub(crate) seconds: u64,
    /// Seed for the inputs.
    #[arg(long, default_value_t = 0)]
    seed: u64,
}

impl Options {
    /// All targets, for `seconds` each.
    pub(crate) fn short(seconds: u64) -> Options {
        Options { target: None, seconds, seed: 0 }
    }
}

/// Runs the targets in sequence.
pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let Options { target, seconds, seed } = options;
    if let Some(target) = target
        && !TARGETS.contains(&target.as_str())
    {
        return Err(Failure(format!("unknown target {target}; the targets are {TARGETS:?}")));
    }
    if target.as_deref().is_none_or(|target| target == "image") {
        let mut command = cargo();
        command.env("PROPTEST_CASES", (seconds * CASES_PER_SECOND).to_string());
        command.env("PROPTEST_RNG_SEED", seed.to_string());
        command.args(["test", "--quiet", "--lib"]).args(WITHOUT_CORE);
        succeed("fuzz", command.args(["--", "::fuzz"]))?;
        if target.is_some() {
            return Ok(());
        }
    }
    let mut command = cargo();
    command.env("FUZZ_SECONDS", seconds.to_string()).env("FUZZ_SEED", seed.to_string());
    command.args(["test", "--quiet", "--test", "simulated", "--"]);
    command.args(["--test-threads", "1", "--nocapture"]);
    match target {
        Some(target) => command.args(["--exact", &format!("fuzz::{target}")]),
        None => command.arg("fuzz::"),
    };
    succeed("fuzz", &mut command)
}
