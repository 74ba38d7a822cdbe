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
mod options;
mod prebuilt_tree;
mod reader_only;
mod table;
mod volume;

use clap::Parser;
use measure::Figures;
use options::Options;
use std::io;
use std::process::ExitCode;

/// The baseline size.
const INODES_FEW: u64 = 100_000;
/// The largest size allowed, because larger ones take too long.
const INODES_MANY: u64 = 10_000_000;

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
