//! Proofs that take longer than anybody waits for at a landing: seeds of one scenario, run for a
//! while, and what they came to beside what the scenario wants counted in a proof.
//!
//! What this module deliberately doesn't know: what is simulated.

use crate::stress::simulate::sim_output;
use crate::tools::Failure;
use clap::Args;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

/// Seeds that are run between two looks at the clock, for each that runs at a time.
const BATCH: u64 = 50;

/// What is to be proved, and for how long.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The scenario.
    scenario: String,
    /// For how long; the seeds that are under way then are still finished.
    #[arg(long, default_value_t = 10.0)]
    minutes: f64,
    /// How many seeds to run at a time.
    #[arg(long, default_value_t = 1)]
    jobs: u16,
    /// The first seed: another one gives other runs.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// End sooner, once everything that the scenario wants counted has been.
    #[arg(long)]
    until_reached: bool,
}

/// What things were counted, and how often.
type Counts = BTreeMap<String, u64>;

/// What the seeds came to.
#[derive(Debug, Default)]
struct Tally {
    seeds: u64,
    sums: Counts,
}

impl Tally {
    /// How much there was of this.
    fn count(&self, what: &str) -> u64 {
        self.sums.get(what).copied().unwrap_or_default()
    }

    /// The goals that are not reached.
    fn missing<'g>(&self, goals: &'g Counts) -> Vec<&'g str> {
        let goals = goals.iter().filter(|(what, goal)| self.count(what) < **goal);
        goals.map(|(what, _)| what.as_str()).collect()
    }

    /// Adds what a run of the simulator has printed about so many seeds.
    fn add(&mut self, seeds: u64, printed: &str) {
        self.seeds += seeds;
        for (what, count) in counts(printed) {
            *self.sums.entry(what).or_default() += count;
        }
    }

    /// What was reached beside what is wanted, then all that was counted.
    fn report(&self, goals: &Counts) -> String {
        let missing = self.missing(goals).len();
        let mut text = format!("wanted: {} counts, of which {missing} are missing\n", goals.len());
        for (what, goal) in goals {
            let count = self.count(what);
            let said = if count < *goal { "missing" } else { "reached" };
            let _ = writeln!(text, "{said}  {what:<30}{count:>14} of {goal}");
        }
        text.push_str("\nall that was counted\n");
        for (what, count) in &self.sums {
            let _ = writeln!(text, "  {what:<30}{count:>14}");
        }
        text
    }
}

/// Indented lines that end in a number are counts of what stands before it.
fn counts(text: &str) -> Counts {
    let lines = text.lines().filter_map(|line| line.strip_prefix("  "));
    let count = |line: &str| {
        let (what, count) = line.rsplit_once(' ')?;
        Some((what.trim_end().to_owned(), count.parse().ok()?))
    };
    lines.filter_map(count).collect()
}

/// Runs seeds for a while, and prints what they came to. A seed that goes wrong ends it.
pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let Options { scenario, minutes, jobs, seed, until_reached } = options;
    let patience = Duration::try_from_secs_f64(minutes * 60.0)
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
        || start.elapsed() < patience && !(*until_reached && tally.missing(&goals).is_empty())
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
    fn what_is_printed_is_summed_up_beside_what_is_wanted() {
        let mut tally = Tally::default();
        tally.add(2, PRINTED);
        tally.add(3, PRINTED);
        assert_eq!((tally.seeds, tally.count("commits confirmed")), (5, 14));
        assert_eq!((tally.count("NetDrop"), tally.sums.len()), (6, 3));
        let goals = [("crashes", 2), ("NetDrop", 7), ("DiskRot", 1)];
        let goals: Counts = goals.map(|(what, goal)| (what.to_owned(), goal)).into();
        assert_eq!(tally.missing(&goals), ["DiskRot", "NetDrop"]);
        let report = tally.report(&goals);
        assert!(report.starts_with("wanted: 3 counts, of which 2 are missing\n"), "{report}");
        let line = |start: &str, end: &str| {
            report.lines().any(|line| line.starts_with(start) && line.ends_with(end))
        };
        assert!(line("reached  crashes", " 2 of 2"), "{report}");
        assert!(line("missing  NetDrop", " 6 of 7"), "{report}");
    }
}
