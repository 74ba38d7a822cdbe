//! The table of pairs: in how many runs a scenario, an event and a released set of features have
//! met. An event counts only in a run in which it had an effect.

use super::Event;
use crate::scenario::features::{self, RELEASED};
use crate::scenario::{ALL, Report, Scenario};
use std::collections::BTreeMap;
use std::fmt;

/// One half of a pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Factor {
    /// The scenario of this name.
    Scenario(&'static str),
    /// An event.
    Event(Event),
    /// The released set of features of this name, together with those that the scenario needs.
    Release(&'static str),
}

impl fmt::Display for Factor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Factor::Scenario(name) | Factor::Release(name) => f.pad(name),
            Factor::Event(event) => f.pad(&format!("{event:?}").to_lowercase()),
        }
    }
}

/// Two factors, in ascending order.
pub type Pair = (Factor, Factor);

/// The pairs of a run that has these events.
pub fn pairs_of(scenario: &Scenario, seed: u64, has: impl Fn(Event) -> bool) -> Vec<Pair> {
    let mut factors = vec![Factor::Scenario(scenario.name)];
    factors.extend(Event::ALL.into_iter().filter(|event| has(*event)).map(Factor::Event));
    let release = RELEASED.iter().find(|(_, set)| *set == features::draw(seed));
    factors.extend(release.map(|(name, _)| Factor::Release(name)));
    let all = factors.iter().flat_map(|one| factors.iter().map(|other| (*one, *other)));
    all.filter(|(one, other)| one < other).collect()
}

/// The number of runs of each pair.
#[derive(Debug, Default)]
pub struct Pairs(BTreeMap<Pair, u64>);

impl Pairs {
    /// An empty table.
    #[must_use]
    pub const fn new() -> Pairs {
        Pairs(BTreeMap::new())
    }

    /// Counts a run.
    pub fn add(&mut self, scenario: &Scenario, seed: u64, report: &Report) {
        let has = |event: Event| {
            report.work.iter().any(|(name, count)| *name == event.counter() && *count > 0)
        };
        for pair in pairs_of(scenario, seed, has) {
            *self.0.entry(pair).or_default() += 1;
        }
    }

    /// The pairs that no run has had, although no scenario omits them.
    #[must_use]
    pub fn missing(&self) -> Vec<Pair> {
        let all = rows().flat_map(|row| columns().map(move |column| (row, column)));
        all.filter(|pair| is_required(*pair) && !self.0.contains_key(pair)).collect()
    }
}

fn rows() -> impl Iterator<Item = Factor> {
    let scenarios = ALL.iter().filter(|it| it.events.is_some());
    scenarios.map(|it| Factor::Scenario(it.name)).chain(Event::ALL.map(Factor::Event))
}

fn columns() -> impl Iterator<Item = Factor> {
    let releases = RELEASED.map(|(name, _)| Factor::Release(name));
    Event::ALL.map(Factor::Event).into_iter().chain(releases)
}

fn is_required(pair: Pair) -> bool {
    let (Factor::Scenario(name), Factor::Event(event)) = pair else { return pair.0 < pair.1 };
    Scenario::find(name).and_then(|it| it.events).is_some_and(|rules| !rules.omits(event))
}

impl fmt::Display for Pairs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = |column: Factor| column.to_string().len().max(4) + 1;
        write!(f, "{:<12}", "runs")?;
        columns().try_for_each(|column| write!(f, "{column:>0$}", width(column)))?;
        for row in rows() {
            write!(f, "\n{row:<12}")?;
            for column in columns() {
                let count = self.0.get(&(row, column)).unwrap_or(&0).to_string();
                let text = if is_required((row, column)) { &count } else { "-" };
                write!(f, "{text:>0$}", width(column))?;
            }
        }
        for scenario in ALL {
            for (event, reason) in scenario.events.iter().flat_map(|rules| rules.omitted) {
                write!(f, "\n{} omits {}: {reason}", scenario.name, Factor::Event(*event))?;
            }
        }
        Ok(())
    }
}
