//! Unit tests of the timing parameters and the watcher.

extern crate std;

use super::super::*;
use super::sim::{BASE, MS, VOLUME};
use crate::arena::{Arena, REGION_ALIGN};
use crate::format::quorum::{
    BootId, HostId, Incarnation, SLOTS, Slot, SlotRecord, State, emit_blank,
};
use crate::format::{CommitNo, Term};
use core::assert_matches;
use core::mem::MaybeUninit;
use outrider_hal::{Block, BlockOp, BlockRequest, Completion, Endpoint, Instant, IoError};
use std::vec::Vec;

#[test]
fn default_timings_are_valid_and_each_violation_has_its_error() {
    assert_eq!(Timing::NORMAL.validate(), Ok(()));
    assert_eq!(Timing::FAST.validate(), Ok(()));
    assert!((20..=60_000).all(|lease_ms| Timing::of_lease(lease_ms).validate() == Ok(())));
    for wrong in [0, 19, 60_001, u32::MAX] {
        assert!(Timing::of_lease(wrong).validate().is_err(), "{wrong}");
    }
    assert!(Timing::NORMAL.failover_ms() <= 2000);
    assert!(Timing::NORMAL.idle_requests_per_second(true) <= 31);
    assert!(Timing::NORMAL.idle_requests_per_second(false) <= 26);
    let good = Timing::NORMAL;
    for (timing, error) in [
        (Timing { renew_ms: 0, ..good }, TimingError::Zero),
        (Timing { lease_ms: 60_001, ..good }, TimingError::Lease),
        (Timing { renew_ms: 334, ..good }, TimingError::Renew),
        (Timing { observe_ms: 1100, ..good }, TimingError::Observe),
        (Timing { scan_ms: 1001, ..good }, TimingError::Scan),
        (Timing { heartbeat_ms: 626, ..good }, TimingError::Heartbeat),
        (Timing { retry_ms: 251, ..good }, TimingError::Retry),
        (Timing { retry_max_ms: 49, ..good }, TimingError::Retry),
    ] {
        assert_eq!(timing.validate(), Err(error));
    }
}

#[test]
fn backoff_grows_and_saturates_at_maximum() {
    for timing in [Timing::NORMAL, Timing::FAST, Timing::of_lease(60_000)] {
        let longest = core::time::Duration::from_millis(timing.retry_max_ms.into());
        let pauses: Vec<_> = (0..200).map(|failures| timing.backoff(failures)).collect();
        assert!(pauses.is_sorted() && pauses[0].is_zero() && pauses[199] == longest);
        assert_eq!(timing.backoff(u32::MAX), longest);
    }
}

#[repr(align(4096))]
struct Region([MaybeUninit<u8>; (SLOTS + 1) * REGION_ALIGN]);

fn slot_record(slot: usize, state: State, round: u64) -> SlotRecord {
    let term = if round == 0 { Term::NONE } else { Term::new(round, slot as u8) };
    SlotRecord {
        slot: Slot::ALL[slot],
        seq: 10 + round,
        state,
        term,
        held: if state == State::Claiming { Term::NONE } else { term },
        highest_round: round,
        config_gen: 1,
        confirmed: (term, CommitNo(round)),
        lease_ms: 1000,
        mounts: 0,
        incarnation: Incarnation::default(),
        host: HostId::default(),
        boot: BootId::default(),
        endpoint: (state == State::Listening).then_some(endpoint(slot)),
        leaving: false,
        vacant: false,
        published: None,
    }
}

fn endpoint(slot: usize) -> Endpoint {
    std::net::SocketAddr::from(([192, 0, 2, slot as u8], 12345)).into()
}

/// Completes a watcher's requests from `blocks` and returns their number.
fn serve(watcher: &mut Watcher<'_>, now: Instant, blocks: &[Option<Block>]) -> usize {
    let mut requests = Vec::new();
    while let Some(request) = watcher.poll_request(now) {
        requests.push(request);
    }
    let count = requests.len();
    for request in requests {
        answer(watcher, now, blocks, request);
    }
    count
}

fn answer<'m>(
    watcher: &mut Watcher<'m>,
    now: Instant,
    blocks: &[Option<Block>],
    mut request: BlockRequest<'m>,
) {
    let BlockOp::Read(blkno, block) = &mut request.op else { panic!("a watcher only reads") };
    let result = match &blocks[(blkno.0 - BASE.0) as usize] {
        Some(found) => {
            **block = found.clone();
            Ok(())
        }
        None => Err(IoError::Device),
    };
    watcher.handle_completion(now, Completion { tag: request.tag, op: request.op, result });
}

fn disk(records: &[SlotRecord]) -> Vec<Option<Block>> {
    let mut blocks = Vec::new();
    for slot in Slot::ALL {
        let mut block = Block::ZERO;
        match records.iter().find(|record| record.slot == slot) {
            Some(record) => record.emit(&mut block, &VOLUME, BASE),
            None => emit_blank(&mut block, &VOLUME, BASE, slot),
        }
        blocks.push(Some(block));
    }
    blocks
}

fn with_watcher(test: impl FnOnce(&mut Watcher<'_>)) {
    let mut region = Region([MaybeUninit::uninit(); (SLOTS + 1) * REGION_ALIGN]);
    let mut arena = Arena::new(&mut region.0).unwrap();
    let blocks = WatcherBlocks::carve(&mut arena).unwrap();
    let voters = Slots::NONE.with(Slot::ALL[0]).with(Slot::ALL[1]);
    test(&mut Watcher::new(VOLUME, BASE, voters, Timing::NORMAL, 0, blocks).unwrap());
}

#[test]
fn only_the_newest_leader_that_listens_is_reported() {
    let old = slot_record(0, State::Listening, 4);
    let leader = |slot, round| Leader {
        term: Term::new(round, slot as u8),
        endpoint: endpoint(slot),
        seq: 10 + round,
        incarnation: Incarnation::default(),
    };
    for (records, expected) in [
        (&[][..], None),
        (&[old], Some(leader(0, 4))),
        (&[old, slot_record(1, State::Elected, 5)], None),
        (&[old, slot_record(1, State::Listening, 5)], Some(leader(1, 5))),
        (&[old, slot_record(1, State::Resigned, 5)], None),
        // A claim may yet be withdrawn.
        (&[old, slot_record(1, State::Claiming, 5)], Some(leader(0, 4))),
        (&[slot_record(0, State::Stopped, 4), slot_record(1, State::Idle, 0)], None),
    ] {
        with_watcher(|watcher| {
            assert_eq!(serve(watcher, Instant(MS), &disk(records)), SLOTS);
            assert_eq!(watcher.leader(), expected, "{records:?}");
        });
    }
}

#[test]
fn corrupt_block_is_no_leader_and_differs_from_blank() {
    with_watcher(|watcher| {
        let mut blocks = disk(&[slot_record(2, State::Listening, 3)]);
        blocks[0] = Some(Block::ZERO);
        blocks[1] = None;
        serve(watcher, Instant(MS), &blocks);
        assert_eq!(watcher.leader().map(|leader| leader.term), Some(Term::new(3, 2)));
        assert_matches!(watcher.view(Slot::ALL[0]), SlotView::Invalid(_));
        assert_eq!(watcher.view(Slot::ALL[1]), &SlotView::Unreadable(IoError::Device));
        assert_eq!(watcher.view(Slot::ALL[3]), &SlotView::Blank);
    });
}

#[test]
fn watcher_scans_once_per_interval_backs_off_on_errors_and_can_stop() {
    with_watcher(|watcher| {
        let blocks = disk(&[]);
        let mut reads = 0;
        for ms in 0..10_000 {
            reads += serve(watcher, Instant(ms * MS), &blocks);
        }
        // 3 intervals of 6 ms, 4 each of 12 and 25, 8 each of 50, 100, 200 and 400, and then 500.
        assert_eq!(reads, 51 * SLOTS);
        let dead: Vec<Option<Block>> = (0..SLOTS).map(|_| None).collect();
        let mut reads = 0;
        for ms in 10_000..50_000 {
            reads += serve(watcher, Instant(ms * MS), &dead);
        }
        assert!(reads <= 20 * SLOTS, "{reads}");
        watcher.stop_polling();
        assert_eq!(serve(watcher, Instant(100_000 * MS), &blocks), 0);
        assert_eq!(watcher.poll_timeout(), None);
        watcher.start_polling();
        assert_eq!(serve(watcher, Instant(100_000 * MS), &blocks), SLOTS);
    });
}

#[test]
fn scan_waits_for_unconfigured_slot_with_running_voter() {
    for (state, round, is_awaited) in
        [(State::Idle, 0, true), (State::Listening, 3, true), (State::Stopped, 3, false)]
    {
        with_watcher(|watcher| {
            let (blocks, slot) = (disk(&[slot_record(5, state, round)]), Slot::ALL[5]);
            assert_eq!(serve(watcher, Instant(MS), &blocks), SLOTS);
            let began = Instant(1000 * MS);
            let mut slow = None;
            while let Some(request) = watcher.poll_request(began) {
                match request.tag.0 {
                    5 => slow = Some(request),
                    _ => answer(watcher, began, &blocks, request),
                }
            }
            let end = Instant(1250 * MS);
            assert_eq!(watcher.poll_timeout(), (!is_awaited).then_some(end), "{state:?}");
            // The slot is not read again while its read is in flight.
            let reads = if is_awaited { 0 } else { SLOTS - 1 };
            assert_eq!(serve(watcher, end, &blocks), reads);
            let is_left_out = matches!(watcher.view(slot), SlotView::Unreadable(_));
            assert_eq!(is_left_out, !is_awaited);
            answer(watcher, Instant(1300 * MS), &blocks, slow.unwrap());
            assert!(watcher.view(slot).record().is_some(), "a late read still counts");
            assert_eq!(serve(watcher, Instant(2000 * MS), &blocks), SLOTS);
        });
    }
}
