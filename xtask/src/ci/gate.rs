//! Everything that must hold before a change lands: all tests, and all checks beside them.
//!
//! What is to be done lies in lanes, which go side by side. One computes, and gives way to the
//! others: in those, real processes and guests wait for each other most of the time, and must not
//! be kept waiting.
//!
//! # Invariants
//!
//! * A test that fails keeps nothing else from being done.
//! * No lane has cargo compile anything where another lane's cargo would wait for it.

use crate::ci::{checks, test};
use crate::tools::{Failure, Tools};
use std::fs;
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// What took how long, in the order in which it ended.
#[derive(Debug, Default)]
pub(crate) struct Timetable(Mutex<Vec<(String, Duration)>>);

impl Timetable {
    /// Does it, and notes how long it took.
    pub(crate) fn time<R>(&self, what: &str, work: impl FnOnce() -> R) -> R {
        let start = Instant::now();
        let result = work();
        let mut rows = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        rows.push((what.to_owned(), start.elapsed()));
        result
    }

    /// A line for each, the longest first.
    pub(crate) fn print(&self) {
        let mut rows = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        rows.sort_by_key(|(_, took)| std::cmp::Reverse(*took));
        println!("\n   seconds");
        for (what, took) in rows {
            println!("{:>10.1}  {what}", took.as_secs_f64());
        }
        if let Some(seconds) = processor_seconds() {
            println!("{seconds:>10.1}  of a processor for all of it");
        }
        println!();
    }
}

/// What all processes that this one has started, and that have ended, took of the processor.
fn processor_seconds() -> Option<f64> {
    /// The unit that Linux tells it in.
    const TICKS: f64 = 100.0;
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // Behind the name, which may hold anything: fields from the third on.
    let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
    let ticks = |at: usize| fields.get(at - 3)?.parse::<f64>().ok();
    Some((ticks(16)? + ticks(17)?) / TICKS)
}

/// Does the work of all lanes, side by side.
pub(crate) fn side_by_side<'a>(lanes: Vec<Box<dyn FnOnce() + Send + 'a>>) {
    thread::scope(|scope| {
        for lane in lanes {
            scope.spawn(lane);
        }
    });
}

/// Lets all others go first: whatever this thread starts computes when nobody else wants to.
pub(crate) fn give_way() {
    const NICE: i32 = 10;
    // Where that is not allowed it only takes longer.
    let _ = rustix::process::nice(NICE);
}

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
    let tests = tests.judge();
    if let (Err(_), Err(Failure(checks))) = (&tests, &checks) {
        eprintln!("xtask: {checks}");
    }
    tests.and(checks)
}
