//! Detection of nodes whose drivers would never sleep.
//!
//! # Invariants
//!
//! * A node that waits lets its driver sleep: it reports neither more work nor a deadline that has
//!   passed. Otherwise a real driver would use a whole CPU until the wait ends.

use super::World;
use super::checker::Violation;
use crate::sim::trace::HostId;
use outrider_core::node::More;
use outrider_hal::Instant;

/// The most consecutive steps after which a node may ask for another at once. That is ten times
/// what a new leader of the scenarios needs to begin its term.
const SLEEPLESS_STEPS_MAX: u32 = 5000;

impl World {
    /// Counts a step that has ended with this result and this deadline.
    pub(super) fn detect_busy_loop(&mut self, host: HostId, more: More, deadline: Option<Instant>) {
        let machine = &mut self.machines[usize::from(host.0)];
        let Some(incarnation) = &mut machine.incarnation else { return };
        let now = machine.clock.now(self.now);
        let cause = match more {
            More::Yes => "it always has more work",
            More::No if deadline.is_some_and(|at| at <= now) => "its deadline has passed",
            More::No => {
                incarnation.sleepless_steps = 0;
                return;
            }
        };
        incarnation.sleepless_steps += 1;
        if incarnation.sleepless_steps == SLEEPLESS_STEPS_MAX {
            let what = format!("{host} never sleeps: {cause}");
            self.violation.get_or_insert(Violation { at: self.now, checker: "busy loop", what });
        }
    }
}
