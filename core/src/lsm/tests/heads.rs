//! Tests of level-0 runs with the same first key. A manifest scan that resumed after each run's
//! first key would see only one of them.

use super::*;

#[test]
fn runs_that_begin_at_one_key_are_all_read() {
    let mut fixture = Fixture::new(11, CHANGE_MAX as u32);
    let first = (0..KEYS).map(key).min().unwrap();
    for turn in 1..60 {
        let own = key(turn * 7 % KEYS);
        let value = |len| Some(std::vec![turn as u8; len]);
        // Some runs have a tombstone for the shared first key.
        let head = if turn % 5 == 0 { None } else { value(40) };
        fixture.record([(own, value(300)), (first, head)].into_iter().collect());
    }
    fixture.settle();
    fixture.commit();
    assert!(list_runs(&mut fixture).iter().filter(|run| run.level == 0).count() == 59);
    for n in 0..KEYS {
        fixture.read(point(n), SMALLEST);
    }
    fixture.settle();
}
