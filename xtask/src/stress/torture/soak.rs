//! The options and the prerequisites of `torture --hosts`, which the program `torture` carries out.

use super::Options;
use crate::published::FSX;
use crate::tools::{
    Failure, IP, PGREP, PYTHON, Profile, QEMU, SQLITE, Tools, build_program, build_test_program,
    target,
};
use crate::{guests, image, package};
use std::path::PathBuf;
use std::process::Command;

#[derive(Debug, clap::Args)]
#[group(requires = "hosts", conflicts_with_all = ["voters", "qemu", "machine", "source"])]
pub(super) struct SoakOptions {
    /// Soak the whole product on 2 or 3 hosts that fail too: processes in network namespaces, or
    /// Linux guests on that kind of disk. Needs root.
    #[arg(long, value_parser = ["processes", "iscsi", "nvme"])]
    pub(super) hosts: Option<String>,
    /// Changes per second, at most. The default is 100, or 10 with guests.
    #[arg(long)]
    rate: Option<u32>,
    /// Only these events, separated by commas. An unknown name lists them all.
    #[arg(long)]
    events: Option<String>,
    /// Only events that end no process. Fail if descriptors, threads or memory keep growing.
    #[arg(long)]
    steady: bool,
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

/// Builds what the soak needs, and returns its command.
pub(super) fn command(tools: &Tools, options: &Options, hosts: &str) -> Result<Command, Failure> {
    let Options { mounts, minutes, every, longest_ms, seed, dev, soak, .. } = options;
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new("--hosts needs root"));
    }
    let (torture, has_guests) = (build_test_program("torture")?, hosts != "processes");
    // In a network namespace of its own, it has no route out.
    let mut command = Command::new("unshare");
    command.arg("--net").arg(torture).arg("soak");
    if has_guests {
        command.arg("--guest-image").arg(guests::build_image(tools)?).arg("--package");
        command.arg(file(soak.package.as_ref(), || package::uncompressed(tools, *dev))?);
    } else {
        tools.need_mounts()?;
        tools.need_all(&[IP, QEMU, PGREP, PYTHON, SQLITE])?;
    }
    match (!soak.no_fsx).then(|| FSX.provide(tools)) {
        None => {}
        Some(Err(Failure(why))) if tools.option().is_some() => {
            eprintln!("xtask: the soak runs without fsx: {why}");
        }
        Some(program) => _ = command.arg("--fsx").arg(program?),
    }
    let rate = soak.rate.unwrap_or(if has_guests { 10 } else { 100 });
    let words = format!(
        "--hosts={hosts} --mounts={mounts} --minutes={minutes} --every={every} --seed={seed} \
         --longest-ms={longest_ms} --rate={rate}"
    );
    command.args(words.split(' ')).args(soak.steady.then_some("--steady"));
    command.args(soak.events.iter().flat_map(|it| ["--events", it]));
    command.args(soak.corrupt.iter().flat_map(|it| ["--corrupt", it]));
    command
        .arg("--program")
        .arg(file(soak.program.as_ref(), || build_program(Profile::Release.unless_dev(*dev)))?);
    command.arg("--server-image").arg(file(soak.server_image.as_ref(), image::build)?);
    let steady = if soak.steady { "-steady" } else { "" };
    command.arg("--logs").arg(target().join(format!("torture/{hosts}{steady}-{seed}")));
    Ok(command)
}
