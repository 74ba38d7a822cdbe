//! The dirty budget of a mount that holds fragments for its runs, and few run ids.

use super::*;
use crate::format::wire::message::RUNS_MAX;
use crate::mutant::{Mutant, activate};

/// Whether a transaction can begin when the whole dirty budget is used.
fn budget_can_be_written(ids: u32) -> bool {
    let mut world = World::new(1000);
    let lend = |pool, start, count| PoolPartRecord::new(PoolPart::new(pool, start, count));
    let mut lent: Vec<_> = (0..16).map(|n| lend(Pool::Runs, 1000 + 8 * n, 4)).collect();
    lent.push(lend(Pool::RunIds, 9, ids));
    world.loans.accept(&PoolParts::new(&lent).unwrap());
    let budget = world.loans.fitting();
    assert!(budget.dirty_items > 0);
    world.loans.reserve(budget.unassigned()).is_some()
}

#[test]
fn dirty_budget_is_limited_by_run_ids() {
    assert!((1..=2 * RUNS_MAX as u32).all(budget_can_be_written));
    activate(Some(Mutant::DirtyWithoutRunIds));
    let is_caught = !budget_can_be_written(1);
    activate(None);
    assert!(is_caught);
}
