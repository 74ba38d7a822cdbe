//! The gate: all tests and all other checks, which a change must pass before it lands.
//!
//! # Invariants
//!
//! * A failed test does not keep other tests or the checks from running.
//! * No lane compiles where another lane's cargo would wait for the build directory's lock.

use crate::ci::timetable::Timetable;
use crate::ci::{checks, test};
use crate::tools::{Failure, Tools};
use std::sync::{Mutex, PoisonError};

/// Runs all tests and all checks.
pub(crate) fn run(tools: &Tools) -> Result<(), Failure> {
    let times = Timetable::default();
    let checks = Mutex::new(Ok(()));
    let tests = test::run_beside(tools, None, &times, || {
        let done = checks::check(tools, &times);
        *checks.lock().unwrap_or_else(PoisonError::into_inner) = done;
    });
    times.print();
    let checks = checks.into_inner().unwrap_or_else(PoisonError::into_inner);
    let tests = tests.finish();
    if let (Err(_), Err(Failure(checks))) = (&tests, &checks) {
        eprintln!("xtask: {checks}");
    }
    tests.and(checks)
}
