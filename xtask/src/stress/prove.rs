//! Coverage runs: seeds of one scenario for a given time, with the event counts compared against
//! the scenario's goals.

use crate::stress::simulate::sim_output;
use crate::tools::Failure;
use clap::Args;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

/// Seeds that each job runs between two checks of the time.
const BATCH: u64 = 50;

/// The scenario and the duration.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The scenario.
    scenario: String,
    /// Duration of the run. The last batch of seeds is completed.
    #[arg(long, default_value_t = 10.0)]
    minutes: f64,
    /// Number of seeds to run in parallel.
    #[arg(long, default_value_t = 1)]
    jobs: u16,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Stop early, once all the scenario's goals are reached.
    #[arg(long)]
    until_reached: bool,
}

/// Event counts by name.
type Counts = BTreeMap<String, u64>;

/// Totals over all seeds so far.
#[derive(Debug, Default)]
struct Tally {
    seeds: u64,
    sums: Counts,
}

impl Tally {
    /// The total for one event.
    fn count(&self, what: &str) -> u64 {
        self.sums.get(what).copied().unwrap_or_default()
    }

    /// The goals that are not reached.
    fn missing<'g>(&self, goals: &'g Counts) -> Vec<&'g str> {
        let goals = goals.iter().filter(|(what, goal)| self.count(what) < **goal);
        goals.map(|(what, _)| what.as_str()).collect()
    }

    /// Adds the simulator's output for a batch of `seeds` seeds.
    fn add(&mut self, seeds: u64, printed: &str) {
        self.seeds += seeds;
        for (what, count) in counts(printed) {
            *self.sums.entry(what).or_default() += count;
        }
    }

    /// The goals with their counts, followed by all counts.
    fn report(&self, goals: &Counts) -> String {
        let missing = self.missing(goals).len();
        let mut text = format!("goals: {}, not reached: {missing}\n", goals.len());
        for (what, goal) in goals {
            let count = self.count(what);
            let verdict = if count < *goal { "missing" } else { "reached" };
            let _ = writeln!(text, "{verdict}  {what:<30}{count:>14} of {goal}");
        }
        text.push_str("\nall counts\n");
        for (what, count) in &self.sums {
            let _ = writeln!(text, "  {what:<30}{count:>14}");
        }
        text
    }
}

/// Parses the counts: indented lines with a name and a number.
fn counts(text: &str) -> Counts {
    let lines = text.lines().filter_map(|line| line.strip_prefix("  "));
    let count = |line: &str| {
        let (what, count) = line.rsplit_once(' ')?;
        Some((what.trim_end().to_owned(), count.parse().ok()?))
    };
    lines.filter_map(count).collect()
}

/// Runs seeds for the given time and prints the totals. Stops at the first failing seed.
pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let Options { scenario, minutes, jobs, seed, until_reached } = options;
    let timeout = Duration::try_from_secs_f64(minutes * 60.0)
        .map_err(|_| Failure::new("--minutes takes a number of minutes"))?;
    let of = |options: &[String]| {
        let scenario = ["--scenario".to_owned(), scenario.clone()];
        sim_output(&[&scenario, options].concat())
    };
    let goals = counts(&of(&["--goals".to_owned()])?);
    let batch = BATCH * u64::from(*jobs);
    let mut tally = Tally::default();
    let start = Instant::now();
    while tally.seeds == 0
        || start.elapsed() < timeout && !(*until_reached && tally.missing(&goals).is_empty())
    {
        let printed = of(&[
            format!("--seed={}", seed.saturating_add(tally.seeds)),
            format!("--seeds={batch}"),
            format!("--jobs={jobs}"),
        ])?;
        tally.add(batch, &printed);
    }
    let minutes = start.elapsed().as_secs_f64() / 60.0;
    println!("{scenario}: {} seeds from {seed}, all clean, {minutes:.1} minutes\n", tally.seeds);
    print!("{}", tally.report(&goals));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Counts, Tally};

    const PRINTED: &str = "server: 2 seeds from 0, all clean\n  commits confirmed    7\n  \
                           crashes 1\nfaults that happened:\n  NetDrop    3\n\n";

    #[test]
    fn counts_are_summed_and_compared_with_goals() {
        let mut tally = Tally::default();
        tally.add(2, PRINTED);
        tally.add(3, PRINTED);
        assert_eq!((tally.seeds, tally.count("commits confirmed")), (5, 14));
        assert_eq!((tally.count("NetDrop"), tally.sums.len()), (6, 3));
        let goals = [("crashes", 2), ("NetDrop", 7), ("DiskRot", 1)];
        let goals: Counts = goals.map(|(what, goal)| (what.to_owned(), goal)).into();
        assert_eq!(tally.missing(&goals), ["DiskRot", "NetDrop"]);
        let report = tally.report(&goals);
        assert!(report.starts_with("goals: 3, not reached: 2\n"), "{report}");
        let line = |start: &str, end: &str| {
            report.lines().any(|line| line.starts_with(start) && line.ends_with(end))
        };
        assert!(line("reached  crashes", " 2 of 2"), "{report}");
        assert!(line("missing  NetDrop", " 6 of 7"), "{report}");
    }
}
