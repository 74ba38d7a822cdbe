//! The tests of the crates: programs that cargo builds all at once, and that are run here, several
//! at a time.
//!
//! A test that is skipped passes, and says `skipped: needs X`. One that tries many cases says how
//! many in lines that begin with `counted: `.

use super::Tally;
use crate::tools::{Failure, cargo, output};
use serde_json::Value;
use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Programs whose tests start processes and mounts, and mostly wait for them.
const WAITING: [&str; 3] = ["real", "outrider_hosted", "outrider"];

/// What random tests begin with. They try the same cases in each run, so that a change is judged by
/// nothing but itself, unless somebody wants others.
const SEED: &str = "PROPTEST_RNG_SEED";

/// A program of tests.
#[derive(Debug)]
pub(super) struct Program {
    pub(super) name: String,
    /// Where cargo would run it.
    dir: PathBuf,
    path: PathBuf,
}

/// Builds all of them, and the programs that they call. The unikernel's are among them: its image,
/// which has to be built alone, isn't.
pub(super) fn build() -> Result<Vec<Program>, Failure> {
    let mut command = cargo();
    command.args(["build", "--quiet", "--workspace", "--tests", "--bin", "outrider"]);
    command.args(["--message-format", "json-render-diagnostics"]);
    let messages = output("building all tests", &mut command)?;
    let mut programs: Vec<Program> = messages.lines().filter_map(program).collect();
    if programs.is_empty() {
        return Err(Failure::new("cargo names no program of tests"));
    }
    // Its tests take longest by far.
    programs.sort_by_key(|program| program.name != "simulated");
    Ok(programs)
}

/// The program of tests that a message of cargo tells of, if it does.
fn program(message: &str) -> Option<Program> {
    let message: Value = serde_json::from_str(message).ok()?;
    let is_test = message["profile"]["test"].as_bool()?;
    let path = message["executable"].as_str()?.into();
    let dir = Path::new(message["manifest_path"].as_str()?).parent()?.to_path_buf();
    let name = message["target"]["name"].as_str()?.to_owned();
    is_test.then_some(Program { name, dir, path })
}

impl Program {
    /// Whether its tests wait more than they compute.
    pub(super) fn waits(&self) -> bool {
        WAITING.contains(&self.name.as_str())
    }

    /// Runs its tests whose names contain the filter, and prints what they say.
    pub(super) fn run(&self, filter: Option<&str>) -> Tally {
        let mut command = Command::new(&self.path);
        command.current_dir(&self.dir).env("CARGO_MANIFEST_DIR", &self.dir);
        if env::var_os(SEED).is_none() {
            command.env(SEED, "0");
        }
        // Without `--show-output` nobody hears from a test that passes.
        command.args(filter).args(["--quiet", "--show-output"]).stdin(Stdio::null());
        let mut tally = Tally::default();
        let ended = match command.stderr(Stdio::inherit()).output() {
            Ok(ended) => ended,
            Err(error) => {
                println!("{} can't be run: {error}", self.path.display());
                return Tally { failed: 1, ..tally };
            }
        };
        let printed = String::from_utf8_lossy(&ended.stdout);
        let mut listing = Listing::default();
        let shown = printed.lines().filter_map(|line| listing.read(line, &mut tally));
        let shown: Vec<String> = shown.collect();
        // In one piece: others print, too.
        println!("\ntests of {}\n{}", self.name, shown.join("\n"));
        // Without a count of failed tests, it has not come to its end.
        if !ended.status.success() && tally.failed == 0 {
            println!("{} ended: {}", self.name, ended.status);
            tally.failed = 1;
        }
        tally
    }
}

/// What the tests of one program print, line by line: how far they are, what those said that
/// passed, what those said that failed, and the counts.
#[derive(Debug, Default)]
struct Listing {
    /// It tells of tests that passed.
    of_passed: bool,
    /// The one whose words these are, unless it is known to have been skipped.
    test: Option<String>,
    /// Tests that were skipped, which the counts have among those that passed.
    skipped: u64,
}

impl Listing {
    /// Takes the next line; answers what is to be shown. Of tests that passed, that is only what
    /// they have counted, and which were skipped, and why.
    fn read(&mut self, line: &str, tally: &mut Tally) -> Option<String> {
        if let Some(counts) = line.strip_prefix("test result:") {
            add_counts(counts, tally);
            tally.passed = tally.passed.saturating_sub(self.skipped);
            tally.skipped += self.skipped;
            *self = Listing::default();
            return Some(line.to_owned());
        }
        match line {
            "successes:" => self.of_passed = true,
            "failures:" => self.of_passed = false,
            _ => {}
        }
        if !self.of_passed {
            return Some(line.to_owned());
        }
        let test = line.strip_prefix("---- ").and_then(|rest| rest.strip_suffix(" stdout ----"));
        if let Some(test) = test {
            self.test = Some(test.to_owned());
        } else if line.starts_with("counted: ") {
            return Some(format!("test {} ... {line}", self.test.as_ref()?));
        } else if line.starts_with("skipped: needs ") {
            let test = self.test.take()?;
            self.skipped += 1;
            return Some(format!("test {test} ... {line}"));
        }
        None
    }
}

/// Adds up `ok. 3 passed; 0 failed; 1 ignored; ...`.
fn add_counts(counts: &str, tally: &mut Tally) {
    let count = |name: &str| {
        let words: Vec<&str> = counts.split([' ', ';']).filter(|word| !word.is_empty()).collect();
        let at = words.iter().position(|word| *word == name)?;
        words.get(at.checked_sub(1)?)?.parse::<u64>().ok()
    };
    tally.passed += count("passed").unwrap_or(0);
    tally.failed += count("failed").unwrap_or(0);
    tally.skipped += count("ignored").unwrap_or(0);
}

#[cfg(test)]
mod tests {
    use super::{Listing, Tally, add_counts, program};

    #[test]
    fn programs_of_tests_are_found_in_what_cargo_says() {
        let message = |executable: &str, test: bool| {
            format!(
                r#"{{"reason":"compiler-artifact","manifest_path":"/w/core/Cargo.toml",
                "target":{{"kind":["lib"],"name":"outrider_core"}},"profile":{{"test":{test}}},
                "executable":{executable}}}"#
            )
        };
        let found = program(&message("\"/w/target/debug/deps/core-1\"", true)).unwrap();
        assert_eq!((found.name.as_str(), found.dir.to_str()), ("outrider_core", Some("/w/core")));
        assert!(!found.waits());
        assert!(program(&message("null", false)).is_none());
        assert!(program(&message("\"/w/target/debug/sim\"", false)).is_none());
        assert!(program(r#"{"reason":"build-finished","success":true}"#).is_none());
    }

    #[test]
    fn counts_are_added_up() {
        let mut tally = Tally { passed: 1, failed: 0, skipped: 0 };
        add_counts(" ok. 12 passed; 1 failed; 3 ignored; 0 measured; 0 filtered out;", &mut tally);
        assert_eq!((tally.passed, tally.failed, tally.skipped), (13, 1, 3));
    }

    #[test]
    fn a_test_that_says_it_was_skipped_did_not_pass() {
        let printed = "\nrunning 5 tests\n...F.\n\nsuccesses:\n\n\
            ---- mounts stdout ----\nskipped: needs root\nskipped: needs ext4\n\n\
            ---- talks stdout ----\nsomething was skipped: needs nothing\n\n\
            ---- counts stdout ----\n3 things\ncounted: 3 things\n\n\n\
            successes:\n    counts\n    mounts\n    says_nothing\n    talks\n\n\
            failures:\n\n---- fails stdout ----\nskipped: needs luck\n\n\n\
            failures:\n    fails\n\n\
            test result: FAILED. 4 passed; 1 failed; 1 ignored; 0 measured; 0 filtered out;\n";
        let (mut tally, mut listing) = (Tally::default(), Listing::default());
        let shown: Vec<String> =
            printed.lines().filter_map(|line| listing.read(line, &mut tally)).collect();
        assert_eq!((tally.passed, tally.failed, tally.skipped), (3, 1, 2));
        assert!(shown.iter().any(|line| line == "test counts ... counted: 3 things"));
        assert!(shown.iter().any(|line| line == "test mounts ... skipped: needs root"));
        assert!(shown.iter().any(|line| line == "---- fails stdout ----"));
        assert!(!shown.iter().any(|line| line.contains("talks")));
    }
}
