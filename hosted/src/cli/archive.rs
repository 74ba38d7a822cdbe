//! `outrider archive`: runs the program `outrider-archive` in this process's place.

use crate::failure::Failure;
use clap::Args;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

const PROGRAM: &str = "outrider-archive";

/// Move file data to a directory or an S3 bucket, and back on demand.
///
/// Runs the program outrider-archive, from this program's directory or else from PATH.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Options {
    /// A command of outrider-archive, such as run, status, verify, prune or rebuild.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Returns only if the program cannot be run.
pub(crate) fn run(options: &Options) -> Failure {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(PROGRAM));
    let program = beside.filter(|path| path.exists()).unwrap_or_else(|| PROGRAM.into());
    let error = Command::new(program).args(&options.arguments).exec();
    Failure::new(format!("cannot run {PROGRAM}: {error}; install the package of that name"))
}
