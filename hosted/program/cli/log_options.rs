//! The logging options of `outrider mount` and `outrider server`.

use clap::Args;
use outrider_hosted::sys::log::{self, Directives, Level};

#[derive(Debug, Clone, Args)]
pub(crate) struct LogOptions {
    /// Also log routine events: clients that join and leave, and each step of an election.
    #[arg(short, long, conflicts_with = "quiet")]
    verbose: bool,
    /// Log only warnings and errors.
    #[arg(short, long)]
    quiet: bool,
    /// Log filter, such as debug or lock=debug,request=debug; see outrider log-level --help.
    #[arg(long, value_name = "FILTER", value_parser = Directives::parse)]
    log_level: Option<Directives>,
}

impl LogOptions {
    /// Applies the options on top of the filter from the environment.
    pub(crate) fn apply(&self) {
        if self.verbose {
            log::set_level(Level::Info);
        }
        if self.quiet {
            log::set_level(Level::Warning);
        }
        if let Some(directives) = &self.log_level {
            log::apply(directives);
        }
    }
}
