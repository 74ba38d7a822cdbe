//! The command line. xtask includes this file, to print the help without building the program.

use clap::Parser;
use std::path::PathBuf;

/// Measures the cost of the metadata engine.
#[derive(Parser)]
#[command(name = "engine")]
pub(crate) struct Options {
    /// Number of inodes, at most 10000000. 100000 and 1000000 are also measured if they are
    /// smaller.
    #[arg(long, default_value_t = 1_000_000)]
    pub(crate) inodes: u64,
    /// Measure only the given number of inodes.
    #[arg(long)]
    pub(crate) alone: bool,
    /// Directory for the volume's file.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    pub(crate) dir: PathBuf,
    /// Seed for names, directories and samples.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Measure only reads, in a prebuilt tree.
    #[arg(long, conflicts_with = "creates")]
    pub(crate) reads: bool,
    /// Measure only creates.
    #[arg(long)]
    pub(crate) creates: bool,
}
