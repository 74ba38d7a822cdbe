//! A Kubernetes cluster in namespaces: builds the image, and runs `tests/kubernetes/main.py`.

use crate::package::oci;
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
    /// The checks to run: values, page, claims, access, isolation, metrics, postgres, faults,
    /// uninstall, wiped, external, numbers. Default: all, or none with `--keep`.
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
    python.arg("--image").arg(oci::archive(&dir, &programs)?).arg("--directory").arg(dir);
    python.arg(format!("--minutes={}", options.minutes)).args(options.keep.then_some("--keep"));
    let error = python.args(&options.checks).exec();
    Err(Failure(format!("cannot run {}: {error}", PYTHON.program)))
}
