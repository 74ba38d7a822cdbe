//! Coverage of the transaction model: random steps must reach failures, refusals and waits.

use super::*;

#[test]
fn random_steps_reach_failures_refusals_and_waits() {
    let mut runner = TestRunner::deterministic();
    let (mut totals, mut lent) = (super::super::Counters::default(), 0);
    let (mut refused, mut starved, mut waits, mut unwritten) = (0, 0, 0, 0);
    for _ in 0..200 {
        let steps = prop::collection::vec(step(), 300..400).new_tree(&mut runner).unwrap();
        let mut world = World::new(250);
        for _ in 0..4 {
            world.borrow(50, None);
        }
        for step in steps.current() {
            world.take(step);
            world.loans.step();
            starved += u32::from(!world.loans.blocks.runs.admits(Effect::Grows));
        }
        unwritten += u32::from(!world.open_is_empty());
        world.finish();
        let (counters, loans) = (world.transactions.counters(), world.loans.counters());
        totals.transactions += counters.transactions;
        totals.failures += counters.failures;
        totals.runs += counters.runs;
        totals.flushes_failed += counters.flushes_failed;
        lent += loans.blocks_lent;
        refused += loans.refused;
        waits += world.waits;
        assert_eq!((loans.unusable, loans.broken_frees), (0, 0));
    }
    assert!(totals.transactions > 150, "{totals:?}");
    assert!(totals.failures > 20 && totals.flushes_failed > 20, "{totals:?}");
    assert!(totals.runs > totals.transactions, "{totals:?}");
    assert!(lent > 5000 && refused > 20, "{lent} {refused}");
    assert!(starved > 20 && waits > 20 && unwritten > 20, "{starved} {waits} {unwritten}");
}
