//! The options and the prerequisites of the soak, which the program `torture` carries out.

use crate::published::FSX;
use crate::tools::{
    Failure, IP, PGREP, PYTHON, Profile, QEMU, SQLITE, Tools, build_program, build_test_program,
    target,
};
use crate::{guests, image, package};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The kind of hosts: processes in network namespaces, or Linux guests on that kind of disk.
    #[arg(value_parser = ["processes", "iscsi", "nvme"])]
    hosts: String,
    /// Number of hosts, each with a mount and a server.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=3))]
    mounts: u8,
    /// Duration of the run.
    #[arg(long, default_value_t = 10.0)]
    minutes: f64,
    /// Seconds between two events, on average.
    #[arg(long, default_value_t = 15.0)]
    every: f64,
    /// Fail if a request takes longer than this many milliseconds. With --failovers, the default is
    /// 10000.
    #[arg(long, default_value_t = 300_000, default_value_if("failovers", "true", "10000"))]
    longest_ms: u64,
    /// Seed for the random choices.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Use the tests' quick build of the program.
    #[arg(long)]
    dev: bool,
    /// Only killed servers, short partitions and short pauses, one at a time.
    #[arg(long, conflicts_with_all = ["events", "steady"])]
    failovers: bool,
    /// Run all servers as guests with the server image. Needs --failovers, and processes as hosts.
    #[arg(long, requires = "failovers")]
    images: bool,
    /// Changes per second, at most. The default is 100, or 10 with guests.
    #[arg(long)]
    rate: Option<u32>,
    /// Only these events, separated by commas. An unknown name lists them all.
    #[arg(long)]
    events: Option<String>,
    /// Only events that end no process. Fail if descriptors, threads or memory keep growing.
    #[arg(long)]
    steady: bool,
    /// Hosts die in their writes, which land later. None is fenced before the end.
    #[arg(long, conflicts_with_all = ["failovers", "steady"])]
    unfenced: bool,
    /// Do not run fsx. Otherwise it is $FSX, or is found in PATH, or is built from its crate.
    #[arg(long)]
    no_fsx: bool,
    /// Corrupt a file on the disk before the last audit, which must fail the run.
    #[arg(long, value_parser = ["bit", "lost-write"])]
    corrupt: Option<String>,
    /// Use this program, instead of building it.
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Use this server image, instead of building it.
    #[arg(long, value_name = "FILE")]
    server_image: Option<PathBuf>,
    /// Install this Debian package in the guests, instead of building one.
    #[arg(long, value_name = "FILE")]
    package: Option<PathBuf>,
}

/// The given file, or else the one that `build` returns.
fn file(
    given: Option<&PathBuf>,
    build: impl FnOnce() -> Result<PathBuf, Failure>,
) -> Result<PathBuf, Failure> {
    given.map_or_else(build, |path| path.canonicalize().map_err(|error| Failure::at(path, error)))
}

/// Replaces this process with the soak, which then gets its signals.
pub(crate) fn run(tools: &Tools, options: &Options) -> Result<(), Failure> {
    Err(Failure::new(command(tools, options)?.exec()))
}

/// Builds what the soak needs, and returns its command.
fn command(tools: &Tools, options: &Options) -> Result<Command, Failure> {
    let Options { hosts, mounts, minutes, every, longest_ms, seed, dev, .. } = options;
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new("the soak needs root"));
    }
    let torture = build_test_program("torture")?;
    let has_guests = hosts != "processes";
    // In a network namespace of its own, it has no route out.
    let mut command = Command::new("unshare");
    command.arg("--net").arg(torture).arg("soak");
    if has_guests {
        command.arg("--guest-image").arg(guests::build_image(tools)?).arg("--package");
        command.arg(file(options.package.as_ref(), || package::uncompressed(tools, *dev))?);
    } else {
        tools.need_mounts()?;
        tools.need_all(&[IP, QEMU, PGREP, PYTHON, SQLITE])?;
    }
    match (!options.no_fsx).then(|| FSX.provide(tools)) {
        None => {}
        Some(Err(Failure(why))) if tools.option().is_some() => {
            eprintln!("xtask: the soak runs without fsx: {why}");
        }
        Some(program) => _ = command.arg("--fsx").arg(program?),
    }
    let rate = options.rate.unwrap_or(if has_guests { 10 } else { 100 });
    let words = format!(
        "--hosts={hosts} --mounts={mounts} --minutes={minutes} --every={every} --seed={seed} \
         --longest-ms={longest_ms} --rate={rate}"
    );
    let modes = [
        options.steady.then_some("steady"),
        options.unfenced.then_some("unfenced"),
        options.failovers.then_some("failovers"),
        options.images.then_some("images"),
    ];
    let modes = || modes.into_iter().flatten();
    command.args(words.split(' ')).args(modes().map(|mode| format!("--{mode}")));
    command.args(options.events.iter().flat_map(|events| ["--events", events]));
    command.args(options.corrupt.iter().flat_map(|kind| ["--corrupt", kind]));
    command
        .arg("--program")
        .arg(file(options.program.as_ref(), || build_program(Profile::Release.unless_dev(*dev)))?);
    command.arg("--server-image").arg(file(options.server_image.as_ref(), image::build)?);
    let suffix: String = modes().map(|mode| ["-", mode].concat()).collect();
    command.arg("--logs").arg(target().join(format!("torture/{hosts}{suffix}-{seed}")));
    Ok(command)
}
