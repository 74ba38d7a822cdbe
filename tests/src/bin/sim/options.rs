//! The command line. xtask includes this file, to print the help without building the program.

use clap::Parser;

/// Simulates clusters under faults.
#[derive(Debug, Parser)]
pub(crate) struct Options {
    /// The scenario [default: all, in turn].
    #[arg(long)]
    pub(crate) scenario: Option<String>,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    pub(crate) seed: u64,
    /// How many seeds.
    #[arg(long, default_value_t = 1)]
    pub(crate) seeds: u64,
    /// Stop after about this time. Each scenario gets an equal share, and at least one seed.
    /// --demand then applies only to those that have run all their seeds.
    #[arg(long)]
    pub(crate) minutes: Option<u32>,
    /// How many seeds to run at a time.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(crate) jobs: u16,
    /// Give every seed's volume this feature.
    #[arg(long, value_name = "FEATURE")]
    pub(crate) with: Option<String>,
    /// Print the scenario's target counts for a long run.
    #[arg(long, requires = "scenario")]
    pub(crate) goals: bool,
    /// Run each seed twice and require identical runs.
    #[arg(long)]
    pub(crate) twice: bool,
    /// Require that each fault that the scenario must survive has occurred.
    #[arg(long)]
    pub(crate) demand: bool,
    /// Read each final disk with the Python reader, and compare with what a mount sees. For
    /// scenarios with files.
    #[arg(long)]
    pub(crate) read_back: bool,
    /// Print each seed's trace hash. With one seed, that is the default.
    #[arg(long)]
    pub(crate) hashes: bool,
    /// Print in how many runs each operator's event has met each scenario, each other event and
    /// each released set of features. With --demand, a complete run of all scenarios
    /// requires every pair.
    #[arg(long)]
    pub(crate) pairs: bool,
    /// Print every event.
    #[arg(long)]
    pub(crate) trace: bool,
    /// Run this scripted scenario instead.
    #[arg(long)]
    pub(crate) script: Option<String>,
    /// Activate this mutant in all nodes.
    #[cfg(debug_assertions)]
    #[arg(long)]
    pub(crate) mutant: Option<String>,
    /// Run each mutant, or only that of --mutant, until it is caught.
    #[cfg(debug_assertions)]
    #[arg(long)]
    pub(crate) mutants: bool,
    /// Run only the mutants that scripts catch, and assume that the scripts pass without them.
    #[cfg(debug_assertions)]
    #[arg(long, requires = "mutants")]
    pub(crate) scripts_only: bool,
}
