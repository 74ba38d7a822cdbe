//! The `ageing` benchmark: what a volume costs after long use, beside btrfs.
//!
//! # Invariants
//!
//! * Each part has a new volume on the slow disk, and the same random choices on each file system.
//! * Every result is a count, or a ratio of counts. None is asserted.
//! * Standard output has only the table. A part that fails does not discard the other results.

mod files;
mod parts;
mod site;

use crate::interrupt::Interrupt;
use crate::tools::{Failure, Profile, Tool, Tools, build_program};
use clap::Parser;
use clap::builder::PossibleValuesParser;
use parts::{PARTS, Part};
use site::{Site, System};
use std::path::PathBuf;

const BTRFS: [Tool; 2] = [
    Tool { program: "btrfs", package: "btrfs-progs" },
    Tool { program: "filefrag", package: "e2fsprogs" },
];

#[derive(Parser)]
#[command(name = "cargo xtask bench ageing", about = "Compare an aged volume with btrfs")]
struct Options {
    /// Run only these parts.
    #[arg(value_parser = PossibleValuesParser::new(PARTS.iter().map(|part| part.name)))]
    parts: Vec<String>,
    /// Measure this `outrider` program, instead of building one.
    #[arg(long, value_name = "PROGRAM", conflicts_with = "dev")]
    program: Option<PathBuf>,
    /// Also measure this `outrider` program, such as an older build; may be repeated.
    #[arg(long, value_name = "PROGRAM")]
    beside: Vec<PathBuf>,
    /// Skip btrfs.
    #[arg(long)]
    alone: bool,
    /// Use the tests' quick build of the program.
    #[arg(long)]
    dev: bool,
}

/// Runs the benchmark, and prints a Markdown table.
pub(crate) fn run(tools: &Tools, options: &[String]) -> Result<(), Failure> {
    let name = "cargo xtask bench ageing".to_owned();
    let options = Options::parse_from(std::iter::once(&name).chain(options));
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new("the ageing benchmark needs root"));
    }
    tools.need_mounts()?;
    let (systems, interrupt) = (systems(tools, &options)?, Interrupt::catch()?);
    let names = Vec::from_iter(systems.iter().map(|(name, _)| name.as_str()));
    let mut table =
        format!("| count | {} |\n|{}\n", names.join(" | "), "---|".repeat(names.len() + 1));
    let is_wanted =
        |part: &&Part| options.parts.is_empty() || options.parts.iter().any(|it| it == part.name);
    let mut outcome = Ok(());
    for part in PARTS.iter().filter(is_wanted) {
        let mut rows = Vec::from_iter(part.rows.iter().map(|row| format!("| {row} |")));
        for (name, system) in &systems {
            let cells = measure(part, name, system, &interrupt).unwrap_or_else(|failure| {
                eprintln!("xtask: {failure}");
                outcome = Err(Failure(format!("the part {} has failed on {name}", part.name)));
                vec!["failed".to_owned(); rows.len()]
            });
            assert_eq!(cells.len(), rows.len(), "a part has a result for each row");
            rows.iter_mut().zip(cells).for_each(|(row, cell)| *row += &format!(" {cell} |"));
        }
        table.extend(rows.into_iter().map(|row| row + "\n"));
        if interrupt.is_requested() {
            outcome = Err(Failure::new("interrupted"));
            break;
        }
    }
    print!("{table}");
    outcome
}

/// The columns, with their names.
fn systems(tools: &Tools, options: &Options) -> Result<Vec<(String, System)>, Failure> {
    let outrider = |path: &PathBuf| {
        path.canonicalize().map(System::Outrider).map_err(|error| Failure::at(path, error))
    };
    let build = || build_program(Profile::Dist.unless_dev(options.dev));
    let program = options.program.clone().map_or_else(build, Ok)?;
    let mut systems = vec![("Outrider".to_owned(), outrider(&program)?)];
    for other in &options.beside {
        systems.push((other.display().to_string(), outrider(other)?));
    }
    if !options.alone {
        tools.need_all(&BTRFS)?;
        systems.push(("btrfs".to_owned(), System::Btrfs));
    }
    Ok(systems)
}

/// The cells of a part in one column.
fn measure(
    part: &Part,
    name: &str,
    system: &System,
    interrupt: &Interrupt,
) -> Result<Vec<String>, Failure> {
    if interrupt.is_requested() || matches!(system, System::Btrfs) && !part.suits_btrfs {
        return Ok(vec![String::new(); part.rows.len()]);
    }
    eprintln!("xtask: {} on {name}", part.name);
    let mut site = Site::new(system, part.mib, part.has_snapshots, interrupt)?;
    let cells = (part.run)(&mut site).and_then(|cells| site.stop().map(|()| cells));
    cells.map_err(|error| Failure(format!("{error}\n{}", site.log())))
}
