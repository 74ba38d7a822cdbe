//! The outage that users see when a leader ends, in virtual time.
#![allow(clippy::unwrap_used, reason = "tests")]

use outrider_tests::scenario::outage::{End, FailoverTimes, run};
use std::time::Duration;

const SEEDS: u64 = 8;

/// Measures failovers over several seeds, and prints one line for each milestone.
fn measure(end: End) -> Vec<FailoverTimes> {
    let all: Vec<FailoverTimes> = (0..SEEDS).map(|seed| run(seed, end).unwrap()).collect();
    let row = |what: &str, of: fn(&FailoverTimes) -> Duration| {
        let mut times: Vec<u128> = all.iter().map(|took| of(took).as_millis()).collect();
        times.sort_unstable();
        let (middle, most) = (times[times.len() / 2], times[times.len() - 1]);
        println!("{end:?}: {what:<9} {:>5} {middle:>5} {most:>5} ms", times[0]);
    };
    row("released", |took| took.slot_released);
    row("elected", |took| took.elected);
    row("serving", |took| took.serving);
    row("first", |took| took.first);
    row("welcomed", |took| took.welcomed);
    row("waited", |took| took.waited);
    let reads = all.iter().map(|took| took.reads).max();
    println!("{end:?}: reads at most {}", reads.unwrap_or(0));
    all
}

#[track_caller]
fn assert_all(took: &[FailoverTimes], bound: Duration) {
    let late = took.iter().find(|took| took.waited >= bound);
    assert!(late.is_none(), "{late:?}");
}

#[test]
fn failover_after_shutdown_is_brief() {
    assert_all(&measure(End::Stopped), Duration::from_millis(100));
}

#[test]
fn second_failover_soon_after_first_is_brief() {
    assert_all(&measure(End::StoppedSoon), Duration::from_millis(200));
}

#[test]
fn failover_after_kill_waits_for_lease() {
    assert_all(&measure(End::Killed), Duration::from_millis(2000));
}

#[test]
fn failover_after_host_death_is_bounded() {
    assert_all(&measure(End::HostDies), Duration::from_millis(2500));
}
