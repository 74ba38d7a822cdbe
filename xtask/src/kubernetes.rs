//! A Kubernetes cluster in namespaces: builds the image, and runs `tests/kubernetes/main.py`.

use crate::package::oci;
use crate::stress::upgrade::{PREVIOUS_RELEASE, build_commit};
use crate::tools::{Failure, IP, POSTGRES, PYTHON, Profile, Tool, Tools, root, target};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

const TOOLS: [Tool; 5] = [
    PYTHON,
    IP,
    POSTGRES,
    Tool { program: "openssl", package: "openssl" },
    Tool { program: "chattr", package: "e2fsprogs" },
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The checks to run: values, page, claims, access, isolation, metrics, snapshots, postgres,
    /// faults, container, shutdown, uninstall, wiped, external, corrected, upgrade, replacement,
    /// lost, numbers. Default: all, or none with `--keep`.
    checks: Vec<String>,
    /// Leave the cluster running until Ctrl-C, with the chart installed or as a failure left it.
    #[arg(long)]
    keep: bool,
    /// Use the tests' quick build of the programs.
    #[arg(long)]
    dev: bool,
    /// Take `outrider` and `outrider-csi` from this directory, instead of building them.
    #[arg(long, value_name = "DIR", conflicts_with = "dev")]
    programs: Option<PathBuf>,
    /// The release from whose chart and programs the check `upgrade` starts.
    #[arg(long, value_name = "COMMIT", default_value = PREVIOUS_RELEASE)]
    from: String,
    /// Take the programs of that release from this directory, instead of building them.
    #[arg(long, value_name = "DIR")]
    old_programs: Option<PathBuf>,
    /// A directory with the CRDs of VolumeSnapshots. Without it, the check `snapshots` only clones
    /// claims.
    #[arg(long, value_name = "DIR")]
    snapshot_crds: Option<PathBuf>,
    /// Duration of the check `faults`, which injects each fault at least once.
    #[arg(long, default_value_t = 10)]
    minutes: u32,
}

/// Replaces this process with the script, which then gets its signals.
pub(crate) fn run(tools: &Tools, options: &Options) -> Result<(), Failure> {
    tools.need_mounts()?;
    tools.need_all(&TOOLS)?;
    let programs = options
        .programs
        .clone()
        .map_or_else(|| oci::build_programs(Profile::Release.unless_dev(options.dev)), Ok)?;
    let dir = target().join("kubernetes");
    let mut python = Command::new(PYTHON.program);
    python.arg("-B").arg(root().join("tests/kubernetes/main.py"));
    let runs_all = options.checks.is_empty() && !options.keep;
    if runs_all || options.checks.iter().any(|check| check == "upgrade") {
        let build = || build_commit(&options.from, true, &oci::PROGRAMS);
        let old = options.old_programs.clone().map_or_else(build, Ok)?;
        python.args(["--old", &options.from]).arg(oci::archive(&dir.join("old"), &old)?);
    }
    if let Some(crds) = &options.snapshot_crds {
        python.arg("--snapshot-crds").arg(crds);
    }
    python.arg("--image").arg(oci::archive(&dir, &programs)?).arg("--directory").arg(dir);
    python.arg(format!("--minutes={}", options.minutes)).args(options.keep.then_some("--keep"));
    let error = python.args(&options.checks).exec();
    Err(Failure(format!("cannot run {}: {error}", PYTHON.program)))
}
