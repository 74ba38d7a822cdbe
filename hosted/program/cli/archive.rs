//! The program `outrider-archive`, which `outrider archive` runs in this process's place.

use crate::admin::archiver::{PROGRAM, program};
use crate::failure::Failure;
use clap::Args;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;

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
    let error = program().args(&options.arguments).exec();
    Failure::new(format!("cannot run {PROGRAM}: {error}; install the package of that name"))
}
