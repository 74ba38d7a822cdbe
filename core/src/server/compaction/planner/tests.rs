//! Tests of write throttling during remote compactions.

use super::super::job::Job;
use super::Planner;
use crate::btree::rig::carve;
use crate::format::ClientId;
use crate::format::records::ManifestEntry;
use crate::format::root::LEVELS;
use crate::lsm::manifest::Run;
use crate::lsm::picker::{Pick, Policy};
use crate::server::compaction::delays::{REMOTE_RESULT_TIMEOUT, THROTTLE_TIMEOUT};
use crate::server::limits::ServerLimits;
use core::time::Duration;
use outrider_hal::Instant;
use zerocopy::FromZeros;

/// The number of level 0 runs at which transactions are throttled.
const LIMIT: u64 = 8;

fn planner() -> Planner<'static> {
    let compaction = Policy { level_0_runs: 4, ..ServerLimits::for_clients(1).compaction };
    let limits = ServerLimits { compaction, level_0_max: LIMIT, ..ServerLimits::for_clients(1) };
    carve(|arena| Planner::carve(arena, &limits))
}

/// A compaction of this many level 0 runs into level 1.
fn new_pick(runs: u64) -> Pick {
    let run = |order| Run { level: 0, order, entry: ManifestEntry::new_zeroed() };
    let uppers = (0..runs).map(run).collect();
    let lowers = heapless::Vec::new();
    Pick { uppers, lowers, target: 1, tail_after: None, drop_tombstones: false }
}

fn level_0(runs: u64) -> [u64; LEVELS] {
    let mut level_runs = [0; LEVELS];
    level_runs[0] = runs;
    level_runs
}

#[test]
fn slow_remote_compaction_stops_throttling_writes() {
    let planner = planner();
    let asked_at = Instant(0).plus(Duration::from_secs(100));
    assert!(planner.throttles_writes(&level_0(LIMIT), false), "a compaction is about to start");
    assert!(!planner.throttles_writes(&level_0(LIMIT - 1), true));
    let pick = Some(new_pick(LIMIT));
    planner.jobs[0] = Job { client: ClientId(1), id: 1, pick, asked_at, ..Job::NONE };
    assert!(planner.throttles_writes(&level_0(LIMIT), false));
    assert_eq!(planner.jobs[0].next().deadline(), Some(asked_at.plus(THROTTLE_TIMEOUT)));
    planner.jobs[0].is_slow = true;
    assert!(!planner.throttles_writes(&level_0(LIMIT), false), "the slow job has all the runs");
    assert!(planner.throttles_writes(&level_0(LIMIT), true), "a local compaction is running");
    assert!(planner.throttles_writes(&level_0(2 * LIMIT), false), "other runs can be compacted");
    assert_eq!(planner.jobs[0].next().deadline(), Some(asked_at.plus(REMOTE_RESULT_TIMEOUT)));
}

#[test]
fn backlog_delays_only_large_transactions_and_for_a_second_at_most() {
    let limits = ServerLimits::for_clients(1);
    let mut planner = carve(|arena| Planner::carve(arena, &limits));
    let delay_ms = |planner: &Planner<'_>, runs, blocks| {
        planner.backlog_delay(&level_0(runs), false, || blocks).as_millis()
    };
    assert_eq!([64, 65, 100, 1000].map(|runs| delay_ms(&planner, runs, 256)), [0, 10, 360, 1000]);
    assert_eq!(delay_ms(&planner, 100, 255), 0);

    planner.is_tight = true;
    assert_eq!(delay_ms(&planner, 100, 256), 0, "it may free what compaction needs");
    planner.is_tight = false;
    planner.on_failed(Instant(0), Duration::from_secs(5), false);
    assert_eq!(delay_ms(&planner, 100, 256), 0, "no compaction is running");
}
