//! The gate: all tests and all other checks, which a change must pass before it lands.
//!
//! # Invariants
//!
//! * The tidy and document tests run first, and their failure ends the gate.
//! * No other failed test keeps the remaining tests or the checks from running.
//! * No lane compiles where another lane's cargo would wait for the build directory's lock.

use crate::ci::test::short::Passed;
use crate::ci::timetable::Timetable;
use crate::ci::{checks, test};
use crate::tools::{Failure, Tools};
use std::panic::resume_unwind;
use std::thread;

/// Runs all tests and all checks. With `after_short`, the results of `test --short` count.
pub(crate) fn run(tools: &Tools, after_short: bool) -> Result<(), Failure> {
    let passed = if after_short { Passed::take()? } else { Passed::default() };
    let times = Timetable::default();
    checks::tidy(&times)?;
    let mut programs = Ok(());
    let (tests, sources) = thread::scope(|scope| {
        // Much of a lint runs on one core, so this lane uses the time that the others leave.
        let sources = scope.spawn(|| {
            // Where that is not permitted, the other lanes only take longer.
            let _ = rustix::process::nice(test::CPU_LANE_NICE);
            checks::check_sources(tools, &times)
        });
        let tests = test::run_beside(tools, None, &passed, &times, || {
            programs = checks::check_programs(tools, &times);
        });
        (tests, sources.join().unwrap_or_else(|panic| resume_unwind(panic)))
    });
    times.print();
    let mut failures = [tests.finish(), sources, programs].into_iter().filter_map(Result::err);
    let first = failures.next();
    failures.for_each(|Failure(what)| eprintln!("xtask: {what}"));
    first.map_or(Ok(()), Err)
}
