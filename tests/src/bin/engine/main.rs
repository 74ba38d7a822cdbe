//! The benchmark `engine`: the metadata engine's cost in I/O, server CPU time and memory. It runs
//! at the requested number of inodes, and at each smaller power of ten from 10^5.
//!
//! ```text
//! engine [--inodes N] [--alone] [--dir DIR] [--seed SEED] [--reads | --creates]
//! ```
//!
//! A server and a mount of the default size run in one thread, in real time, on a sparse file in
//! `DIR`. Everything goes through the core: a volume is formatted, filled by creates with random
//! names and directories, and measured. See [`measure`] for the method, and [`table`] for the
//! output.
//!
//! `--reads` measures only the reads for an inode, in a prebuilt tree with the shape that
//! compaction leaves. For 10^7 inodes that takes seconds instead of a quarter of an hour on a
//! dedicated core. See [`prebuilt_tree`].
//!
//! `--creates` measures only the create rate. Nothing is asserted.

mod cluster;
mod device;
mod measure;
mod prebuilt_tree;
mod reader_only;
mod table;
mod volume;

use clap::Parser;
use measure::Figures;
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

/// The baseline size.
const INODES_FEW: u64 = 100_000;
/// The largest size allowed, because larger ones take too long.
const INODES_MANY: u64 = 10_000_000;

/// Measures the cost of the metadata engine.
#[derive(Parser)]
#[command(name = "engine")]
struct Options {
    /// Number of inodes, at most 10000000. 100000 and 1000000 are also measured if they are
    /// smaller.
    #[arg(long, default_value_t = 1_000_000)]
    inodes: u64,
    /// Measure only the given number of inodes.
    #[arg(long)]
    alone: bool,
    /// Directory for the volume's file.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
    /// Seed for names, directories and samples.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Measure only reads, in a prebuilt tree.
    #[arg(long, conflicts_with = "creates")]
    reads: bool,
    /// Measure only creates.
    #[arg(long)]
    creates: bool,
}

fn main() -> ExitCode {
    outrider_api::panics::abort_on_panic();
    let options = Options::parse();
    if !(1..=INODES_MANY).contains(&options.inodes) {
        eprintln!("engine: --inodes must be between 1 and {INODES_MANY}");
        return ExitCode::FAILURE;
    }
    let mut sizes = vec![options.inodes];
    if !options.alone {
        sizes.extend([INODES_FEW, 10 * INODES_FEW].iter().filter(|few| **few < options.inodes));
        sizes.sort_unstable();
    }
    let (mut figures, mut trees) = (Vec::new(), Vec::new());
    for inodes in sizes {
        eprintln!("engine: {inodes} inodes");
        let measured = if options.reads {
            reader_only::measure(&options.dir, inodes, options.seed).map(|tree| trees.push(tree))
        } else {
            beside_small(&options, inodes).map(|at| figures.push(at))
        };
        if let Err(error) = measured {
            eprintln!("engine: {}: {error}", options.dir.display());
            return ExitCode::FAILURE;
        }
    }
    match (options.reads, options.creates) {
        (true, _) => table::print_reads(&trees),
        (false, true) => table::print_creates(&figures),
        (false, false) => table::print(&figures),
    }
    ExitCode::SUCCESS
}

/// Measures one size, and the create rate of a small volume before and after it.
fn beside_small(options: &Options, inodes: u64) -> io::Result<Figures> {
    let pace = |inodes| measure::pace(&options.dir, inodes, options.seed);
    let before = pace(INODES_FEW)?;
    let figures = match options.creates {
        true => Figures { inodes, pace: pace(inodes)?, ..Figures::default() },
        false => measure::measure(&options.dir, inodes, options.seed)?,
    };
    Ok(Figures { small: [before, pace(INODES_FEW)?], ..figures })
}
