//! Runners for the simulator, the crash explorer and the benchmarks in `outrider-tests`.

#[path = "../../../tests/src/bin/crash/options.rs"]
mod crash;
#[path = "../../../tests/src/bin/sim/options.rs"]
mod sim;

use crate::tools::{Failure, Profile, cargo, output, succeed, wants_help};
use clap::CommandFactory;
use std::process::Command;

/// The command that builds a program and runs it with these arguments.
fn command(program: &str, profile: Profile, arguments: &[String]) -> Command {
    let mut command = cargo();
    // Only that build has the mutants.
    let profile = profile.unless_dev(arguments.iter().any(|it| it.starts_with("--mutant")));
    command.args(["run", "--profile", profile.name(), "--bin", program]);
    command.arg("--").args(arguments);
    command
}

/// Builds a program and runs it with these arguments.
fn run(program: &str, profile: Profile, arguments: &[String]) -> Result<(), Failure> {
    succeed(program, &mut command(program, profile, arguments))
}

fn print_help<Options: CommandFactory>(task: &str) -> Result<(), Failure> {
    Options::command().bin_name(format!("cargo xtask {task}")).print_help().map_err(Failure::new)
}

/// Runs the simulator and returns its output.
pub(crate) fn sim_output(arguments: &[String]) -> Result<String, Failure> {
    output("sim", &mut command("sim", Profile::Release, arguments))
}

/// Runs the simulator. With `--mutants`, first runs the tests that catch some of the mutants, whose
/// names end with `_caught`.
pub(crate) fn sim(arguments: &[String]) -> Result<(), Failure> {
    if wants_help(arguments) {
        return print_help::<sim::Options>("sim");
    }
    if arguments.iter().any(|argument| argument == "--mutants") {
        let mut command = cargo();
        command.args(["test", "--test", "simulated", "--", "_caught"]);
        succeed("mutant tests", command.arg("--nocapture"))?;
    }
    run("sim", Profile::Release, arguments)
}

/// Runs the crash explorer, which cuts the power at every write of small workloads.
pub(crate) fn crash(arguments: &[String]) -> Result<(), Failure> {
    if wants_help(arguments) {
        return print_help::<crash::Options>("crash");
    }
    run("crash", Profile::Release, arguments)
}

/// Runs the named benchmarks, or the default ones.
pub(crate) fn bench(arguments: &[String]) -> Result<(), Failure> {
    run("bench", Profile::Dist, arguments)
}
