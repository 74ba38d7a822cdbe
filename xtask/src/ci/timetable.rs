//! The table of durations that ends a run of the gate, the checks or the nightly tasks.

use std::fs;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The duration of each step, in order of completion.
#[derive(Debug, Default)]
pub(crate) struct Timetable(Mutex<Vec<(String, Duration)>>);

impl Timetable {
    /// Runs `work` and records its duration.
    pub(crate) fn time<R>(&self, what: &str, work: impl FnOnce() -> R) -> R {
        let start = Instant::now();
        let result = work();
        let mut rows = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        rows.push((what.to_owned(), start.elapsed()));
        result
    }

    /// Prints one line for each step, the longest first.
    pub(crate) fn print(&self) {
        let mut rows = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        rows.sort_by_key(|(_, took)| std::cmp::Reverse(*took));
        println!("\n   seconds");
        for (what, took) in rows {
            println!("{:>10.1}  {what}", took.as_secs_f64());
        }
        if let Some(seconds) = cpu_seconds() {
            println!("{seconds:>10.1}  CPU time in total");
        }
        println!();
    }
}

/// CPU time of all child processes that have exited.
fn cpu_seconds() -> Option<f64> {
    /// `USER_HZ`, the unit of times in `/proc`.
    const TICKS: f64 = 100.0;
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The command name may contain anything. Field 3 follows it.
    let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
    let ticks = |at: usize| fields.get(at - 3)?.parse::<f64>().ok();
    Some((ticks(16)? + ticks(17)?) / TICKS)
}
