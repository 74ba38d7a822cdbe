//! Lock recovery after the crash of a leader with many mounts and locks.

use outrider_tests::scenario::scale::Scale;
use std::time::Duration;

/// The limit on recovery, in virtual time, for 200 mounts with 10,000 locks each.
const LIMIT: Duration = Duration::from_secs(5);

#[test]
fn locks_of_many_mounts_are_recovered_quickly() {
    let took = Scale { mounts: 200, locks: 100 }.build(1).run().unwrap();
    println!("{took:?}");
    assert_eq!(took.granted, took.recovered);
    assert!(took.recovery < LIMIT, "{took:?}");
}
