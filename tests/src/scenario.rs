//! Simulation scenarios: the programs on the hosts, the injected faults, and the checkers.
//!
//! # Invariants
//!
//! * A run is a function of its seed.
//! * A scenario's fault budget lists the faults that its nodes must survive. Each of them must
//!   occur, given enough seeds.

pub mod chaos;
pub mod coherence;
mod configurer;
pub mod copies;
pub mod counter;
pub mod events;
pub mod features;
pub mod full;
mod leader_link;
pub mod mount;
pub mod mutation_matrix;
mod operator;
pub mod outage;
pub mod permissions;
pub mod readers;
pub mod register;
pub mod reservations;
pub mod scale;
pub mod scripted;
pub mod scrub;
pub mod server;
mod session;

use crate::check::Violation;
use crate::sim::faults::{Coverage, Fault, FaultSet};
use crate::sim::world::World;
use std::time::Duration;

/// A simulation scenario.
pub struct Scenario {
    /// The name that `sim --scenario` takes.
    pub name: &'static str,
    /// The faults that must each occur, given enough seeds.
    pub required_faults: fn() -> FaultSet,
    /// The report counters that must be nonzero, given enough seeds.
    pub required_work: &'static [&'static str],
    /// Target counts for a long run.
    pub goals: &'static [(&'static str, u64)],
    /// The target count of each required fault in a long run, if there is one.
    pub fault_goal: Option<u64>,
    /// The features and the operator's events that its seeds draw, if it has mounts.
    pub events: Option<events::Rules>,
    /// Builds the world for a seed.
    pub world: fn(u64) -> World,
    /// Duration of the fault injection phase.
    pub faulty: Duration,
    /// Time allowed for settling after faults stop.
    pub settles_within: Duration,
}

/// Every scenario.
pub const ALL: &[Scenario] = &[
    counter::SCENARIO,
    scrub::SCENARIO,
    server::SCENARIO,
    chaos::SCENARIO,
    readers::SCENARIO,
    mount::SCENARIO,
    mount::growth::SCENARIO,
    mount::trims::SCENARIO,
    mount::archive::SCENARIO,
    mount::export::SCENARIO,
    permissions::SCENARIO,
    register::SCENARIO,
    copies::SCENARIO,
    coherence::SCENARIO,
    coherence::UNDER_FAULTS,
    coherence::listings::SCENARIO,
    coherence::rejoin::SCENARIO,
    full::SCENARIO,
];

/// The result of a run.
#[derive(Debug, Clone)]
pub struct Report {
    /// The hash of everything observable.
    pub hash: u64,
    /// The violation found, if any.
    pub violation: Option<Violation>,
    /// How often each fault occurred.
    pub coverage: Coverage,
    /// Counters of the work done.
    pub work: Vec<(&'static str, u64)>,
}

impl Scenario {
    /// Finds a scenario by its name or an alias.
    #[must_use]
    pub fn find(name: &str) -> Option<&'static Scenario> {
        let name = if name == "storm" { chaos::SCENARIO.name } else { name };
        ALL.iter().find(|scenario| scenario.name == name)
    }

    /// All target counts for a long run, including those of faults.
    pub fn all_goals(&self) -> impl Iterator<Item = (String, u64)> {
        let demanded = (self.required_faults)();
        let faults = self.fault_goal.into_iter().flat_map(move |goal| {
            let faults = Fault::ALL.iter().filter(move |fault| demanded.has(**fault));
            faults.map(move |fault| (format!("{fault:?}"), goal))
        });
        let work = self.goals.iter().map(|(what, count)| ((*what).to_owned(), *count));
        work.chain(faults)
    }

    /// Runs the first `seeds` seeds.
    ///
    /// # Panics
    ///
    /// If one has a violation, or none does some of the required work.
    pub fn assert_passes(&self, seeds: u64) {
        let reports: Vec<Report> =
            (0..seeds).map(|seed| self.run(&mut (self.world)(seed))).collect();
        for (seed, report) in reports.iter().enumerate() {
            assert!(report.violation.is_none(), "seed {seed}: {:?}", report.violation);
        }
        let work = || reports.iter().flat_map(|report| &report.work);
        for what in self.required_work {
            assert!(work().any(|(name, count)| name == what && *count > 0), "no {what}");
        }
    }

    /// Runs a world of this scenario: faults first, then none until it has settled.
    pub fn run(&self, world: &mut World) -> Report {
        let result = world.run(self.faulty).and_then(|()| world.settle(self.settles_within));
        Report {
            hash: world.trace().hash(),
            violation: result.err(),
            coverage: world.coverage().clone(),
            work: world.stats_report(),
        }
    }
}
