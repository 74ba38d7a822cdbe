//! The `torture` workload on a cluster of processes or guests, with faults injected into its
//! servers; or with `--hosts`, the soak of the whole product.

mod soak;

use crate::cluster::{self, Kind, Plan};
use crate::guest::Machine;
use crate::tools::{Failure, Profile, Tools, build_test_program, root};
use clap::builder::ArgPredicate;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::time::Duration;

/// Size of the volume.
const SIZE: &str = "1G";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Number of servers. Without --qemu, the last one is embedded in a mount.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=7))]
    voters: u8,
    /// Number of mounts.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=16))]
    mounts: u16,
    /// Run all servers as guests.
    #[arg(long)]
    qemu: bool,
    /// The guests' machine type.
    #[arg(long, value_enum, default_value_t = Machine::Microvm)]
    machine: Machine,
    /// Duration of the run.
    #[arg(long, default_value_t = 10.0)]
    minutes: f64,
    /// Seconds between two faults, on average.
    #[arg(long, default_value_t = 15.0)]
    every: f64,
    /// Fail if an operation takes longer than this many milliseconds. With --hosts, the default is
    /// 300000.
    #[arg(long, default_value_t = 10_000)]
    #[arg(default_value_if("hosts", ArgPredicate::IsPresent, "300000"))]
    longest_ms: u64,
    /// Seed for the random choices.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The tree that the workload copies. The default is a part of Outrider's sources.
    #[arg(long, value_name = "DIR")]
    source: Option<PathBuf>,
    /// Use the tests' quick build of the program.
    #[arg(long)]
    dev: bool,
    #[command(flatten)]
    soak: soak::SoakOptions,
}

/// Runs the workload, and returns the exit status.
pub(crate) fn run(tools: &Tools, options: &Options) -> Result<u8, Failure> {
    if let Some(hosts) = &options.soak.hosts {
        // It takes this process's place, so that it gets the signals.
        return Err(Failure::new(soak::command(tools, options, hosts)?.exec()));
    }
    let program = build_test_program("torture")?;
    let source = options.source.clone().unwrap_or_else(|| root().join("core/src"));
    let duration = Duration::from_secs_f64(options.minutes * 60.0);
    let run = format!(
        "'{}' --seconds {} --seed {} --longest-ms {} --source '{}'",
        program.display(),
        duration.as_secs_f64(),
        options.seed,
        options.longest_ms,
        source.display()
    );
    let every = Duration::from_secs_f64(options.every);
    let plan = Plan { every, duration, seed: options.seed };
    let (kind, voting) = if options.qemu { (Kind::Qemu, 0) } else { (Kind::Hosted, 1) };
    let cluster = cluster::Options::for_command(run, Profile::Release.unless_dev(options.dev))
        .with_mounts(options.mounts, SIZE)
        .with_servers(options.voters - voting, options.mounts, voting, options.machine);
    cluster::run_with_faults(kind, tools, &cluster, Some(plan))
}
