//! The table of durations that ends a run of the gate, the checks or the nightly tasks.

use outrider_cluster::cpu;
use std::cmp::Reverse;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The steps, in order of completion.
#[derive(Debug, Default)]
pub(crate) struct Timetable(Mutex<Vec<Step>>);

#[derive(Debug, Clone)]
struct Step {
    what: String,
    elapsed: Duration,
    cpu: Duration,
}

impl Timetable {
    /// Runs `work`, and records its duration and the CPU time of its processes.
    pub(crate) fn time<R>(&self, what: &str, work: impl FnOnce() -> R) -> R {
        let (start, cpu_before) = (Instant::now(), cpu::of_thread());
        let result = work();
        let (elapsed, cpu) = (start.elapsed(), cpu::of_thread() - cpu_before);
        let mut steps = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        steps.push(Step { what: what.to_owned(), elapsed, cpu });
        result
    }

    /// Prints one line for each step, the one with the most CPU time first.
    pub(crate) fn print(&self) {
        let mut steps = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        steps.sort_by_key(|step| Reverse(step.cpu));
        println!("\n   seconds       CPU");
        for Step { what, elapsed, cpu } in steps {
            println!("{:>10.1}{:>10.1}  {what}", elapsed.as_secs_f64(), cpu.as_secs_f64());
        }
        println!("{:>20.1}  CPU time in total\n", cpu::total().as_secs_f64());
    }
}
