//! The command line. xtask includes this file, to print the help without building the program.

use clap::Parser;

/// Cuts the power at every write of small workloads, and checks recovery.
#[derive(Debug, Parser)]
pub(crate) struct Options {
    /// Maximum number of operations in a workload.
    #[arg(long, default_value_t = 3)]
    pub(crate) operations: u32,
    /// Run only the workload of these operations.
    #[arg(long, value_delimiter = ',')]
    pub(crate) acts: Vec<String>,
    /// Activate this mutant in all nodes.
    #[cfg(debug_assertions)]
    #[arg(long)]
    pub(crate) mutant: Option<String>,
}
