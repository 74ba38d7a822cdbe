//! `cargo xtask`: the project's development tasks.
//!
//! * A task stops every process that it starts, through its handle, and every wait has a timeout.
//! * The last line of `test` has the numbers of tests that passed, failed and were skipped.

mod arch;
mod bench;
mod ci;
mod cluster;
mod docs;
mod files;
mod guests;
mod image;
mod kubernetes;
mod licences;
mod package;
mod published;
mod stress;
mod tools;
mod trace;

use clap::{CommandFactory, Parser, Subcommand};
use cluster::Kind;
use outrider_cluster::{guest, interrupt, isolation, wait};
use std::process::ExitCode;
use tools::{Failure, Profile};

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Outrider's development tasks", version)]
struct Arguments {
    /// List missing Debian packages instead of installing them.
    #[arg(long, global = true)]
    no_install: bool,
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Build the bootable server image, and audit its size, symbols and segments.
    Image {
        /// Also write an ISO file, which BIOS and UEFI machines boot as a CD or a disk.
        #[arg(long)]
        iso: bool,
    },
    /// Decode a crash dump or a trace stream of the image.
    Trace(trace::Options),
    /// Build a Debian package, and an archive to unpack at `/`.
    Package(package::Options),
    /// Build the manual as a site with search, in target/docs.
    Docs,
    /// Run all tests: those of the crates, of the image on QEMU, and of clusters.
    Test {
        /// Run only tests whose names contain this, even slow ones. `nightly` runs all slow ones.
        filter: Option<String>,
        /// Run only the core's unit tests, a seed of each simulated scenario, tests of POSIX
        /// behaviour on real mounts, and boots of the image.
        #[arg(long, conflicts_with = "filter")]
        short: bool,
    },
    /// Check one small step: format, lint, and run the tidy tests, the unit tests of the changed
    /// crates and a few simulator seeds.
    Quick(ci::quick::Options),
    /// Compare the simulator's trace hashes with recorded ones: is its behaviour unchanged?
    Hashes(stress::hashes::Options),
    /// Run a cluster on this machine, with QEMU guests as servers.
    Qemu(cluster::Options),
    /// Run a cluster on this machine, with processes as servers.
    Hosted(cluster::Options),
    /// Run Linux guests with the package on a shared disk, and cut their power or network; needs
    /// root.
    #[command(disable_help_flag = true)]
    Guests {
        /// Incidents to run, `--disk iscsi`, `--run COMMAND`, ...: see `--help`.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Run a Kubernetes cluster in namespaces, install the chart, and check it; needs root.
    Kubernetes(kubernetes::Options),
    /// Simulate clusters under faults.
    #[command(disable_help_flag = true)]
    Sim {
        /// Arguments for the simulator: `--seed N`, `--seeds COUNT`, `--trace`, ...
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Simulate a scenario for a given time, and print the coverage reached against its goals.
    Prove(stress::prove::Options),
    /// Simulate a power cut at every write of small workloads, and check recovery.
    #[command(disable_help_flag = true)]
    Crash {
        /// Arguments for the crash explorer: `--operations N`, `--acts A,B`, ...
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Keep a volume full for a long time, with two mounts; then delete everything.
    FullVolume {
        /// Duration of the run.
        #[arg(long, default_value_t = 5.0)]
        minutes: f64,
        /// Seed for the random choices.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Size of the volume, with K, M, G or T.
        #[arg(long, default_value = "512M")]
        size: String,
        /// Use the tests' quick build of the program.
        #[arg(long)]
        dev: bool,
    },
    /// Soak the whole product on hosts that fail too; needs root.
    ProductSoak(stress::soak::Options),
    /// Upgrade a cluster under load from the previous release, node by node; verify every
    /// acknowledged change.
    Upgrade(stress::upgrade::Options),
    /// Boot the image on each kind of machine, with two mounts, and under its launcher; needs root.
    Boots(stress::boots::Options),
    /// Run the stress scripts in tests/scripts on real clusters; needs root.
    Scripts(stress::scripts::Options),
    /// Run benchmarks, each against a baseline from the same run.
    #[command(disable_help_flag = true)]
    Bench {
        /// The benchmarks. `block-open`, `create` and `boot` run by default. The others are
        /// `crowd`, `failover` (`--kills N`, `--qemu`), `ageing`, `directory`, `disks`, `engine`,
        /// `image`, `mount`, `peers`, `quotas`, `repair` and `scale` (see their `--help`).
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Fuzz every decoder.
    Fuzz(stress::fuzz::Options),
    /// Run all checks other than tests: format, lints, documentation, no_std and no alloc, the
    /// image.
    Ci {
        /// Run only the checks of the sources. They do not wait for a build of the tests.
        #[arg(long)]
        sources: bool,
    },
    /// Run `test` and `ci` in parallel.
    Gate {
        /// Do not repeat the tests that `test --short` has just passed. The caller must ensure that
        /// the sources have not changed since.
        #[arg(long)]
        after_short: bool,
    },
    /// Run the tests that are too slow for the gate: many seeds, all power cuts and mutants, long
    /// runs of real clusters.
    Nightly(ci::nightly::Options),
}

fn main() -> ExitCode {
    let Arguments { no_install, task } = Arguments::parse();
    if let Err(failure) = tools::extend_path() {
        return end(Err(failure));
    }
    if matches!(task, Task::Test { .. } | Task::Quick(_) | Task::Gate { .. } | Task::Nightly(_)) {
        isolation::enter();
    }
    let tools = tools::Tools::new(!no_install);
    let done = match &task {
        Task::Qemu(options) => return end(cluster::run(Kind::Qemu, &tools, options)),
        Task::Hosted(options) => return end(cluster::run(Kind::Hosted, &tools, options)),
        Task::FullVolume { minutes, seed, size, dev } => {
            let run = format!("--minutes {minutes} --seed {seed}");
            return end(full_volume(&tools, &run, size, *dev));
        }
        Task::ProductSoak(options) => stress::soak::run(&tools, options),
        Task::Upgrade(options) => stress::upgrade::run(&tools, options),
        Task::Boots(options) => stress::boots::run(&tools, options),
        Task::Scripts(options) => stress::scripts::run(&tools, options),
        Task::Image { iso: false } => image::run(),
        Task::Image { iso: true } => image::run_with_iso(&tools),
        Task::Trace(options) => trace::run(&tools, options),
        Task::Package(options) => package::run(&tools, options),
        Task::Docs => docs::run(&tools),
        Task::Test { short: true, .. } => ci::test::short::run(&tools),
        Task::Test { filter, .. } => ci::test::run(&tools, filter.as_deref()),
        Task::Quick(options) => ci::quick::run(&tools, options),
        Task::Hashes(options) => stress::hashes::run(options),
        Task::Guests { arguments } => guests::run(&tools, arguments),
        Task::Kubernetes(options) => kubernetes::run(&tools, options),
        Task::Sim { arguments } => stress::simulate::sim(arguments),
        Task::Prove(options) => stress::prove::run(options),
        Task::Crash { arguments } => stress::simulate::crash(arguments),
        Task::Bench { arguments } if bench::wants_general_help(arguments) => print_help("bench"),
        Task::Bench { arguments } => bench::run(&tools, arguments),
        Task::Fuzz(options) => stress::fuzz::run(options),
        Task::Ci { sources: true } => ci::checks::check_sources(&tools, &Default::default()),
        Task::Ci { sources: false } => ci::checks::run(&tools),
        Task::Gate { after_short } => ci::gate::run(&tools, *after_short),
        Task::Nightly(options) => ci::nightly::run(&tools, options),
    };
    end(done.map(|()| 0))
}

/// Prints the help of a task whose arguments clap does not parse.
fn print_help(task: &str) -> Result<(), Failure> {
    let mut program = Arguments::command();
    program.build();
    let task = program.find_subcommand_mut(task).expect("the task exists");
    task.print_long_help().map_err(Failure::new)
}

/// Runs the program `soak` on a cluster of processes.
fn full_volume(tools: &tools::Tools, options: &str, size: &str, dev: bool) -> Result<u8, Failure> {
    let program = tools::build_test_program("soak")?;
    let run = format!("'{}' {options}", program.display());
    let cluster =
        cluster::Options::for_command(run, Profile::Release.unless_dev(dev)).with_mounts(2, size);
    cluster::run(Kind::Hosted, tools, &cluster)
}

/// Prints the failure, if any, and returns the exit code.
fn end(done: Result<u8, Failure>) -> ExitCode {
    match done {
        Ok(status) => ExitCode::from(status),
        Err(Failure(message)) => {
            eprintln!("xtask: {message}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Arguments;
    use clap::CommandFactory;

    #[test]
    fn reference_lists_all_tasks_and_cluster_options() {
        let page = include_str!("../../docs/internals/development.md");
        let program = Arguments::command();
        let rows =
            |name: &str| page.lines().any(|line| line.starts_with('|') && line.contains(name));
        for task in program.get_subcommands().map(clap::Command::get_name) {
            let named = [format!("`{task}`"), format!("`{task} ")];
            assert!(named.iter().any(|name| rows(name)), "{task} is missing");
        }
        let cluster = program.find_subcommand("qemu").expect("the task exists");
        let options: Vec<&str> = cluster.get_arguments().filter_map(clap::Arg::get_long).collect();
        assert!(options.len() > 8, "{options:?}");
        for option in options {
            let named = [format!("`--{option}`"), format!("`--{option} ")];
            assert!(named.iter().any(|name| rows(name)), "--{option} is missing");
        }
    }
}
