//! `outrider quota`: limits and usage of directory trees, users and groups.

mod change;
mod limits_file;
pub(super) mod names;
mod report;

use crate::failure::Failure;
use clap::{Args, Subcommand};

/// Limit the space and inodes of directory trees, users and groups.
///
/// The volume needs the feature `quotas`: see outrider enable.
///
/// Changes need `CAP_SYS_ADMIN`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Set(change::SetOptions),
    Clear(change::ClearOptions),
    List(report::ListOptions),
    Du(report::DuOptions),
    Project(change::ProjectOptions),
    Scan(change::ScanOptions),
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    match &options.action {
        Action::Set(options) => change::set(options),
        Action::Clear(options) => change::clear(options),
        Action::List(options) => report::list(options),
        Action::Du(options) => report::du(options),
        Action::Project(options) => change::project(options),
        Action::Scan(options) => change::scan(options),
    }
}
