//! The test programs of the crates: built by cargo, and run here.
//!
//! A skipped test passes, and prints `skipped: needs X`. A test that tries many cases reports their
//! number in lines that begin with `counted: `.

use super::Tally;
use super::durations::{self, Growth};
use crate::ci::timetable::Timetable;
use crate::tools::{Failure, cargo, output, target};
use crate::wait::until;
use outrider_cluster::cpu;
use outrider_cluster::needs::{RUNNER_REPORTS, SKIPPED};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, io, thread};

/// Programs whose tests start processes and mounts, and mostly wait for them.
const WAITING: [&str; 4] = ["real", "driver", "outrider_hosted", "outrider"];

/// The filter for all tests that are too slow for the gate. They are marked `#[ignore]`, and run
/// only with this filter or with one that matches their names.
pub(crate) const NIGHTLY: &str = "nightly";

/// The variable that sets a test program's number of threads, and its value for those that wait.
const THREADS: &str = "RUST_TEST_THREADS";
const WAITING_THREADS: usize = 8;

/// How many of a program's slowest tests are named, and from which duration on.
const SLOW_TESTS_MAX: usize = 40;
const SLOW: Duration = Duration::from_secs(5);

/// The variable that tells tests where `outrider` and its archiver are, so that they call no cargo.
const PROGRAMS: &str = "OUTRIDER_PROGRAMS";

/// The seed of property tests. It is fixed unless the environment sets it, so that runs are
/// repeatable.
const SEED: &str = "PROPTEST_RNG_SEED";

/// On two slow cores, the CPU-bound lane hardly runs until the other lanes have ended.
const TIME_LIMIT: Duration = Duration::from_mins(75);

/// A test program.
#[derive(Debug)]
pub(super) struct Program {
    pub(super) name: String,
    /// The folder of its crate, which is its working directory.
    pub(super) dir: PathBuf,
    path: PathBuf,
}

/// The core's unit tests. Only `--package` selects one library's tests, and it gives the
/// dependencies other features. All tasks build them in this way, so that they are compiled once.
const CORE: [&str; 4] = ["test", "--no-run", "--package=outrider-core", "--lib"];

/// The arguments of cargo that select all other crates, with the whole workspace's features.
pub(crate) const WITHOUT_CORE: [&str; 2] = ["--workspace", "--exclude=outrider-core"];

/// Builds all test programs, and those that they run. That includes the unikernel's unit tests,
/// but not its image.
pub(super) fn build() -> Result<Vec<Program>, Failure> {
    let most = ["build", "--tests", "--bin=outrider", "--bin=outrider-archive", "--bin=hosts"];
    build_with(&[&[&most[..], &WITHOUT_CORE].concat(), &CORE, &["build", "--test=*"]])
}

/// Builds the test programs that are part of libraries and programs.
pub(super) fn build_unit_tests() -> Result<Vec<Program>, Failure> {
    let others = ["test", "--no-run", "--lib", "--bin=outrider", "--bin=xtask"];
    build_with(&[&CORE, &[&others[..], &WITHOUT_CORE].concat()])
}

/// Builds the core's unit tests and the tests on real mounts, with `outrider` and the simulator.
pub(super) fn build_short() -> Result<Vec<Program>, Failure> {
    build_with(&[&CORE, &["build", "--test=real", "--bin=outrider", "--bin=sim"]])
}

/// Runs cargo with each list of arguments.
fn build_with(calls: &[&[&str]]) -> Result<Vec<Program>, Failure> {
    let mut programs: Vec<Program> = Vec::new();
    for arguments in calls {
        let mut command = cargo();
        command.args(*arguments).args(["--message-format", "json-render-diagnostics"]);
        for new in output("building the tests", &mut command)?.lines().filter_map(program) {
            if !programs.iter().any(|known| known.name == new.name && known.dir == new.dir) {
                programs.push(new);
            }
        }
    }
    if programs.is_empty() {
        return Err(Failure::new("cargo built no test program"));
    }
    // Its tests take longest by far.
    programs.sort_by_key(|program| program.name != "simulated");
    Ok(programs)
}

/// The test program that a JSON message of cargo describes, if any.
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

    /// The number of its tests that run at a time.
    fn threads(&self) -> usize {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let given = env::var(THREADS).ok().and_then(|count| count.parse().ok());
        given.unwrap_or(if self.waits() { WAITING_THREADS } else { cores })
    }

    /// The names of the tests that these arguments select.
    pub(super) fn list(&self, filter: &[&str]) -> Result<Vec<String>, Failure> {
        let listed = output(&self.name, Command::new(&self.path).arg("--list").args(filter))?;
        Ok(listed.lines().filter_map(|line| line.strip_suffix(": test")).map(Into::into).collect())
    }

    /// The names of the tests that a filter of `cargo xtask test` selects.
    fn due(&self, filter: Option<&str>) -> Result<Vec<String>, Failure> {
        match filter {
            Some(NIGHTLY) => self.list(&["--ignored"]),
            Some(part) => self.list(&[part]),
            None => {
                let slow = self.list(&["--ignored"])?;
                Ok(self.list(&[])?.into_iter().filter(|test| !slow.contains(test)).collect())
            }
        }
    }

    /// The name of one of its tests among those of all programs.
    pub(super) fn full_name(&self, test: &str) -> String {
        format!("{}::{test}", self.name)
    }

    /// Runs the tests that match the filter, and whose full names `is_wanted` accepts.
    pub(super) fn run_wanted(
        &self,
        filter: Option<&str>,
        is_wanted: impl Fn(&str) -> bool,
        times: &Timetable,
    ) -> Tally {
        let due = match self.due(filter) {
            Ok(due) => due,
            Err(failure) => return Tally::of(&self.name, Err(failure.into())),
        };
        let wanted = due.iter().filter(|test| is_wanted(&self.full_name(test)));
        let mut arguments: Vec<&str> = wanted.map(String::as_str).collect();
        if arguments.is_empty() {
            return Tally::default();
        }
        arguments.extend(["--exact", "--include-ignored"]);
        times.time(&format!("tests of {}", self.name), || self.run(&arguments))
    }

    /// Runs the tests that these arguments select, and prints the results.
    pub(super) fn run(&self, filter: &[&str]) -> Tally {
        let mut command = Command::new(&self.path);
        command.current_dir(&self.dir).env("CARGO_MANIFEST_DIR", &self.dir);
        if env::var_os(SEED).is_none() {
            command.env(SEED, "0");
        }
        command.env(THREADS, self.threads().to_string());
        command.env(PROGRAMS, target().join("debug")).env(RUNNER_REPORTS, "1");
        eprintln!("xtask: running the tests of {}", self.name);
        // Without `--show-output`, passing tests cannot report skips and counts.
        command.args(filter).arg("--show-output").stdin(Stdio::null());
        let mut tally = Tally::default();
        let Ended { status, printed, growth } = match run_within(&mut command, time_limit()) {
            Ok(ended) => ended,
            Err(error) => {
                println!("cannot run {}: {error}", self.path.display());
                return Tally { failed: 1, ..tally };
            }
        };
        let mut listing = Listing::default();
        let shown = printed.lines().filter_map(|line| listing.read(line, &mut tally));
        let tests = durations::of_tests(&printed, &growth, self.threads());
        let slow = tests.iter().take(SLOW_TESTS_MAX).filter(|(_, took)| *took >= SLOW);
        let slow = slow.map(|(name, took)| format!("{:>8.1} s  {name}", took.as_secs_f64()));
        let shown: Vec<String> = shown.chain(slow).collect();
        // One call, because other lanes print too.
        println!("\ntests of {}\n{}", self.name, shown.join("\n"));
        // A failure without a count of failed tests is a crash or a hang.
        if !status.is_some_and(|status| status.success()) && tally.failed == 0 {
            match status {
                Some(status) => println!("{} ended: {status}", self.name),
                None => println!("{} hangs: killed after {:?}", self.name, time_limit()),
            }
            tally.failed = 1;
        }
        tally
    }
}

/// The time after which a test program counts as hung. It grows with `OUTRIDER_TRIALS`.
fn time_limit() -> Duration {
    let trials = env::var("OUTRIDER_TRIALS").ok().and_then(|trials| trials.parse().ok());
    TIME_LIMIT.saturating_mul(trials.unwrap_or(1).max(1))
}

/// The end of a test program.
struct Ended {
    /// `None` if it was killed. Its output then names the tests that were still running.
    status: Option<ExitStatus>,
    printed: String,
    growth: Growth,
}

/// Runs a program, and kills it at `limit`.
fn run_within(command: &mut Command, limit: Duration) -> io::Result<Ended> {
    // A pipe would stay open for as long as any process that a test has left behind.
    let output = tempfile::NamedTempFile::new()?;
    let mut child = command.stdout(output.reopen()?).spawn()?;
    let (start, mut growth) = (Instant::now(), Growth::new());
    let mut poll = || -> io::Result<_> {
        let (status, length) = (cpu::try_wait(&mut child)?, output.as_file().metadata()?.len());
        if growth.last().is_none_or(|(before, _)| *before < length) {
            growth.push((length, start.elapsed()));
        }
        Ok(status)
    };
    let status = until(limit, || poll().transpose()).transpose()?;
    if status.is_none() {
        // Not waited for: a process that is blocked on a FUSE mount may never exit.
        child.kill()?;
    }
    let printed = String::from_utf8_lossy_owned(fs::read(output.path())?);
    Ok(Ended { status, printed, growth })
}

/// A parser for a test program's output: progress, output of passed tests, output of failed tests,
/// totals.
#[derive(Debug, Default)]
struct Listing {
    /// Inside the output of passed tests.
    of_passed: bool,
    /// The test whose output this is, unless it is already counted as skipped.
    test: Option<String>,
    /// Skipped tests, which the totals count as passed.
    skipped: u64,
}

impl Listing {
    /// Parses a line, and returns what to show. For passed tests, that is only counts.
    fn read(&mut self, line: &str, tally: &mut Tally) -> Option<String> {
        if let Some(counts) = line.strip_prefix("test result:") {
            add_counts(counts, tally);
            tally.passed = tally.passed.saturating_sub(self.skipped);
            *self = Listing::default();
            return Some(line.to_owned());
        }
        match line {
            "successes:" => self.of_passed = true,
            "failures:" => self.of_passed = false,
            _ => {}
        }
        if !self.of_passed {
            let has_passed = durations::result(line).is_some_and(|(_, result)| result == "ok");
            return (!has_passed).then(|| line.to_owned());
        }
        let test = line.strip_circumfix("---- ", " stdout ----");
        if let Some(test) = test {
            self.test = Some(test.to_owned());
        } else if line.starts_with("counted: ") {
            return Some(format!("test {} ... {line}", self.test.as_ref()?));
        } else if let Some(missing) = line.strip_prefix(SKIPPED) {
            let test = self.test.take()?;
            self.skipped += 1;
            tally.add(Tally::of_skipped(&test, missing));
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
    for _ in 0..count("ignored").unwrap_or(0) {
        tally.add(Tally::of_skipped("ignored", "the option --ignored"));
    }
}

#[cfg(test)]
mod tests {
    use super::{Listing, Tally, add_counts, program, run_within};
    use std::process::Command;
    use std::time::Duration;

    #[test]
    fn hung_program_is_killed_at_the_limit() {
        let mut hangs = Command::new("sleep");
        assert_eq!(run_within(hangs.arg("600"), Duration::ZERO).unwrap().status, None);
        let mut ends = Command::new("echo");
        let ended = run_within(ends.arg("x"), Duration::from_secs(600)).unwrap();
        assert!(ended.status.unwrap().success() && ended.printed == "x\n");
    }

    #[test]
    fn test_programs_are_found_in_cargo_messages() {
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
        let mut tally = Tally { passed: 1, ..Tally::default() };
        add_counts(" ok. 12 passed; 1 failed; 3 ignored; 0 measured; 0 filtered out;", &mut tally);
        assert_eq!((tally.passed, tally.failed, tally.skipped.len()), (13, 1, 3));
    }

    #[test]
    fn skipped_test_does_not_count_as_passed() {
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
        assert_eq!((tally.passed, tally.failed, tally.skipped.len()), (3, 1, 2));
        assert!(shown.iter().any(|line| line == "test counts ... counted: 3 things"));
        assert_eq!(
            tally.skip_reasons(),
            "1 for lack of root (mounts); 1 for lack of the option --ignored (ignored)"
        );
        assert!(shown.iter().any(|line| line == "---- fails stdout ----"));
        assert!(!shown.iter().any(|line| line.contains("talks")));
    }
}
