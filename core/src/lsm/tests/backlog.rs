//! Tests of lookups while level 0 has many runs.

use super::*;
use core::cell::Cell;

/// The units of work of a lookup, if this many runs span its key without having it.
fn steps_of_lookup(runs: u64) -> u64 {
    let mut fixture = Fixture::new(11, CHANGE_MAX as u32);
    let mut keys: Vec<KeyBytes> = (0..KEYS).map(key).collect();
    keys.sort_unstable();
    let (first, wanted, last) = (keys[0], keys[1], keys[2]);
    for _ in 0..runs {
        fixture.record([first, last].map(|key| (key, Some(std::vec![1]))).into_iter().collect());
    }
    fixture.settle();
    fixture.commit();

    let limits = WindowLimits { items: 1024, bytes: 1 << 16 };
    let mut fill = carve(|arena| Fill::carve(arena, &limits, &FILTER_KEY));
    fill.begin(&fixture.root().0, &wanted, &KeyRange { first: wanted, last: wanted }, Reach::Point);
    let steps = Rc::new(Cell::new(0));
    let counted = Rc::clone(&steps);
    let lookup: Op<World> = Box::new(move |_, cache, pins| {
        while fill.step(1, cache, pins)? == More::Yes {
            counted.set(counted.get() + 1);
        }
        assert_eq!(fill.found(), None);
        Ok(())
    });
    assert!(fixture.rig.submit(u64::MAX, lookup));
    fixture.rig.settle();
    steps.get()
}

#[test]
fn cost_of_a_lookup_is_linear_in_the_runs() {
    let [few, many] = [50, 200].map(steps_of_lookup);
    assert!(few >= 50 && many <= 4 * few, "{few}, {many}");
}
