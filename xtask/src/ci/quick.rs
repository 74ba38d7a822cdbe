//! The check for one small step: only what the changed files can affect, and only the quick tests.
//!
//! | changed | runs |
//! |---|---|
//! | anything | the tidy and document tests |
//! | Python | its lints |
//! | a crate | formatting, lints, and the unit tests of that crate |
//! | a crate that the simulator runs | also a few seeds |

use crate::ci::timetable::Timetable;
use crate::ci::{checks, test};
use crate::tools::{Failure, Tools, cargo, output, root, succeed};
use clap::Args;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The crates whose code runs in the simulator.
const SIMULATED: [&str; 4] = ["core", "hal", "hosted", "tests"];

/// Scenarios and their seeds: the server, the client, and the kernel's caches.
const SEEDS: [(&str, Range<u32>); 3] = [("server", 0..2), ("mount", 0..2), ("coherence", 0..2)];

/// The step to check.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Check what differs from this commit.
    #[arg(long, value_name = "COMMIT", default_value = "HEAD")]
    since: String,
}

/// Runs the checks; the first that fails ends it.
pub(crate) fn run(tools: &Tools, options: &Options) -> Result<(), Failure> {
    let times = Timetable::default();
    let done = check(tools, &changed_files(&options.since)?, &times);
    times.print();
    done
}

fn check(tools: &Tools, files: &[String], times: &Timetable) -> Result<(), Failure> {
    let crates: BTreeSet<PathBuf> = files.iter().filter_map(|file| crate_of(file)).collect();
    if !crates.is_empty() {
        times.time("format", || succeed("cargo fmt", cargo().args(["fmt", "--all"])))?;
    }
    checks::tidy(times)?;
    if files.iter().any(|file| file.ends_with(".py")) {
        times.time("Python lints", || checks::lint_python(tools))?;
    }
    if crates.is_empty() {
        return Ok(());
    }
    times.time("lints", checks::lint_workspace)?;
    let is_all = crates.contains(&root());
    if crates.contains(&root().join("unikernel")) || is_all {
        times.time("lints of the image", checks::lint_image)?;
    }
    test::run_unit_tests(|dir| is_all || crates.contains(dir), times)?;
    if is_all || SIMULATED.iter().any(|name| crates.contains(&root().join(name))) {
        checks::simulate(&SEEDS, times)?;
    }
    Ok(())
}

/// The files that differ from the commit, and the new ones, from the workspace's root.
fn changed_files(since: &str) -> Result<Vec<String>, Failure> {
    let git = |arguments: &[&str]| {
        let what = format!("git {}", arguments.join(" "));
        output(&what, Command::new("git").current_dir(root()).args(arguments))
    };
    let changed = git(&["diff", "-z", "--name-only", "--no-renames", since, "--"])?;
    let new = git(&["ls-files", "-z", "--others", "--exclude-standard"])?;
    Ok([changed, new].concat().split_terminator('\0').map(str::to_owned).collect())
}

/// The folder of the crate that is built from the file. For the workspace's own settings, that is
/// the root.
fn crate_of(file: &str) -> Option<PathBuf> {
    let file = Path::new(file);
    let is_setting = file.extension().is_some_and(|end| end == "toml" || end == "lock");
    let is_source = file.extension().is_some_and(|end| end == "rs" || end == "ld");
    if !(is_setting || is_source || file.iter().any(|part| part == "src")) {
        return None;
    }
    let mut folders = file.ancestors().skip(1).map(|folder| root().join(folder));
    folders.find(|folder| folder.join("Cargo.toml").exists())
}

#[cfg(test)]
mod tests {
    use super::crate_of;
    use crate::tools::root;

    #[test]
    fn file_belongs_to_the_innermost_crate() {
        for (file, folder) in [
            ("core/src/format/key/golden.txt", "core"),
            ("hosted/src/deleted/since.rs", "hosted"),
            ("hosted/archive/Cargo.toml", "hosted/archive"),
            ("unikernel/image.ld", "unikernel"),
            ("Cargo.lock", ""),
        ] {
            assert_eq!(crate_of(file), Some(root().join(folder)), "{file}");
        }
        for file in ["README.md", "docs/start.md", "tests/scripts/hosts.py"] {
            assert_eq!(crate_of(file), None, "{file}");
        }
    }
}
