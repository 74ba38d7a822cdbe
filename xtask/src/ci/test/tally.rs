//! The results of tests, and the last lines of a run.

use crate::tools::Failure;
use std::collections::BTreeMap;
use std::env;

/// Test results.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    pub(super) passed: u64,
    pub(super) failed: u64,
    /// The name of each skipped test, and what the machine lacks for it.
    pub(super) skipped: Vec<(String, String)>,
}

impl Tally {
    /// Prints the result of one test, and counts it.
    pub(super) fn of(name: &str, result: Result<(), String>) -> Tally {
        match result {
            Ok(()) => {
                println!("test {name} ... ok");
                Tally { passed: 1, ..Tally::default() }
            }
            Err(error) => {
                println!("test {name} ... FAILED: {error}");
                Tally { failed: 1, ..Tally::default() }
            }
        }
    }

    /// One test that cannot run without `missing`.
    pub(super) fn of_skipped(name: &str, missing: &str) -> Tally {
        Tally { skipped: vec![(name.into(), missing.into())], ..Tally::default() }
    }

    pub(super) fn add(&mut self, other: Tally) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.skipped.extend(other.skipped);
    }

    /// For each reason, the number of skipped tests and their modules.
    pub(super) fn skip_reasons(&self) -> String {
        let mut modules: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (name, missing) in &self.skipped {
            modules.entry(missing).or_default().extend(name.split("::").next());
        }
        let describe = |(missing, mut modules): (&str, Vec<&str>)| {
            let count = modules.len();
            modules.sort_unstable();
            modules.dedup();
            format!("{count} for lack of {missing} ({})", modules.join(", "))
        };
        modules.into_iter().map(describe).collect::<Vec<_>>().join("; ")
    }

    /// Prints the totals as the last line of output. Fails if a test failed, or was skipped in CI.
    pub(crate) fn finish(self) -> Result<(), Failure> {
        if !self.skipped.is_empty() {
            println!("skipped tests: {}", self.skip_reasons());
        }
        println!("{} passed, {} failed, {} skipped", self.passed, self.failed, self.skipped.len());
        if self.failed > 0 {
            return Err(Failure::new("tests failed"));
        }
        match self.skipped.first().filter(|_| env::var("CI").is_ok_and(|value| value == "true")) {
            Some((name, _)) => {
                Err(Failure(format!("CI=true allows no skipped test, such as {name}")))
            }
            None => Ok(()),
        }
    }
}
